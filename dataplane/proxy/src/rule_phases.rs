//! The phases of a request's rule, in their order.
//!
//! Each phase is a type with its own state, and sees the request through a [`PhaseContext`]. After a
//! wait, all phases run again from the first one, and skip the work that they have done. A new
//! policy is one module, and one line in [`RulePhases::run_in_order`].

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Now;
use driver::telemetry::ProxyStats;

use super::auth::Authenticator;
use super::backend::selection::EndpointSelector;
use super::backend::target::Target;
use super::buffering::BodyBuffers;
use super::cache::ShardCache;
use super::enqueue::{self, TaskPort};
use super::error::ProxyError;
use super::exchange::{Exchange, Wait};
use super::filter::FilterPlan;
use super::filtering::{FilterPause, FilterRuntime};
use super::observe::request_id::Random;
use super::phases::{Resume, Routed, Stop};
use super::policy::access::AccessCheck;
use super::policy::dry_run::{self, Delivery};
use super::policy::limit_check::LimitCheck;
use super::policy::limits::Buckets;
use super::policy::{adaptive_concurrency, limit_headers};
use super::reroute::{Reroutes, Trail};
use super::state::Scratch;
use super::views::{ClientRequest, RequestTarget};
use super::{ActiveConfig, HttpProxy};

/// The result of a phase: `Ok` if the request continues to the next one.
pub(super) type PhaseResult = Result<(), Stop>;

/// A routed request, and the resources of its shard that all phases use.
pub(super) struct PhaseContext<'a> {
    pub(super) routed: &'a Routed<'a>,
    /// What the request has waited for.
    pub(super) resume: &'a Resume,
    pub(super) served: &'a ActiveConfig,
    pub(super) exchange: &'a mut Exchange,
    pub(super) scratch: &'a mut Scratch,
    pub(super) random: &'a mut Random,
    pub(super) stats: &'a ProxyStats,
    pub(super) now: Now,
    pub(super) is_draining: bool,
}

/// Selects the AccessPolicies and limits that a phase applies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Those with `beforeAuthentication`.
    BeforeAuthentication,
    All,
}

impl Stage {
    pub(super) fn includes(self, is_before_authentication: bool) -> bool {
        self == Self::All || is_before_authentication
    }
}

/// The phases of a shard, borrowed for one request.
pub(super) struct RulePhases<'a> {
    cx: PhaseContext<'a>,
    reroutes: &'a mut Reroutes,
    auth: Authenticator<'a>,
    limits: LimitCheck<'a>,
    filters: &'a mut FilterRuntime,
    bodies: &'a mut BodyBuffers,
    tasks: Option<&'a mut TaskPort>,
    cache: &'a mut ShardCache,
    endpoints: EndpointSelector<'a>,
}

impl HttpProxy {
    /// Borrows the phases for a request.
    #[inline]
    pub(super) fn rule_phases<'a>(
        &'a mut self,
        buckets: Buckets<'a>,
        routed: &'a Routed<'a>,
        resume: &'a Resume,
    ) -> Result<RulePhases<'a>, ProxyError> {
        let is_logged = self.observers.log.is_on();
        Ok(RulePhases {
            cx: PhaseContext {
                routed,
                resume,
                served: self.served.get(),
                exchange: self.exchanges.get(routed.incoming.id).ok_or(ProxyError::ClientGone)?,
                scratch: &mut self.scratch,
                random: &mut self.random,
                stats: &self.stats,
                now: self.now,
                is_draining: self.draining,
            },
            reroutes: &mut self.reroutes,
            auth: Authenticator::new(&mut self.auth, &mut self.subrequests, is_logged),
            limits: LimitCheck::new(buckets, &mut self.limit_checks),
            filters: &mut self.filters,
            bodies: &mut self.bodies,
            tasks: self.tasks.as_mut(),
            cache: &mut self.cache,
            endpoints: EndpointSelector::new(&mut self.backends, &mut self.pending_requests),
        })
    }
}

