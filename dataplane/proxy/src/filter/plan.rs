//! The filters and policies of one rule, precomputed off the shards, and a request's progress
//! through them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;

use base::time::Now;
use routing::config::access::Access;
use routing::config::declaration::{Action, Order};
use routing::config::extension_filters::{FileAccess, RequestOptions};
use routing::config::filters::{self as config, Filters, RuleRetry};
use routing::config::reroute_filters::Visibility;
use routing::config::template::Variable;
use routing::config::{BackendId, RuleView};

use super::compression::Compression;
use super::reroute::ErrorRoutes;
use super::{BodyFilter, Filter, FilterState, ResponseContext, faults};
use crate::active_config::Endpoint;
use crate::auth::RuleAuth;
use crate::backend::members::Members;
use crate::body_stream::BodyStream;
use crate::cache::CacheRule;
use crate::enqueue::EnqueuePlan;
use crate::error::ProxyError;
use crate::files::Root;
use crate::path_policy::PathPolicy;
use crate::policy::destinations::Destinations;
use crate::policy::session::{SessionKey, SessionPlan};

/// Identifies a rule in all versions of the configuration, by a hash of its route and its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RuleKey(u64);

/// The precomputed filters and policies of one rule.
#[derive(Debug, Default)]
pub(crate) struct FilterPlan {
    pub(crate) key: RuleKey,
    pub(crate) access: Vec<Access>,
    pub(crate) auth: RuleAuth,
    /// Whether the rule or one of its backends has filters, or the rule has a retry policy or
    /// forward authentication.
    pub(crate) has_filters: bool,
    /// Whether any of these filters has a request hook. Otherwise no context is built for them.
    pub(crate) has_request_hooks: bool,
    /// Whether any of these filters may end a request or hand it on.
    pub(crate) may_refuse: bool,
    /// Whether the rule or one of its backends has a Cache filter.
    pub(crate) has_cache: bool,
    /// Whether a filter or a backend of the rule may route its requests again.
    pub(crate) may_reroute: bool,
    /// The number of filters up to the last one that may route a request again. 0 if there is none, or
    /// if the rule has an AuthPolicy.
    pub(crate) filters_before_caller: usize,
    /// Whether a Lua filter has `readBody`, so that the body is read before the filters run.
    pub(crate) reads_body: bool,
    pub(crate) destinations: Destinations,
    /// Whether StaticFiles takes the place of a backend, instead of passing some requests on.
    ends_in_files: bool,
    /// Whether a filter other than a script may respond with a redirect.
    pub(crate) may_redirect: bool,
    /// Whether a filter may derive another path from the client's, which then gets a dry run.
    pub(super) derives_paths: bool,
    /// Whether a filter reads the variables that scripts set.
    pub(super) reads_vars: bool,
    needs_normal_path: bool,
    pub(crate) options: RequestOptions,
    /// The Enqueue filter, which takes the place of a backend.
    pub(crate) enqueue: Option<Arc<EnqueuePlan>>,
    pub(crate) retry: Option<RuleRetry>,
    pub(crate) session: Option<SessionPlan>,
    filters: Vec<Filter>,
    /// The filters of each of the rule's backends with a nonzero weight. Empty if the backend need
    /// not be chosen before the filters run.
    backends: Vec<BackendPlan>,
}

#[derive(Debug)]
struct BackendPlan {
    /// The backend's ID, or `None` for an unresolved reference.
    id: Option<BackendId>,
    /// An ID shared by the rule's backends that have identical filters: the index of the first of
    /// them.
    group: usize,
    filters: Vec<Filter>,
}

/// The parts of a configuration from which its filters are built.
pub(crate) struct PlanInputs<'a> {
    pub(crate) rule: RuleView<'a>,
    pub(crate) members: &'a Members,
    pub(crate) endpoints: &'a [Endpoint],
    pub(crate) paths: &'a Arc<PathPolicy>,
    /// The secret that signs session cookies. Empty if the node has none.
    pub(crate) session_key: &'a SessionKey,
    pub(crate) auth: &'a credentials::AuthInputs,
    /// Collects an error message for each file or directory that a filter names but cannot use.
    pub(crate) path_errors: &'a mut Vec<String>,
}

