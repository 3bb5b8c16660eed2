//! Takes one path through the policies and the real filters of its rules, on scratch state.
//!
//! The caller has checked the policies of the first rule. A walk can wait for the lookup of a file or
//! for a script, and then continues at that filter.

use std::sync::Arc;

use routing::config::RuleId;
use routing::config::access::{Access, Caller};
use routing::config::reroute_filters::{ErrorStatus, namespace_of, write_rule_key};

use super::Subject;
use super::paths::{Candidate, FilterId, PathKind};
use super::redirects::{Location, restore_spelling};
use crate::body_stream::Source;
use crate::error::ProxyError;
use crate::exchange::Wait;
use crate::files::Lookup;
use crate::filter::{
    DryScripts, Filter, FilterPlan, FilterState, HeaderEdits, RequestContext, ScriptCase,
    ScriptEnd, ScriptRule, Services, Verdict, normal_form,
};
use crate::observe::request_id::Random;
use crate::path_readings::Spelling;
use crate::policy::judged_paths::for_script;
use crate::reroute::MAX_STEPS;
use crate::views::{ClientRequest, RequestTarget};

/// How a walk ends.
#[derive(Debug)]
pub(crate) enum End {
    /// A backend or a file would get the request.
    Delivered,
    /// An Enqueue filter without a signature would store the request.
    Task,
    /// A filter other than a script responds.
    Response(DryResponse),
    Error(ProxyError),
    /// A script of the request's own rules refuses the path.
    OwnScript,
    /// Such a script cannot decide about the path.
    Undecided,
    /// A script of another rule or a policy refuses the path. An AccessPolicy is given by its rule and
    /// its position.
    Denied(Option<(Arc<FilterPlan>, usize)>),
    /// The walk could not be completed now.
    Unavailable(ProxyError),
}

/// The response of a filter in a walk.
#[derive(Debug)]
pub(crate) struct DryResponse {
    pub(crate) status: u16,
    has_body: bool,
    /// Set only for a reading, whose client may get the response.
    pub(super) content: Option<Box<ResponseContent>>,
}

#[derive(Debug)]
pub(super) struct ResponseContent {
    pub(super) headers: HeaderEdits,
    pub(super) extra_headers: Vec<u8>,
    pub(super) body: Option<Source>,
}

/// Identifies the filter at which a walk has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// The position at which the walk has left its first rule, if it has.
    exit: Option<usize>,
    rule: RuleId,
    position: usize,
}

/// The state of a walk. Its buffers are reused.
#[derive(Debug)]
pub(super) struct Walk {
    first_rule: RuleId,
    place: Place,
    /// The position of the backend whose filters follow those of the rule.
    backend: Option<usize>,
    steps: u8,
    /// Whether the filters of the current rule have been prepared for a response.
    is_prepared: bool,
    /// The path with which the walk has begun.
    first_path: Vec<u8>,
    /// The path and query with which the walk has reached its rule.
    target: Vec<u8>,
    state: FilterState,
    extra_headers: Vec<u8>,
    scripts: DryScripts,
    /// The first path for which a script was not asked, since the subject runs none.
    pub(super) path_of_skipped_script: Option<Vec<u8>>,
}

/// What a rule does with a walk.
enum Step {
    End(End),
    /// The walk is routed again, with the path and the rule in its state.
    Reroute,
}

impl Place {
    pub(super) fn is_in_first_rule(self) -> bool {
        self.exit.is_none()
    }
}

impl Default for Walk {
    fn default() -> Self {
        Self {
            first_rule: RuleId(0),
            place: Place { exit: None, rule: RuleId(0), position: 0 },
            backend: None,
            steps: 0,
            is_prepared: false,
            first_path: Vec::new(),
            target: Vec::new(),
            state: FilterState::default(),
            extra_headers: Vec::new(),
            scripts: DryScripts::default(),
            path_of_skipped_script: None,
        }
    }
}

