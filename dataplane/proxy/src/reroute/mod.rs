//! Routes a request again, with another path or to a named rule.
//!
//! A rule that may do so keeps the request's head. A step writes a new head from it, ends all that
//! belongs to the old rule, and lets the request begin again with its holdings.
//!
//! ```text
//! filter, error, X-Accel-Redirect --> planned step --later in the turn--> new head --> match
//! ```
//!
//! Steps wait for their own part of the turn, so that no parser is running when a request changes.

#![forbid(unsafe_code)]

mod body;
mod exchange;
mod head;
mod log_fields;
mod trail;
mod triggers;

use base::time::Nanos;
use driver::Driver;
use http_codec::ResponseHead;
use routing::config::reroute_filters::Visibility;

pub(super) use head::Payload;
pub(super) use trail::{MAX_STEPS, RoutedError, Trail};
pub(super) use triggers::{ACCEL_REDIRECT, FinalResponse};

use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, ResumeQueue, Wait, Wakeup};
use super::phases::{Incoming, Resume, Stop};
use super::rule_phases::PhaseContext;
use crate::Context;
use body::KeptBody;
use log_fields::EarlierRules;

/// Maximum number of finished [`Rerouting`]s that are kept to reuse their buffers.
const MAX_SPARE: usize = 256;

/// Plans the steps of a shard's requests to other rules.
#[derive(Debug)]
pub(super) struct Reroutes {
    resumable: ResumeQueue,
    #[expect(clippy::vec_box, reason = "exchanges hold the boxes, which are reused")]
    spare: Vec<Box<Rerouting>>,
}

/// The state of a request that has reached a rule which may route it again. It outlives that rule.
#[derive(Debug, Default)]
pub(super) struct Rerouting {
    pub(super) trail: Trail,
    pub(super) log: EarlierRules,
    /// The head with which the request has reached its rule.
    head: Vec<u8>,
    body: KeptBody,
    /// The body limit of the request's first rule.
    max_body_bytes: u64,
    /// The header lines that the final response inherits.
    headers: Vec<u8>,
    /// The header lines of the latest backend response that has routed the request again.
    previous_response: Vec<u8>,
    /// Whether any backend response has routed the request again, even if its headers are gone.
    has_backend_response: bool,
    /// The status of the latest attempt, which is not always the one that the client gets.
    backend_status: Option<u16>,
    /// Whether the policies of the current rule have admitted the request. Any error before that, such
    /// as that of an authentication service, counts as a denial.
    has_passed_policies: bool,
    /// Whether an earlier rule has authenticated the caller.
    was_authenticated: bool,
    /// Whether the planned step has interrupted a wait, whose result may still arrive.
    has_abandoned_wait: bool,
    /// The response that waits for a deferred limit, and the version of the configuration that gave it.
    postponed: Option<(Stop, u64)>,
}

impl PhaseContext<'_> {
    /// Whether a client has asked for an internal rule.
    #[inline]
    fn is_client_at_internal_rule(&self) -> bool {
        !self.routed.is_rerouted
            && self.plan().is_some_and(|it| it.options.visibility != Visibility::Public)
    }

    /// Whether a client has asked for an internal rule whose error routes and response headers must
    /// not apply.
    #[inline]
    pub(super) fn is_rule_hidden(&self) -> bool {
        self.is_client_at_internal_rule()
            && !self.plan().is_some_and(|it| it.options.continues_after_denial)
    }
}

impl Reroutes {
    pub(super) fn new(resumable: ResumeQueue) -> Self {
        Self { resumable, spare: Vec::new() }
    }

    /// The first phase of a rule: hides an internal rule from clients, and keeps the head of a
    /// request that may be routed again.
    #[inline]
    pub(super) fn enter(&mut self, cx: &mut PhaseContext<'_>) -> Result<(), ProxyError> {
        if cx.is_rule_hidden() {
            return Err(ProxyError::NoPath);
        }
        let (plan, slot) = (cx.plan(), &mut cx.exchange.routing.reroute);
        if plan.is_some_and(|plan| plan.may_reroute) && slot.is_none() {
            *slot = Some(self.spare.pop().unwrap_or_default());
        }
        if let Some(state) = slot {
            let Incoming { bytes, head, .. } = cx.routed.incoming;
            bytes[..head.len].clone_into(&mut state.head);
            if cx.routed.is_reading && cx.routed.is_path_normalized {
                // No policy has judged the spelling that was sent, so the next rule must not get it.
                let start = head.target.path.start as usize;
                let sent = start..start + head.target.path.len as usize;
                state.head.splice(sent, cx.routed.path.iter().copied());
            }
            state.trail.enter(cx.served.config.rule(cx.routed.rule).route_bytes());
            let routes = plan.and_then(|plan| plan.error_routes());
            let may_be_handed_on = cx.served.has_named_rules
                && plan.is_some_and(|it| it.options.follows_accel_redirect);
            state.body.is_wanted = may_be_handed_on
                || routes.is_some_and(|it| it.0.routes.iter().any(|it| it.keeps_method));
            state.has_passed_policies = false;
            if !state.trail.is_rerouted() {
                state.max_body_bytes = cx.served.max_body_bytes(cx.routed.rule);
            }
        }
        if cx.is_client_at_internal_rule() { Err(ProxyError::NoPath) } else { Ok(()) }
    }