/// The filters of one request, and its progress through them.
#[derive(Debug)]
pub(crate) struct Filtering {
    pub(crate) plan: Arc<FilterPlan>,
    /// The index of the chosen backend in its rule, if it had to be chosen before the filters ran.
    pub(crate) backend: Option<usize>,
    /// How many filters the request has passed.
    pub(crate) passed: usize,
    /// Whether the policies have yet to allow the path of the latest rewrite.
    has_unchecked_rewrite: bool,
    pub(crate) state: FilterState,
    /// The response body stream, if a filter generates or transforms the body.
    pub(crate) stream: Option<BodyStream>,
}

impl RuleKey {
    fn of(rule: RuleView<'_>) -> Self {
        let mut hasher = DefaultHasher::new();
        (rule.route(), rule.name()).hash(&mut hasher);
        Self(hasher.finish())
    }
}

impl PlanInputs<'_> {
    /// Checks that the path policy allows a file or directory that a filter names.
    pub(super) fn check_path(&mut self, path: &str) -> Result<(), ProxyError> {
        self.paths.check(Path::new(path)).map_err(|reason| {
            self.report(format_args!("cannot serve {path}: {reason}"));
            ProxyError::PathNotAllowed
        })
    }

    /// Builds the root of a StaticFiles or TryFiles filter, if the path policy allows its paths.
    pub(super) fn root(&mut self, path: &str, access: &FileAccess) -> Result<Root, ProxyError> {
        self.check_path(path)?;
        access.link_targets.iter().try_for_each(|target| self.check_path(target))?;
        Ok(Root::new(path.into(), access.clone(), self.paths.clone()))
    }

    /// The rule's RequestOptions.
    pub(super) fn options(&self) -> RequestOptions {
        options_of(&self.rule.filters().unwrap_or_default().list).unwrap_or_default()
    }

    pub(super) fn report(&mut self, problem: std::fmt::Arguments<'_>) {
        self.path_errors.push(format!("route {} {problem}", self.rule.route()));
    }
}

impl FilterPlan {
    pub(crate) fn new(filters: Filters, auth: RuleAuth, inputs: &mut PlanInputs<'_>) -> Self {
        let has_cache = filters.all().any(|filter| matches!(filter, config::Filter::Cache(_)));
        let destinations = Destinations::new(&filters, inputs.rule);
        let ends_in_files =
            filters.declarations().any(|it| matches!(it.action, Action::ServeFiles(_)));
        let may_redirect = filters.all().any(|filter| match filter {
            config::Filter::RegexRewrite(rewrite) => rewrite.redirect.is_some(),
            _ => matches!(filter, config::Filter::Redirect(_)),
        });
        let needs_normal_path = filters.declarations().any(|it| it.needs_normal_path);
        let reads_vars = filters
            .declarations()
            .flat_map(|declaration| declaration.reads)
            .any(|variable| matches!(variable, Variable::Var(_)));

        let enqueue = filters.enqueues().next();
        let enqueue = enqueue.map(|it| EnqueuePlan::new(it, inputs.rule.route(), inputs.auth));
        let Filters { list, backends: mut own_lists, access, faults, retry, session, .. } = filters;
        let mut options = options_of(&list);
        if let Some(enqueue) = &enqueue {
            let options = options.get_or_insert_default();
            options.buffering = Some(enqueue.buffering(options.buffering));
            // A task's body is read from memory.
            options.spooling = None;
        }
        let script_body = list.iter().find_map(|filter| match filter {
            config::Filter::Lua(lua) => lua.body,
            _ => None,
        });
        if let Some(limits) = script_body {
            options.get_or_insert_default().buffering.get_or_insert(limits);
        }
        if list.iter().any(|filter| matches!(filter, config::Filter::FastCgi(_))) {
            super::fastcgi::FastCgi::require_spool(options.get_or_insert_default());
        }
        let mut backends = Vec::new();
        if !own_lists.is_empty() || !faults.is_empty() || session.is_some() {
            own_lists.resize(inputs.rule.backends().len(), Vec::new());
            for (id, list) in inputs.rule.backends().zip(&own_lists) {
                let group = own_lists.iter().take_while(|other| *other != list).count();
                let mut filters = build(list.clone(), inputs);
                let fault = faults.iter().find(|(backend, _)| Some(BackendId(*backend)) == id);
                filters.extend(fault.map(|(_, fault)| Filter::Fault(faults::Fault(*fault))));
                backends.push(BackendPlan { id, group, filters });
            }
        }
        let plan = Self {
            key: RuleKey::of(inputs.rule),
            access,
            has_request_hooks: false,
            may_refuse: false,
            derives_paths: false,
            filters_before_caller: 0,
            has_cache,
            destinations,
            ends_in_files,
            may_redirect,
            reads_vars,
            needs_normal_path,
            reads_body: script_body.is_some(),
            may_reroute: list.iter().any(config::Filter::reroutes)
                || options.as_ref().is_some_and(|it| it.follows_accel_redirect),
            has_filters: !list.is_empty()
                || !backends.is_empty()
                || retry.is_some()
                || auth.has_forward(),
            auth,
            options: options.unwrap_or_default(),
            enqueue: enqueue.map(Arc::new),
            retry,
            session: session.map(|session| SessionPlan::new(session, inputs)),
            filters: build(list, inputs),
            backends,
        };
        let has_request_hooks = plan.all_filters().any(Filter::has_request_hooks);
        let may_refuse = plan.all_filters().any(Filter::may_refuse);
        let derives_paths = plan.all_filters().any(Filter::derives_path);
        let last = plan.filters.iter().rposition(Filter::may_reroute);
        let filters_before_caller =
            last.filter(|_| plan.auth.policies.is_empty()).map_or(0, |position| position + 1);
        Self { has_request_hooks, may_refuse, derives_paths, filters_before_caller, ..plan }
    }