impl Walk {
    pub(super) fn first_rule(&self) -> RuleId {
        self.first_rule
    }

    pub(super) fn place(&self) -> Place {
        self.place
    }

    /// The size of the path and query that the buffers can hold.
    pub(super) fn capacity(&self) -> usize {
        self.target.capacity()
    }

    pub(super) fn receive_lookup(&mut self, lookup: Option<Lookup>) {
        self.state.files.lookup = lookup;
    }

    /// Releases the script and the file that the walk may hold.
    pub(super) fn reset(&mut self) {
        self.state.reset();
        self.scripts = DryScripts::default();
    }

    /// Begins the walk of the request with `path` in `rule`.
    pub(super) fn begin(&mut self, subject: &Subject<'_>, rule: RuleId, path: &[u8]) {
        self.first_rule = rule;
        self.place.exit = None;
        self.steps = 0;
        self.scripts.begin_walk();

        path.clone_into(&mut self.first_path);
        self.target.clear();
        RequestTarget { path, ..subject.request.uri }.write(&mut self.target);

        self.enter(subject, rule);
    }

    /// Continues until the walk ends, or has to wait.
    pub(super) fn advance(
        &mut self,
        subject: &Subject<'_>,
        candidate: &Candidate<'_>,
        services: &mut Services,
    ) -> Result<End, Wait> {
        loop {
            if let Step::End(end) = self.run_rule(subject, candidate, services)?
                && !self.takes_error_route(subject, &end, services)
            {
                return Ok(end);
            }

            let rule = match self.next_rule(subject, services) {
                Ok(rule) => rule,
                Err(error) => return Ok(End::Error(error)),
            };
            self.place.exit.get_or_insert(self.place.position);
            self.enter(subject, rule);

            if let Some(end) = self.check_policies(subject, candidate) {
                return Ok(end);
            }
        }
    }

    fn enter(&mut self, subject: &Subject<'_>, rule: RuleId) {
        let config = &subject.paths.matcher.served.config;
        let own = subject.paths.rule;
        let is_own_backend = |id| config.rule(own).backends().any(|other| other == id);

        self.backend = match rule == own {
            true => subject.backend,
            false => config.rule(rule).backends().position(is_own_backend).or(Some(0)),
        };
        self.place.rule = rule;
        self.place.position = 0;
        self.is_prepared = false;
        self.state.reset();
        self.extra_headers.clear();
    }