    /// Plans the step that a filter of the request has asked for.
    pub(super) fn follow_filter(
        &mut self,
        id: ExchangeId,
        exchange: &mut Exchange,
        now: Nanos,
    ) -> bool {
        let routing = &mut exchange.routing;
        let Some((state, filters)) = routing.reroute.as_mut().zip(routing.filters.as_ref()) else {
            return false;
        };
        state.trail.plan_filter_step(&filters.state);
        self.schedule(id, exchange, now);
        true
    }

    /// Plans a step in place of an error of the proxy or the status of a filter. Returns `false` if
    /// the request's rule has no route for it.
    #[inline]
    pub(super) fn follow_error(
        &mut self,
        (id, exchange): (ExchangeId, &mut Exchange),
        outcome: Result<u16, ProxyError>,
        now: Nanos,
    ) -> bool {
        let is_planned =
            exchange.routing.reroute.is_some() && exchange.plan_local_error(outcome).is_some();
        if is_planned {
            self.schedule(id, exchange, now);
        }
        is_planned
    }

    fn schedule(&mut self, id: ExchangeId, exchange: &mut Exchange, now: Nanos) {
        exchange.routing.filters.iter_mut().for_each(|filters| filters.stream = None);
        if exchange.routing.wait == Some(Wait::LimitCheck) {
            exchange.holdings.limits.abandon_charge();
        }
        let was_waiting = exchange.routing.wait.replace(Wait::Reroute).is_some();
        exchange.routing.reroute.iter_mut().for_each(|it| it.has_abandoned_wait = was_waiting);
        exchange.holdings.finish_slot(|| false, now);
        exchange.holdings.scripts.carry_headers();
        exchange.holdings.release_backend();
        // The error may be that the timeout of the old rule has expired.
        exchange.deadlines.restart(now);
        self.resumable.push(id, Wakeup::Reroute);
    }

    /// Releases the state of an exchange that ends.
    #[inline]
    pub(super) fn end(&mut self, exchange: &mut Exchange) {
        if let Some(mut state) = exchange.routing.reroute.take()
            && self.spare.len() < MAX_SPARE
        {
            let Rerouting { trail, log, head, body, mut headers, mut previous_response, .. } =
                std::mem::take(&mut *state);
            headers.clear();
            previous_response.clear();
            (state.trail, state.log, state.body) =
                (trail.recycled(), log.recycled(), body.recycled());
            (state.head, state.headers, state.previous_response) =
                (head, headers, previous_response);
            self.spare.push(state);
        }
    }
}

impl HttpProxy {
    /// Plans a step in place of a backend's response, whose rest is then discarded. Returns `false`
    /// if the response is for the client.
    pub(super) fn reroute_response(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
    ) -> bool {
        let fields = &self.scratch.fields;
        if self.exchanges.get(id).and_then(|it| it.plan_backend_step(head, fields, bytes)).is_none()
        {
            return false;
        }
        if let Some(client) = self.discard_response(id)
            && let Some([discarded, exchange]) = self.exchanges.get_both(id, client)
        {
            // The next response may report the cost that this one has not.
            discarded.holdings.limits.hand_over_late_charges(&mut exchange.holdings.limits);
            self.reroutes.schedule(client, exchange, self.now.mono);
        }
        true
    }

    /// Takes the planned step of a request, and runs the phases of its new rule.
    pub(super) fn take_planned_step<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        self.io.buffers.fill(&mut exchange.routing.held_head);
        let limits = self.profiles.of(&exchange.peer).head;
        let payload = match exchange.write_next_head(&limits, &mut self.scratch.fields) {
            Ok(payload) => payload,
            Err(error) => return self.respond_with_error(id, error),
        };

        let served = self.served.get();
        let now = self.now.mono;
        served.note_attempt(&exchange.attempt, now);
        served.count_rerouted(exchange, self.shard, now.since(exchange.deadlines.started));

        exchange.carry_response_scripts();
        exchange.leave_rule();
        exchange.change_payload(payload, &mut self.h1);
        let keeps_url = exchange.trail().is_some_and(Trail::has_kept_url);
        self.auth.leave_rule(exchange, keeps_url, &mut self.subrequests);
        self.filters.end(exchange, &mut self.cache, &mut self.io.buffers, now);
        if let Some(copy) = exchange.routing.mirror.take() {
            self.mirroring().discard(copy);
        }

        let id = self.ignore_abandoned_wait(id);
        self.resume_request(cx, id, Wait::Reroute, Resume::Start);
    }

    /// Returns the ID under which a request continues. The result of a wait finds its request by the
    /// ID, so a request that has abandoned a wait gets a new one. The result then cannot count for
    /// the next rule, and is released like that of a closed exchange.
    fn ignore_abandoned_wait(&mut self, id: ExchangeId) -> ExchangeId {
        let Some(exchange) = self.exchanges.peek(id) else { return id };
        if !exchange.routing.reroute.as_ref().is_some_and(|it| it.has_abandoned_wait) {
            return id;
        }
        let (downstream, new) = (exchange.downstream, self.exchanges.renew(id));
        self.client_writer().attach(downstream, new);
        new
    }
}