    /// Whether the backend must be chosen before the filters run.
    pub(crate) fn needs_backend(&self) -> bool {
        !self.backends.is_empty()
    }

    /// Iterates over the rule's filters, followed by those of the rule's backend with the index
    /// `backend`.
    pub(crate) fn chain(&self, backend: Option<usize>) -> impl Iterator<Item = &Filter> {
        let own = backend.and_then(|position| self.backends.get(position));
        self.filters.iter().chain(own.map_or(&[][..], |backend| &backend.filters))
    }

    /// The Cache filter for the backend at this position. The backend's filter takes precedence
    /// over the rule's.
    pub(crate) fn cache(&self, backend: Option<usize>) -> Option<&Arc<CacheRule>> {
        self.chain(backend)
            .filter_map(|it| if let Filter::Cache(rule) = it { Some(rule) } else { None })
            .last()
    }

    /// The Cache filters of the rule and of all its backends.
    pub(crate) fn caches(&self) -> impl Iterator<Item = &Arc<CacheRule>> {
        self.all_filters()
            .filter_map(|it| if let Filter::Cache(rule) = it { Some(rule) } else { None })
    }

    /// An ID for the filter set of the backend at this position. Backends of the rule with
    /// identical filters share it, unless sessions pin clients to one of them.
    pub(crate) fn backend_group(&self, backend: Option<usize>) -> usize {
        if self.session.is_some() {
            return backend.unwrap_or(0);
        }
        backend.and_then(|position| self.backends.get(position)).map_or(0, |it| it.group)
    }

    pub(crate) fn compression(&self, backend: Option<usize>) -> Option<&Compression> {
        self.chain(backend)
            .find_map(|it| if let Filter::Compression(it) = it { Some(it) } else { None })
    }

    /// Whether an ErrorPages or ErrorRoutes filter replaces a backend's response with this status.
    pub(crate) fn replaces_status(&self, backend: Option<usize>, status: u16) -> bool {
        self.chain(backend)
            .any(|it| matches!(it, Filter::ErrorPages(it) if it.replaces_status(status)))
            || self.error_routes().is_some_and(|it| it.takes_backend_status(status))
    }

    /// The rule's first ErrorRoutes filter.
    pub(crate) fn error_routes(&self) -> Option<&ErrorRoutes> {
        self.filters
            .iter()
            .find_map(|it| if let Filter::ErrorRoutes(it) = it { Some(it) } else { None })
    }

    /// The status of the response for an error in this rule.
    pub(crate) fn status_of(&self, error: ProxyError) -> u16 {
        let own = self.options.limit_status.filter(|_| error == ProxyError::Limited);
        own.unwrap_or(error.status())
    }

    /// Whether the result of any filter depends on the normalized path.
    pub(crate) fn uses_path(&self) -> bool {
        self.auth.has_forward() || self.may_reroute || self.needs_normal_path
    }

    /// The error with which a filter of the rule that could not be built fails all requests.
    pub(crate) fn build_error(&self) -> Option<ProxyError> {
        if let Filter::Invalid(error) = self.filters.first()? { Some(*error) } else { None }
    }

    pub(crate) fn serves_files(&self) -> bool {
        self.all_filters().any(|filter| matches!(filter, Filter::StaticFiles(_)))
    }

    /// Whether the rule has an AccessPolicy or an AuthPolicy, or is internal.
    pub(crate) fn has_policies(&self) -> bool {
        !self.access.is_empty()
            || !self.auth.policies.is_empty()
            || self.options.visibility == Visibility::Internal
    }