    fn plan<'a>(&self, subject: &Subject<'a>) -> Option<&'a Arc<FilterPlan>> {
        subject.paths.matcher.served.rule_plans[self.place.rule.0 as usize].filters.as_ref()
    }

    /// Runs the remaining filters of the current rule.
    fn run_rule(
        &mut self,
        subject: &Subject<'_>,
        candidate: &Candidate<'_>,
        services: &mut Services,
    ) -> Result<Step, Wait> {
        let Some(plan) = self.plan(subject) else { return Ok(Step::End(self.last_end(subject))) };

        // The client may get the response, with the headers of this rule.
        let is_other_rule = self.place.rule != subject.paths.rule;
        if candidate.kind == PathKind::Reading && is_other_rule && !self.is_prepared {
            self.is_prepared = true;
            let filters = plan.chain(self.backend);
            self.call(subject, plan, services, |cx| filters.for_each(|it| it.prepare(cx)));
        }

        while let Some(filter) = plan.chain(self.backend).nth(self.place.position) {
            if plan.delivers_with(filter) {
                return Ok(Step::End(End::Delivered));
            }

            let id = FilterId { rule: plan.key, position: self.place.position };
            let has_built_path = candidate.builders.contains(&id);
            // A script that has removed a prefix may also have a deny list.
            let is_asked_again = candidate.is_stripped && matches!(filter, Filter::Lua(_));
            let verdict = match filter {
                _ if candidate.builder == Some(id) && !is_asked_again => Verdict::Continue,
                Filter::Lua(_) if candidate.queries.is_some() => Verdict::Continue,
                Filter::Lua(_) => {
                    match self.run_script(subject, filter, candidate, has_built_path, services) {
                        ScriptEnd::Applied(_) if candidate.is_for_own_scripts => Verdict::Continue,
                        ScriptEnd::Applied(verdict) => verdict,
                        ScriptEnd::Waits(deadline) => return Err(Wait::Script(deadline)),
                        end => return Ok(Step::End(self.script_end(subject, candidate, &end))),
                    }
                }
                _ if has_built_path || candidate.is_for_own_scripts => Verdict::Continue,
                _ => self.call(subject, plan, services, |cx| filter.on_request(cx)),
            };

            let end = match verdict {
                // Injected faults refuse no path.
                Verdict::Continue | Verdict::CheckPath | Verdict::Delay(_) | Verdict::Abort(_) => {
                    self.place.position += 1;
                    continue;
                }
                // A reading can keep dot segments, which no rewrite accepts. That refuses nothing: the
                // path that the request's own rule has built gets its own dry run.
                Verdict::Fail(ProxyError::BadRewrite)
                    if candidate.kind == PathKind::Reading
                        && subject.paths.has_visited(self.place.rule) =>
                {
                    self.place.position += 1;
                    continue;
                }
                Verdict::Wait => return Err(Wait::FileLookup),
                Verdict::Script(deadline) => return Err(Wait::Script(deadline)),
                Verdict::Reroute => return Ok(Step::Reroute),
                Verdict::CheckFile => End::Delivered,
                Verdict::Respond(..) if self.state.files.served.is_some() => End::Delivered,
                Verdict::Respond(status @ 300..400, body)
                    if candidate.kind == PathKind::Reading =>
                {
                    return Ok(self.redirect_reading(subject, candidate.sent(), status, body));
                }
                Verdict::Respond(status, body) => self.response(candidate.kind, status, body),
                Verdict::Fail(error @ ProxyError::FilesBusy) => End::Unavailable(error),
                Verdict::Fail(_) if filter.may_be_script() => End::Denied(None),
                Verdict::Fail(error) => End::Error(error),
            };
            return Ok(Step::End(end));
        }
        Ok(Step::End(self.last_end(subject)))
    }

    /// The end of a walk that has passed all filters of its rule.
    fn last_end(&self, subject: &Subject<'_>) -> End {
        let rule = subject.paths.matcher.served.config.rule(self.place.rule);

        match self.plan(subject).and_then(|plan| plan.enqueue.as_ref()) {
            Some(task) if task.settings.signature.is_some() => End::Error(ProxyError::BadSignature),
            Some(_) => End::Task,
            None if rule.backends().len() == 0 => End::Error(ProxyError::NoBackend),
            None => End::Delivered,
        }
    }

    /// What a redirect means for the walk of a reading, whose client has `sent` another path.
    fn redirect_reading(
        &mut self,
        subject: &Subject<'_>,
        sent: &[u8],
        status: u16,
        body: Option<Source>,
    ) -> Step {
        let path = RequestTarget::parse(&self.target).path;
        let location = Location::find(&self.extra_headers);

        if let Some(location) = location.filter(|it| it.is_local(&subject.request)) {
            // The client is already there, or the redirect only leads to the site's first page.
            if location.path == sent || path == b"/" {
                return Step::End(End::Delivered);
            }
            // The redirect closes nothing, but the rule of its target may.
            if location.is_spelling_of(path) {
                location.target.clone_into(&mut self.state.request.target);
                self.state.reroute.rule.clear();
                return Step::Reroute;
            }
        }

        let sent = RequestTarget { path: sent, ..subject.request.uri };
        restore_spelling(&mut self.extra_headers, sent, &self.first_path);
        Step::End(self.response(PathKind::Reading, status, body))
    }

    fn response(&self, kind: PathKind, status: u16, body: Option<Source>) -> End {
        let has_body = body.is_some();
        let content = (kind == PathKind::Reading).then(|| {
            let mut headers = HeaderEdits::default();
            headers.extend(&self.state.response);
            Box::new(ResponseContent { headers, extra_headers: self.extra_headers.clone(), body })
        });

        End::Response(DryResponse { status, has_body, content })
    }

    /// Calls a hook of a filter with the request and the state of the walk.
    fn call<T>(
        &mut self,
        subject: &Subject<'_>,
        plan: &FilterPlan,
        services: &mut Services,
        hook: impl FnOnce(&mut RequestContext<'_>) -> T,
    ) -> T {
        let request = request_of(subject, self.place.rule, &self.first_path, &self.target);

        hook(&mut RequestContext {
            request: ClientRequest { scripts: self.scripts.vars().or(request.scripts), ..request },
            auth: &plan.auth,
            state: &mut self.state,
            extra_headers: &mut self.extra_headers,
            services,
            random: &mut Random::new(0),
            exchange: subject.exchange,
            now: subject.now,
            is_delayed: false,
        })
    }

    fn run_script(
        &mut self,
        subject: &Subject<'_>,
        filter: &Filter,
        candidate: &Candidate<'_>,
        has_built_path: bool,
        services: &mut Services,
    ) -> ScriptEnd {
        let (Filter::Lua(lua), Some(cx)) = (filter, subject.phase) else {
            self.path_of_skipped_script.get_or_insert_with(|| self.first_path.clone());
            return ScriptEnd::Applied(Verdict::Continue);
        };

        let place = self.script_place(subject);
        let request = request_of(subject, self.place.rule, &self.first_path, &self.target);
        let path = for_script(request.path, subject.request.uri.path);
        let uri_path = for_script(request.uri.path, subject.request.uri.path);

        let uri = RequestTarget { path: &uri_path, ..request.uri };
        let request = ClientRequest { path: &path, uri, ..request };
        let kind = candidate.kind;
        let may_respond = candidate.spelling == Spelling::WithoutLastSlash;
        let case = ScriptCase { lua, request, kind, place, has_built_path, may_respond };

        self.scripts.run(cx, &case, &mut self.state, services)
    }

    fn script_place(&self, subject: &Subject<'_>) -> ScriptRule {
        match self.place.rule {
            rule if rule == subject.paths.rule => ScriptRule::Current,
            rule if subject.paths.has_visited(rule) => ScriptRule::Earlier,
            _ => ScriptRule::Other,
        }
    }

    /// The end of a walk that a script does not let pass.
    fn script_end(&self, subject: &Subject<'_>, candidate: &Candidate<'_>, end: &ScriptEnd) -> End {
        let may_be_exempt = match self.script_place(subject) {
            ScriptRule::Current => candidate.kind != PathKind::Application,
            ScriptRule::Earlier => true,
            ScriptRule::Other => false,
        };

        match end {
            ScriptEnd::Unavailable => End::Unavailable(ProxyError::LuaUnavailable),
            _ if !may_be_exempt => End::Denied(None),
            ScriptEnd::Undecided => End::Undecided,
            _ => End::OwnScript,
        }
    }

    /// Follows an error route that hands the request on, as after a missing file. One that shows an
    /// error page leaves the refusal as it is.
    fn takes_error_route(
        &mut self,
        subject: &Subject<'_>,
        end: &End,
        services: &mut Services,
    ) -> bool {
        let Some(plan) = self.plan(subject) else { return false };
        let Some(routes) = plan.error_routes() else { return false };
        let outcome = match end {
            End::Error(error) => Err(*error),
            End::Response(response) if !response.has_body => Ok(response.status),
            _ => return false,
        };
        if ProxyError::denial(outcome).is_some() {
            return false;
        }

        if !self.is_prepared {
            self.call(subject, plan, services, |cx| routes.prepare(cx));
        }
        let status = outcome.unwrap_or_else(ProxyError::status);
        let Some((route, target)) = routes.find(status, &self.state.reroute) else { return false };

        let hands_on = route.status == ErrorStatus::Target
            && (target.is_empty() || outcome == Err(ProxyError::NoFile));
        if hands_on {
            target.clone_into(&mut self.state.request.target);
            let name = route.target.rule.as_deref().unwrap_or_default();
            name.as_bytes().clone_into(&mut self.state.reroute.rule);
        }
        hands_on
    }

    /// Takes the path and the rule to which the walk is routed again from its state.
    fn next_rule(
        &mut self,
        subject: &Subject<'_>,
        services: &mut Services,
    ) -> Result<RuleId, ProxyError> {
        if self.steps == MAX_STEPS {
            return Err(ProxyError::RerouteLoop);
        }
        self.steps += 1;

        let scratch = &mut services.scratch[0];
        if !self.state.request.target.is_empty() {
            let target = RequestTarget::parse(&self.state.request.target);
            let path = normal_form(target.path, scratch).ok_or(ProxyError::BadRewrite)?;

            self.target.clear();
            RequestTarget { path, ..target }.write(&mut self.target);
        }

        let matcher = &subject.paths.matcher;
        if self.state.reroute.rule.is_empty() {
            let RequestTarget { path, query } = RequestTarget::parse(&self.target);
            let mut matcher = *matcher;
            matcher.request.query = query.unwrap_or_default();
            return matcher.rule_of(path).ok_or(ProxyError::NoPath);
        }

        let route = matcher.served.config.rule(self.place.rule).route_bytes();
        scratch.clear();
        write_rule_key(namespace_of(route), &self.state.reroute.rule, scratch);
        matcher.find_named(scratch).ok_or(ProxyError::NoRerouteTarget)
    }

    /// Checks the policies of a rule to which the walk has been routed. Returns its end, if they decide
    /// it.
    fn check_policies(&self, subject: &Subject<'_>, candidate: &Candidate<'_>) -> Option<End> {
        let plan = self.plan(subject)?;
        let rule = self.place.rule;
        let is_built = candidate.kind != PathKind::Reading;

        // The real request's checks in this rule cover its readings and its files.
        if subject.paths.has_visited(rule) && candidate.builder.is_none() {
            return None;
        }
        if subject.paths.evaded_auth(rule, is_built).is_some() {
            return Some(End::Denied(None));
        }

        let path = RequestTarget::parse(&self.target).path;
        let denies = |access: &Access| {
            let caller = Caller {
                ip: if access.uses_peer_address { subject.peer_ip } else { subject.client_ip },
                identity: subject.request.identity,
                identities: subject.request.identities,
                method: subject.paths.matcher.request.method,
                path,
                original_path: path,
            };
            !(access.is_dry_run || is_built && access.is_client_path_only || access.allows(&caller))
        };
        if let Some(position) = plan.access.iter().position(denies) {
            return Some(End::Denied(Some((plan.clone(), position))));
        }

        // The rule's option exempts from its filters. Each policy has its own.
        let is_exempt =
            is_built && plan.options.is_client_path_only && !subject.paths.has_visited(rule);
        is_exempt.then_some(End::Delivered)
    }
}

/// The request of a walk that has begun with `first_path`, and has reached `rule` with `target`.
fn request_of<'a>(
    subject: &Subject<'a>,
    rule: RuleId,
    first_path: &'a [u8],
    target: &'a [u8],
) -> ClientRequest<'a> {
    let RequestTarget { path, query } = RequestTarget::parse(target);
    let uri = RequestTarget { path: first_path, ..subject.request.uri };
    let route = subject.paths.matcher.served.config.rule(rule).route_bytes();

    ClientRequest { path, query, uri, route, ..subject.request }
}