impl RulePhases<'_> {
    /// The order of the phases. docs/proxy/request-phases.md has it as a table.
    #[inline]
    fn run_in_order(&mut self) -> Result<Target, Stop> {
        let client_target = self.cx.routed.target();
        self.reroutes.enter(&mut self.cx)?;
        self.auth.enter(&mut self.cx);
        if self.auth.prepare_early_checks(&mut self.cx) {
            AccessCheck::new(&mut self.cx).check_request(Stage::BeforeAuthentication)?;
            self.charge_limits(client_target, Stage::BeforeAuthentication)?;
        }
        self.auth.authenticate(&mut self.cx, self.filters)?;
        AccessCheck::new(&mut self.cx).check_request(Stage::All)?;
        self.cx.add_readings();
        self.cache.prepare_invalidation(&mut self.cx);
        self.cx.check_body_length()?;
        self.charge_limits(client_target, Stage::All)?;
        self.run_filters()?;
        self.check_application_target()?;
        dry_run::judge_pending(&mut self.cx, self.filters, Delivery::Backend)?;
        enqueue::admit(&self.cx)?;
        self.bodies.begin(&mut self.cx)?;
        enqueue::submit(&mut self.cx, self.tasks.as_deref_mut())?;
        self.cache.consult(&mut self.cx)?;
        let target = self.endpoints.select(&mut self.cx)?;
        adaptive_concurrency::admit(&mut self.cx, target.backend)?;
        Ok(target)
    }

    /// The phases that judge the backend's view after each rewrite, so that no rewrite leads past a
    /// policy.
    fn check_rewrite(&mut self, backend_target: RequestTarget<'_>) -> PhaseResult {
        AccessCheck::new(&mut self.cx).check_rewrite(backend_target)?;
        self.auth.check_rewrite(&mut self.cx, self.filters, backend_target)?;
        self.charge_limits(backend_target, Stage::All)
    }

    /// The phases that judge the path by which a FastCGI application routes the request, so that
    /// `/index.php/admin` leads past no policy for `/admin`.
    #[inline]
    fn check_application_target(&mut self) -> PhaseResult {
        let Some(filtering) = &mut self.cx.exchange.routing.filters else { return Ok(()) };
        if filtering.state.fastcgi.application_target.is_empty() {
            return Ok(());
        }

        let mut text = std::mem::take(&mut filtering.state.fastcgi.application_target);
        let result = self.judge_application_target(RequestTarget::parse(&text));
        self.cx.exchange.set_policies_passed(result.is_ok());

        // After a wait, the checks continue with the same target.
        if result.is_ok() {
            text.clear();
        }
        if let Some(filtering) = &mut self.cx.exchange.routing.filters {
            filtering.state.fastcgi.application_target = text;
        }
        result
    }

    fn judge_application_target(&mut self, target: RequestTarget<'_>) -> PhaseResult {
        AccessCheck::new(&mut self.cx).check_application_path(target.path)?;
        self.auth.check_rewrite(&mut self.cx, self.filters, target)?;
        self.charge_limits(target, Stage::All)?;

        let has_scripts = self.cx.plan().is_some_and(|plan| plan.has_request_scripts());
        let paths = self.cx.exchange.holdings.dry_runs.paths();
        paths.add_application_path(self.cx.served, self.cx.routed.path, target.path, has_scripts);
        Ok(())
    }

    /// Takes the request through all phases of its rule, and returns its endpoint.
    #[inline]
    pub(super) fn run(mut self) -> Result<Target, Stop> {
        if let Resume::LimitChecked(reply) = self.cx.resume {
            self.limits.receive(&mut self.cx, *reply);
        }
        let result = match self.cx.exchange.take_postponed(self.cx.served.config.generation()) {
            Some(stop) => Err(self.charge_before(stop)),
            None => match self.run_in_order() {
                Err(stop) if self.cx.exchange.holdings.limits.has_deferred() => {
                    Err(self.charge_before(stop))
                }
                result => result,
            },
        };
        match result {
            // A rejected request gets the response headers and error pages of its rule.
            Err(Stop::Fail(_)) if !self.cx.is_rule_hidden() => self.filters.begin(&mut self.cx),
            Err(Stop::Cached) => _ = self.endpoints.pin_cache_hit(&mut self.cx),
            _ => {}
        }
        // The response filters may remove the headers that the limits have added so far.
        let Exchange { routing, response, .. } = self.cx.exchange;
        if let Some(filters) =
            routing.filters.as_ref().filter(|it| it.state.response.has_removals())
        {
            limit_headers::remove_fields(&mut response.extra_headers, &filters.state.response);
        }
        result
    }

    /// Charges the deferred limits of a request that ends before its caller is known, so that probes
    /// and wrong credentials count, too. Returns how the request stops then.
    #[cold]
    fn charge_before(&mut self, stop: Stop) -> Stop {
        match stop {
            Stop::Fail(ProxyError::Limited | ProxyError::NoBucket) => return stop,
            Stop::Fail(_) | Stop::Respond(_) => {}
            _ => return stop,
        }
        let target = self.cx.routed.target();
        match self.limits.charge_deferred(&mut self.cx, target) {
            Ok(true) => stop,
            Ok(false) => {
                self.cx.exchange.postpone(stop, self.cx.served.config.generation());
                Stop::Wait(Wait::LimitCheck)
            }
            Err(error) => {
                self.cx.exchange.routing.filters.iter_mut().for_each(|it| it.stream = None);
                self.cx.exchange.record.cause = None;
                Stop::Fail(error)
            }
        }
    }

    fn charge_limits(&mut self, target: RequestTarget<'_>, stage: Stage) -> PhaseResult {
        let is_admitted = self.limits.charge(&mut self.cx, target, stage)?;
        is_admitted.then_some(()).ok_or(Stop::Wait(Wait::LimitCheck))
    }

    #[inline]
    fn run_filters(&mut self) -> PhaseResult {
        if let Some(count) = self.cx.filters_before_caller() {
            self.run_filters_up_to(count)?;
            // The request stays in its rule, so the deferred limits count it as anonymous.
            self.cx.exchange.set_policies_passed(false);
            self.charge_limits(self.cx.routed.target(), Stage::All)?;
        }
        self.run_filters_up_to(usize::MAX)
    }

    #[inline]
    fn run_filters_up_to(&mut self, count: usize) -> PhaseResult {
        self.cx.exchange.set_policies_passed(true);
        if self.cx.exchange.holdings.scripts.is_active() {
            self.filters.continue_script(&mut self.cx)?;
        }
        if self.cx.plan().is_some_and(|plan| plan.reads_body) {
            self.filters.begin(&mut self.cx);
            self.bodies.begin(&mut self.cx)?;
        }
        if let Some(delivery) = self.cx.exchange.holdings.dry_runs.interrupted_delivery() {
            dry_run::judge_pending(&mut self.cx, self.filters, delivery)?;
        }

        loop {
            match self.filters.run(&mut self.cx, count)? {
                FilterPause::Done => return Ok(()),
                FilterPause::FileChosen(delivery) => {
                    dry_run::judge_pending(&mut self.cx, self.filters, delivery)?;
                }
                FilterPause::Rewritten(target) => {
                    let result = self.check_rewrite(RequestTarget::parse(&target));
                    self.cx.exchange.set_policies_passed(result.is_ok());
                    if let Some(filtering) = &mut self.cx.exchange.routing.filters {
                        filtering.return_target(target, result.is_ok());
                    }
                    result?;
                }
            }
        }
    }
}

