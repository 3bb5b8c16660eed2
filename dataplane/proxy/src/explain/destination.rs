//! Explains a rule's filters and backends.

use http_codec::Method;
use routing::config::BackendId;
use routing::config::filters::{Filter, HeaderChange};
use routing::route::rewrite::{CapturePattern, SearchCache};

use super::Walk;
use super::reroutes::RuleEnd;
use super::rewrites::FilterRun;
use crate::ProxyError;
use crate::filter::Verdict;

impl Walk<'_> {
    /// Lists the rule's filters in the explanation. Returns `None` if the request passes them
    /// and continues to a backend.
    pub(super) fn list_filters(
        &mut self,
        run: &mut FilterRun,
    ) -> Result<Option<RuleEnd>, ProxyError> {
        let mut filters = self.served.config.rule(run.rule).filters().unwrap_or_default().list;
        if filters.is_empty() {
            self.step("filters", "none");
        }
        // The order in which the proxy runs them.
        filters.sort_by_key(|it| {
            let is_last = matches!(it, Filter::FastCgi(_));
            (!matches!(it, Filter::Extension(_)), !matches!(it, Filter::Cors(_)), is_last)
        });
        let has = |name: &[u8]| self.fields.forwarded(self.request.head, name).next().is_some();
        let is_preflight = self.head.method == Method::Options
            && has(b"origin")
            && has(b"access-control-request-method");
        let plan = self.served.rule_plans[run.rule.0 as usize].filters.as_ref();
        let mut rewrites =
            plan.into_iter().flat_map(|it| it.chain(None)).filter(|it| it.changes_target());
        for filter in &filters {
            self.step("filters", self.describe(filter, run));
            let (status, source) = match filter {
                Filter::Extension(_) => return Err(ProxyError::NoFilter),
                Filter::Lua(_) if plan.is_some_and(|it| it.has_forbidden_script()) => {
                    return Err(ProxyError::LuaNotAllowed);
                }
                Filter::FastCgi(config) => {
                    self.explain_fastcgi(config, run)?;
                    continue;
                }
                Filter::Cors(_) if is_preflight => (200, "from the CORS filter"),
                Filter::Redirect(it) => (it.status, "from the RequestRedirect filter"),
                Filter::DirectResponse(it) => (it.status, "from the DirectResponse filter"),
                Filter::Rewrite(_)
                | Filter::RegexRewrite(_)
                | Filter::Reroute(_)
                | Filter::TryFiles(_) => {
                    let is_try_files = matches!(filter, Filter::TryFiles(_));
                    let missing = if is_try_files {
                        ProxyError::PathNotAllowed
                    } else {
                        ProxyError::NoFilter
                    };
                    match self.run_filter(rewrites.next().ok_or(missing)?, run)? {
                        Verdict::Reroute => return Ok(Some(RuleEnd::Reroute)),
                        Verdict::Respond(status, _) if is_try_files => {
                            (status, "from the TryFiles filter")
                        }
                        Verdict::Respond(status, _) => (status, "from the RegexRewrite filter"),
                        _ => continue,
                    }
                }
                Filter::StaticFiles(it) if !it.continues => {
                    self.history.explanation.result =
                        format!("the request is answered with a file of {}", it.root);
                    return Ok(Some(RuleEnd::Served));
                }
                _ => continue,
            };
            self.respond(status, source);
            let has_body = matches!(filter, Filter::DirectResponse(it) if !it.body.is_empty());
            return Ok(Some(if has_body || status < 300 {
                RuleEnd::Served
            } else {
                RuleEnd::Status(status)
            }));
        }
        if let Some(enqueue) = plan.and_then(|plan| plan.enqueue.as_ref()) {
            let signed = enqueue.settings.signature.as_ref().map(|_| ", if its signature is valid");
            self.history.explanation.result = format!(
                "the request is stored as a task of the job {}{}",
                enqueue.job,
                signed.unwrap_or_default()
            );
            return Ok(Some(RuleEnd::Served));
        }
        Ok(None)
    }

    /// Lists the filters of the rule's backend at `position`, and checks their rewrites.
    fn list_backend_filters(
        &mut self,
        (position, filters): (usize, &[Filter]),
        run: &mut FilterRun,
    ) -> Result<(), ProxyError> {
        let Some(plan) = &self.served.rule_plans[run.rule.0 as usize].filters else {
            return Ok(());
        };
        let own = plan.chain(Some(position)).skip(plan.chain(None).count());
        let mut rewrites = own.filter(|it| it.changes_target());
        for filter in filters {
            self.step("backend", format!("its filter {}", self.describe(filter, run)));
            if let Filter::Rewrite(_) | Filter::RegexRewrite(_) = filter {
                self.run_filter(rewrites.next().ok_or(ProxyError::NoFilter)?, run)?;
            }
        }
        Ok(())
    }

    /// A filter's type, and its effect without any header values, which may be secrets.
    fn describe(&self, filter: &Filter, run: &FilterRun) -> String {
        let path = run.rewritten_path().unwrap_or(self.query.path);
        let changed = |changes: &[HeaderChange]| {
            let change = |change: &HeaderChange| match change {
                HeaderChange::Set(name, _) => format!("sets {name}"),
                HeaderChange::Add(name, _) => format!("adds {name}"),
                HeaderChange::Remove(name) => format!("removes {name}"),
            };
            changes.iter().map(change).collect::<Vec<_>>().join(", ")
        };
        match filter {
            Filter::RequestHeaders(it) => format!("RequestHeaderModifier: {}", changed(it)),
            Filter::ResponseHeaders(it) => format!("ResponseHeaderModifier: {}", changed(it)),
            Filter::HeaderTemplate(it) => {
                let names: Vec<_> =
                    it.request.iter().chain(&it.response).map(|(name, _)| &**name).collect();
                format!("HeaderTemplate: sets {}", names.join(", "))
            }
            Filter::Rewrite(it) => {
                let host = it.hostname.as_deref().map_or(self.query.host, str::as_bytes);
                let mut target = host.to_vec();
                match &it.path {
                    Some(change) => change.apply(path, &mut target),
                    None => target.extend_from_slice(path),
                }
                format!("URLRewrite: to {}", target.escape_ascii())
            }
            Filter::RegexRewrite(it) => {
                let verb =
                    if matches_path(&it.pattern, path) { "matches" } else { "does not match" };
                format!("RegexRewrite: {} {verb}", it.pattern)
            }
            Filter::FastCgi(it) => format!("FastCGI: in {}", it.root),
            Filter::TryFiles(it) => format!("TryFiles: in {}", it.root),
            Filter::ErrorRoutes(it) => {
                let statuses = it.routes.iter().flat_map(|route| &route.statuses);
                format!(
                    "ErrorRoutes: for {}",
                    statuses.map(u16::to_string).collect::<Vec<_>>().join(", ")
                )
            }
            Filter::RequestOptions(it) if it.follows_accel_redirect => {
                "RequestOptions: the backend may route the request again with X-Accel-Redirect"
                    .into()
            }
            Filter::Mirror(id, _) => {
                format!("RequestMirror: to {}", self.served.config.backend(BackendId(*id)).name())
            }
            Filter::Extension(name) => format!("ExtensionRef: there is no valid HTTPFilter {name}"),
            Filter::Redirect(_) => "RequestRedirect".into(),
            Filter::Cors(_) => "CORS".into(),
            Filter::Lua(_) => "Lua: its scripts are not run here, and may change the result".into(),
            // The other variants have the names of their types.
            other => format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
        }
    }

    pub(super) fn list_backends(&mut self, run: &FilterRun) -> Result<(), ProxyError> {
        let (served, view) = (self.served, self.served.config.rule(run.rule));
        let own_filters = view.filters().unwrap_or_default().backends;
        let (mut reachable, mut error) = (Vec::new(), ProxyError::NoBackend);
        for (position, (weight, id)) in view.weights().enumerate() {
            let share = if view.weights().len() > 1 {
                format!(" with weight {weight}")
            } else {
                String::new()
            };
            let Some(id) = id else {
                self.step("backend", format!("an unresolved reference{share}"));
                continue;
            };
            let name = served.config.backend(id).name();
            let endpoints: Vec<_> = served.endpoints_of(id).collect();
            let ready = endpoints.iter().filter(|it| !it.is_ejected && it.failed_check.is_none());
            let ready: Vec<_> = ready.map(|it| it.address.to_string()).collect();
            let listed = if (1..=3).contains(&ready.len()) {
                format!(" ({})", ready.join(", "))
            } else {
                String::new()
            };
            let (ready, all) = (ready.len(), endpoints.len());
            self.step(
                "backend",
                format!("{name}{share}: {ready} of {all} endpoints ready{listed}"),
            );
            let filters = own_filters.get(position).map_or(&[][..], Vec::as_slice);
            let charged = self.history.charged.len();
            match self.list_backend_filters((position, filters), &mut run.branch()) {
                Err(rejection) => error = rejection,
                Ok(()) if all == 0 => error = served.missing_endpoint(id),
                Ok(()) => reachable.push(name),
            }
            self.history.charged.truncate(charged); // the request goes to only one of the backends
        }
        self.history.explanation.result = format!("the request goes to {}", reachable.join(" or "));
        self.history.explanation.backends = reachable.iter().map(ToString::to_string).collect();
        if reachable.is_empty() { Err(error) } else { Ok(()) }
    }
}

fn matches_path(pattern: &str, path: &[u8]) -> bool {
    CapturePattern::new(pattern)
        .is_ok_and(|it| it.find(path, &mut SearchCache::default()).is_some())
}