    /// Whether a request that reaches `filter` is delivered, unless its file is missing.
    pub(crate) fn delivers_with(&self, filter: &Filter) -> bool {
        match filter {
            Filter::FastCgi(_) => true,
            Filter::StaticFiles(_) => self.ends_in_files,
            _ => false,
        }
    }

    pub(super) fn all_filters(&self) -> impl Iterator<Item = &Filter> {
        self.filters.iter().chain(self.backends.iter().flat_map(|backend| &backend.filters))
    }

    /// The replacement body for a response, from the first filter that provides one.
    pub(crate) fn replace_response(
        &self,
        backend: Option<usize>,
        cx: &mut ResponseContext<'_>,
    ) -> Option<Arc<[u8]>> {
        self.chain(backend).find_map(|filter| filter.replace_response(cx))
    }

    /// Applies the HeaderRules and the response scripts to a response whose status is final.
    #[inline]
    pub(crate) fn edit_response(
        &self,
        backend: Option<usize>,
        cx: &mut ResponseContext<'_>,
        now: Now,
    ) {
        if !cx.state.header_rules.is_empty() {
            self.chain(backend).for_each(|filter| filter.edit_response(cx, now.unix_seconds()));
        }
        self.run_response_scripts(cx, now);
    }

    /// Runs the filters' response hooks, stopping at the first one that returns a body filter.
    pub(crate) fn on_response(
        &self,
        backend: Option<usize>,
        cx: &mut ResponseContext<'_>,
    ) -> Option<BodyFilter> {
        self.chain(backend).find_map(|filter| filter.on_response(cx))
    }
}

fn options_of(list: &[config::Filter]) -> Option<RequestOptions> {
    list.iter().find_map(|filter| match filter {
        config::Filter::RequestOptions(options) => Some(options.clone()),
        _ => None,
    })
}

fn build(list: Vec<config::Filter>, inputs: &mut PlanInputs<'_>) -> Vec<Filter> {
    let build_one = |config: config::Filter| {
        let order = config.declaration().order;
        let filter = Filter::new(config, inputs)?;
        let is_broken = matches!(filter, Filter::Invalid(_));

        Some((if is_broken { Order::Broken } else { order }, filter))
    };

    let mut filters: Vec<_> = list.into_iter().filter_map(build_one).collect();
    filters.sort_by_key(|(order, _)| *order);
    filters.into_iter().map(|(_, filter)| filter).collect()
}

impl Filtering {
    pub(crate) fn new(plan: Arc<FilterPlan>, backend: Option<usize>) -> Self {
        let state = FilterState::default();
        Self { plan, backend, passed: 0, has_unchecked_rewrite: false, state, stream: None }
    }

    /// Prepares a pooled value, whose state has been reset, for a request with these filters.
    pub(crate) fn reuse_for(&mut self, plan: &Arc<FilterPlan>) {
        // A reused reference saves a write to the count that all shards share.
        if !Arc::ptr_eq(&self.plan, plan) {
            self.plan = plan.clone();
        }
        (self.backend, self.passed, self.has_unchecked_rewrite) = (None, 0, false);
    }

    pub(crate) fn has_unchecked_rewrite(&self) -> bool {
        self.has_unchecked_rewrite
    }

    /// Takes the rewritten path and query, for the policies to check.
    pub(crate) fn lend_target(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.state.request.target)
    }

    /// Gives back the result of [`Self::lend_target`]. Unless it is allowed, no later filter runs.
    pub(crate) fn return_target(&mut self, target: Vec<u8>, is_allowed: bool) {
        (self.state.request.target, self.has_unchecked_rewrite) = (target, !is_allowed);
    }

    /// Whether the rule's backend at `position` has the same filters as the chosen backend, and so
    /// would get an identical request.
    pub(crate) fn has_same_filters(&self, position: usize) -> bool {
        let group = |position: usize| self.plan.backends.get(position).map(|it| it.group);
        self.backend.is_none_or(|own| group(own) == group(position))
    }

    /// The backend that was chosen before the filters, if any.
    ///
    /// # Errors
    /// If the chosen reference is unresolved.
    pub(crate) fn chosen_backend(&self) -> Result<Option<BackendId>, ProxyError> {
        let chosen = self.backend.and_then(|position| self.plan.backends.get(position));
        chosen.map(|backend| backend.id.ok_or(ProxyError::NoBackend)).transpose()
    }
}
