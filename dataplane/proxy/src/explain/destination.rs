//! Explains a rule's filters and backends.

use http_codec::Method;
use routing::config::declaration::{Action, Declaration};
use routing::config::filters::Filter;
use routing::route;

use super::Walk;
use super::reroutes::RuleEnd;
use super::rewrites::FilterRun;
use crate::ProxyError;
use crate::filter::{self, Verdict};
use crate::policy::dry_run::Delivery;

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
        filters.sort_by_cached_key(|filter| filter.declaration().order);
        let has = |name: &[u8]| self.fields.forwarded(self.request.head, name).next().is_some();
        let is_preflight = self.head.method == Method::Options
            && has(b"origin")
            && has(b"access-control-request-method");
        let plan = self.served.rule_plans[run.rule.0 as usize].filters.as_ref();
        let mut rewrites =
            plan.into_iter().flat_map(|it| it.chain(None)).filter(|it| it.changes_target());
        let build_error = plan.and_then(|plan| plan.build_error()).unwrap_or(ProxyError::NoFilter);

        for filter in &filters {
            let declaration = filter.declaration();
            self.step("filters", self.describe(filter, run));
            if plan.is_some_and(|plan| plan.has_cache) {
                self.list_passed(&declaration);
            }

            let (status, has_body) = match declaration.action {
                Action::Fail => return Err(ProxyError::NoFilter),
                Action::RunScript if plan.is_some_and(|it| it.has_forbidden_script()) => {
                    return Err(ProxyError::LuaNotAllowed);
                }
                Action::SendParameters(parameters) => {
                    self.explain_fastcgi(parameters, run)?;
                    continue;
                }
                Action::RespondToPreflight if is_preflight => (200, false),
                Action::Respond { status, has_body } => (status, has_body),
                Action::ChangeTarget { tests_files } => {
                    match self.run_filter(rewrites.next().ok_or(build_error)?, tests_files, run)? {
                        Verdict::Reroute => return Ok(Some(RuleEnd::Reroute)),
                        Verdict::Respond(status, _) => (status, false),
                        _ => continue,
                    }
                }
                Action::ServeFiles(root) => {
                    let mut own = plan.into_iter().flat_map(|plan| plan.chain(None));
                    let files = own.find(|it| matches!(it, filter::Filter::StaticFiles(_)));
                    if files
                        .is_some_and(|it| matches!(self.call_filter(it, run), Verdict::CheckFile))
                    {
                        self.check_chosen_file(run)?;
                    }
                    if let Some(end) = self.make_dry_runs(run, Delivery::File)? {
                        return Ok(Some(end));
                    }
                    self.history.explanation.result =
                        format!("the request is answered with a file of {root}");
                    return Ok(Some(RuleEnd::Served));
                }
                Action::Continue | Action::RespondToPreflight | Action::RunScript => continue,
            };

            self.respond(status, &format!("from the {} filter", filter.type_name()));
            let is_served = has_body || status < 300;
            return Ok(Some(if is_served { RuleEnd::Served } else { RuleEnd::Status(status) }));
        }
        if let Some(end) = self.make_dry_runs(run, Delivery::Backend)? {
            return Ok(Some(end));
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
            if let Action::ChangeTarget { tests_files } = filter.declaration().action {
                self.run_filter(rewrites.next().ok_or(ProxyError::NoFilter)?, tests_files, run)?;
            }
        }
        Ok(())
    }

    fn describe(&self, filter: &Filter, run: &FilterRun) -> String {
        let path = run.rewritten_path().unwrap_or(self.query.path);
        filter.describe(&self.served.config, &route::Request { path, ..self.query })
    }

    /// Lists what a filter passes to the backend, on which a cached response may depend.
    fn list_passed(&mut self, declaration: &Declaration<'_>) {
        let mut names: Vec<_> =
            declaration.passes.iter().map(|passed| passed.variable.to_string()).collect();
        names.sort();
        names.dedup();

        if !names.is_empty() {
            self.step("filters", format!("it passes {} to the backend", names.join(", ")));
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
