//! The phase that selects one of the rule's backends, takes a permit of its Service, and selects an
//! endpoint. Hash keys come from the client's view of the request.

#![forbid(unsafe_code)]

use routing::config::BackendId;
use routing::route;

use super::target::Target;
use crate::error::ProxyError;
use crate::exchange::{FOREVER, Wait};
use crate::phases::Stop;
use crate::policy::circuit_breaker::Rejection;
use crate::policy::limit_keys::balancing_key;
use crate::policy::pending_requests::PendingRequests;
use crate::rule_phases::{PhaseContext, PhaseResult};
use crate::state::Backends;

/// The backends of a shard, as one request uses them.
pub(crate) struct EndpointSelector<'a> {
    backends: &'a mut Backends,
    pending: &'a mut PendingRequests,
}

impl<'a> EndpointSelector<'a> {
    #[inline]
    pub(crate) fn new(backends: &'a mut Backends, pending: &'a mut PendingRequests) -> Self {
        Self { backends, pending }
    }

    /// Selects the request's endpoint, unless it must wait in the queue of its Service.
    #[inline]
    pub(crate) fn select(&mut self, cx: &mut PhaseContext<'_>) -> Result<Target, Stop> {
        let (served, rule) = (cx.served, cx.routed.rule);
        if let Some(target) = cx.resume.endpoint(served, rule) {
            return Ok(session_target(cx).unwrap_or(target));
        }
        if let Some(target) = served.rule_plans[rule.0 as usize].only {
            return self.enter(cx, target.backend, 0).map(|()| target);
        }
        let filters = cx.exchange.routing.filters.as_ref();
        let chosen = filters.map_or(Ok(None), |filters| filters.chosen_backend())?;
        let backend = chosen
            .or_else(|| Some(cx.exchange.holdings.permitted_backend(served, rule)?.1))
            .or_else(|| route::pick(&served.config, rule, cx.random.next()).ok())
            .ok_or(ProxyError::NoBackend)?;
        let key = balancing_key(served, (cx.exchange, cx.routed), backend, cx.scratch);
        self.enter(cx, backend, key)?;
        Ok(self.endpoint_of(cx, backend, key)?)
    }

    /// Starts or renews the session of a client whose response comes from the cache, so that its
    /// later responses come from the same one of the rule's backends.
    pub(crate) fn pin_cache_hit(&mut self, cx: &mut PhaseContext<'_>) -> Option<()> {
        let filters =
            cx.exchange.routing.filters.as_ref().filter(|it| it.plan.session.is_some())?;
        let has_choice = cx.served.config.rule(cx.routed.rule).backends().len() > 1;
        let backend = filters.chosen_backend().ok()?.filter(|_| has_choice)?;
        let key = balancing_key(cx.served, (cx.exchange, cx.routed), backend, cx.scratch);
        let target = self.endpoint_of(cx, backend, key).ok()?;
        let (filters, out) =
            (cx.exchange.routing.filters.as_ref()?, &mut cx.exchange.response.extra_headers);
        filters.plan.session.as_ref()?.write_header(&filters.state.session, &target, cx.now, out);
        Some(())
    }

    fn endpoint_of(
        &mut self,
        cx: &mut PhaseContext<'_>,
        backend: BackendId,
        key: u64,
    ) -> Result<Target, ProxyError> {
        if let Some(target) = session_target(cx) {
            return Ok(target);
        }
        let balancer = self.backends.balancer(cx.served, cx.random, cx.now.mono);
        balancer.endpoint((cx.routed.rule, backend), key)
    }

    /// Applies the concurrency limit and the circuit breaker of a backend's TrafficPolicy.
    #[inline]
    fn enter(&mut self, cx: &mut PhaseContext<'_>, backend: BackendId, key: u64) -> PhaseResult {
        let (served, now, holdings) = (cx.served, cx.now.mono, &mut cx.exchange.holdings);
        let Some(breaker) = served.breaker(backend) else { return Ok(()) };
        if holdings.has_permit_of(breaker) {
            return Ok(()); // it has waited, and the configuration has changed meanwhile
        }
        breaker.retry_budget.deposit(served.config.backend(backend).retry_budget_percent(), now);
        holdings.set_permit(None); // for another backend of an earlier configuration
        match served.enter(backend, now) {
            Ok(granted) => {
                holdings.set_permit(granted);
                Ok(())
            }
            Err(Rejection::Open) => Err(ProxyError::CircuitOpen.into()),
            Err(Rejection::Full) => Err(self.enqueue(cx, backend, key)),
        }
    }

    /// Queues a request for a permit of its full Service, or rejects it.
    fn enqueue(&mut self, cx: &mut PhaseContext<'_>, backend: BackendId, key: u64) -> Stop {
        let (id, to) = (cx.routed.incoming.id, (cx.routed.rule, backend));
        // The client of a background refresh gets the stale response instead of a wait.
        if cx.exchange.is_background_refresh()
            || !self.pending.add(cx.served, id, to, key, cx.now.mono)
        {
            return ProxyError::Overloaded.into();
        }
        // The route's timeout runs in the queue, but no backend is late.
        cx.apply_timeouts();
        cx.exchange.deadlines.idle_timeout = FOREVER;
        Stop::Wait(Wait::ServiceQueue)
    }
}

/// The endpoint to which session persistence pins the request, if there is one and it is still
/// configured.
fn session_target(cx: &PhaseContext<'_>) -> Option<Target> {
    let target = cx.exchange.routing.filters.as_ref()?.state.session.target()?;
    cx.served.find(&target).map(|_| target)
}