impl<'a> PhaseContext<'a> {
    /// The filters and policies of the request's rule.
    #[inline]
    pub(super) fn plan(&self) -> Option<&'a Arc<FilterPlan>> {
        self.served.rule_plans[self.routed.rule.0 as usize].filters.as_ref()
    }

    /// For an anonymous request that a filter may still route to a rule with an AuthPolicy, the number
    /// of filters after which that is decided.
    #[inline]
    pub(super) fn filters_before_caller(&self) -> Option<usize> {
        let count = self.plan()?.filters_before_caller;
        let passed = || self.exchange.routing.filters.as_ref().map_or(0, |it| it.passed);
        (count > 0 && passed() < count && !self.exchange.identity().is_authenticated())
            .then_some(count)
    }

    /// The request as the client sent it, with the caller.
    pub(super) fn client_request(&self) -> ClientRequest<'_> {
        self.routed.client_request(self.served, &self.scratch.fields, self.exchange)
    }

    /// Schedules dry runs for the readings of the path by which the request's rule was matched.
    #[inline]
    fn add_readings(&mut self) {
        let routed = self.routed;
        if routed.is_ambiguous && !self.exchange.trail().is_some_and(Trail::is_at_named_rule) {
            let paths = self.exchange.holdings.dry_runs.paths();
            paths.add_readings(self.served, routed.path, routed.preserved_path());
        }
    }

    #[inline]
    fn check_body_length(&self) -> Result<(), ProxyError> {
        let own = || self.served.max_body_bytes(self.routed.rule);
        let inherited = self.exchange.inherited_body_limit();
        // A chunked body may have been read for an earlier rule. A named rule takes what that allowed.
        if self.routed.is_rerouted && inherited.is_none() && self.exchange.kept_body_len() > own() {
            return Err(ProxyError::BodyTooLarge);
        }
        self.routed.check_body_length(|| inherited.unwrap_or_else(own))
    }

    /// Starts the timeouts of the request's rule.
    pub(super) fn apply_timeouts(&mut self) {
        self.exchange.deadlines.apply(self.served.rule_plans[self.routed.rule.0 as usize].timeouts);
    }
}
