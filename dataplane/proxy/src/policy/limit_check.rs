//! The `limits` phase: takes a request's tokens from its buckets.
//!
//! The shard that owns a bucket decides. If that is another shard, the request waits for its reply.
//! A rule's limits are checked in order. The phase runs again after each wait, reload and rewrite,
//! and skips the limits in the request's ledger, so each limit charges once. A limit that is keyed by
//! the caller is deferred while a filter may route an anonymous request to a rule with an AuthPolicy.

#![forbid(unsafe_code)]

use limit::managed::Operation;
use limit::{BucketName, Decision, LimitRule, RemoteCheck, Tokens};
use routing::config::{KeyPart, LimitId, LimitView};
use store::fault;

use super::limit_headers::{LimitStatus, write_fields};
use super::limit_keys::{KeySource, write_bucket_name};
use super::limit_plan::{depends_on_caller, is_keyed_by_caller};
use super::limits::{Buckets, LimitReply, PendingLimitChecks};
use super::managed_limits::note_outcome;
use crate::error::ProxyError;
use crate::peer::KnownBucket;
use crate::phases::Incoming;
use crate::rule_phases::{PhaseContext, Stage};
use crate::views::RequestTarget;
use crate::{ActiveConfig, LimitResult};

/// The rate limiter of a shard, as one request uses it.
pub(crate) struct LimitCheck<'a> {
    buckets: Buckets<'a>,
    pending: &'a mut PendingLimitChecks,
}

impl<'a> LimitCheck<'a> {
    #[inline]
    pub(crate) fn new(buckets: Buckets<'a>, pending: &'a mut PendingLimitChecks) -> Self {
        Self { buckets, pending }
    }

    /// Records the decision that the request has waited for, unless a new configuration has taken
    /// that limit from its rule. [`Self::charge`] acts on it.
    pub(crate) fn receive(&self, cx: &mut PhaseContext<'_>, reply: Result<LimitReply, ProxyError>) {
        let (served, ledger) = (cx.served, &mut cx.exchange.holdings.limits);
        let is_awaited =
            |id: &LimitId| Some(served.limit_tags[id.0 as usize]) == ledger.last_charged();
        // A deferred limit may be that of an earlier rule.
        let others =
            (0..if cx.routed.is_rerouted { served.config.limits() } else { 0 }).map(LimitId);
        let own = served.config.rule(cx.routed.rule).limits().find(is_awaited);
        let Some(id) = own.or_else(|| others.into_iter().find(is_awaited)) else { return };
        let headers = &mut cx.exchange.response.extra_headers;
        ledger.record_decision(reply.and_then(|reply| {
            let decided = note_reply(headers, served, id, reply);
            match reply.is_counted() {
                true => decided,
                false => self.count(served, id, reply.is_dry_run_rejection(), decided),
            }
        }));
    }

    /// Charges the rule's limits that apply to the request with this path and query, and have not
    /// charged it yet. Returns `false` if the request must wait for a decision.
    pub(crate) fn charge(
        &mut self,
        cx: &mut PhaseContext<'_>,
        target: RequestTarget<'_>,
        stage: Stage,
    ) -> Result<bool, ProxyError> {
        let served = cx.served;
        cx.exchange.holdings.limits.check_decision()?;
        for id in served.config.rule(cx.routed.rule).limits() {
            if !stage.includes(served.is_before_authentication(id))
                || cx.exchange.holdings.limits.is_charged_by(served.limit_tags[id.0 as usize])
            {
                continue;
            }
            let Some(cost) = cost_of(cx, id, target) else { continue };
            if cx.filters_before_caller().is_some() && is_keyed_by_caller(served.config.limit(id)) {
                cx.exchange.holdings.limits.defer(served.limit_tags[id.0 as usize], cost);
                continue;
            }
            let is_decided = self.charge_limit(cx, id, cost, target);
            cx.scratch.text.clear();
            if !is_decided? {
                return Ok(false);
            }
        }
        if cx.exchange.holdings.limits.has_deferred()
            && stage == Stage::All
            && cx.filters_before_caller().is_none()
            && !self.charge_deferred(cx, target)?
        {
            return Ok(false);
        }
        cx.exchange.holdings.limits.admit();
        Ok(true)
    }

    /// Charges the deferred limits, also those that the request's rule does not have. Returns `false`
    /// if the request must wait for a decision.
    #[cold]
    pub(crate) fn charge_deferred(
        &mut self,
        cx: &mut PhaseContext<'_>,
        target: RequestTarget<'_>,
    ) -> Result<bool, ProxyError> {
        cx.exchange.holdings.limits.check_decision()?;
        while let Some((tag, cost)) = cx.exchange.holdings.limits.take_deferred() {
            let mut limits = (0..).map(LimitId).zip(cx.served.limit_tags.iter());
            let Some((id, _)) = limits.find(|(_, other)| **other == tag) else { continue };
            let is_decided = self.charge_limit(cx, id, cost, target);
            cx.scratch.text.clear();
            if !is_decided? {
                return Ok(false);
            }
        }
        cx.exchange.holdings.limits.admit();
        Ok(true)
    }

    /// Takes `cost` from the request's bucket of one limit, and leaves the bucket's name in
    /// `scratch.text`. Returns `false` if the request must wait for the decision.
    #[inline(always)]
    fn charge_limit(
        &mut self,
        cx: &mut PhaseContext<'_>,
        id: LimitId,
        cost: Tokens,
        target: RequestTarget<'_>,
    ) -> Result<bool, ProxyError> {
        let (served, index, now) = (cx.served, id.0 as usize, cx.now.mono);
        let late_charge = served.limit_plans[index].as_ref().and_then(|it| it.late_charge.as_ref());
        let managed = served.policies.managed_at(index);
        let is_free = cost == Tokens(0) && late_charge.is_none();
        if is_free && !managed.is_some_and(LimitRule::may_block) {
            return Ok(true);
        }
        let Incoming { id: exchange, peer, .. } = cx.routed.incoming;
        let (tag, generation) = (served.limit_tags[index], served.config.generation());
        let known = peer.bucket.get().filter(|it| (it.generation, it.limit) == (generation, id));
        if let Some(decision) = known
            .and_then(|it| self.buckets.limiter.hit_at(it.handle, &served.rates[index], cost, now))
        {
            cx.exchange.holdings.limits.begin_charge(tag);
            let headers = &mut cx.exchange.response.extra_headers;
            let decided = note_decision(headers, &served.constant_fields[index], &decision);
            return self.count(served, id, false, decided).map(|()| true);
        }
        let (source, name) =
            (KeySource::new(cx.exchange, cx.routed, served).at(target), &mut cx.scratch.text);
        write_bucket_name(name, served.config.limit(id), &source, &cx.scratch.fields);
        if is_free && !managed.is_some_and(|rule| rule.blocks(name)) {
            return Ok(true);
        }
        let ledger = &mut cx.exchange.holdings.limits;
        ledger.begin_charge(tag);
        if let Some(source) = late_charge {
            ledger.owe(name, source, &self.pending.releases);
        }
        let Some(managed) = managed else { return self.take_from_plain_bucket(cx, id, cost) };
        let limiter = &mut *self.buckets.limiter;
        let Some(outcome) = limiter.decide_locally(name, cost.0, now) else {
            self.pending.releases.submit(limiter);
            limiter.submit(name, Operation::Take { cost: cost.0, lease: 0 }, exchange.as_waiter());
            return Ok(false);
        };
        let decided = note_outcome(&mut cx.exchange.response.extra_headers, managed, &outcome);
        self.count(served, id, outcome.is_dry_run_rejection, decided).map(|()| true)
    }

    /// Takes `cost` from the plain token bucket whose name is in `scratch.text`. Returns `false` if
    /// another shard owns the bucket, and was asked.
    #[inline]
    fn take_from_plain_bucket(
        &mut self,
        cx: &mut PhaseContext<'_>,
        id: LimitId,
        cost: Tokens,
    ) -> Result<bool, ProxyError> {
        let (served, index, name) = (cx.served, id.0 as usize, &cx.scratch.text);
        let Incoming { id: exchange, peer, .. } = cx.routed.incoming;
        let (limit, at) = (served.config.limit(id), self.buckets.limiter.hasher().hash(name));
        let home = self.buckets.partition.home(at.slot);
        if home != self.buckets.me {
            let check =
                RemoteCheck { id: exchange.as_check(), at, rate: served.rates[index], cost };
            self.pending.push(home, name, check);
            return Ok(false);
        }
        let name = BucketName::new(name, at).ok_or(ProxyError::NoBucket)?;
        let decision = self.buckets.limiter.hit(name, &served.rates[index], cost, cx.now.mono);
        // A trusted proxy sends the requests of many clients, each with its own bucket.
        let is_same = served.config.rule(cx.routed.rule).limits().next() == Some(id)
            && !peer.is_trusted
            && has_one_bucket(limit);
        if let Some(handle) = decision.place.filter(|_| is_same) {
            let generation = served.config.generation();
            peer.bucket.set(Some(KnownBucket { generation, limit: id, handle }));
        }
        let headers = &mut cx.exchange.response.extra_headers;
        let decided = note_decision(headers, &served.constant_fields[index], &decision);
        self.count(served, id, false, decided).map(|()| true)
    }

    /// Counts a decision in the limit's metrics, and passes it on.
    fn count(
        &self,
        served: &ActiveConfig,
        id: LimitId,
        is_dry_run_rejection: bool,
        decided: Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let result = LimitResult::new(decided.is_ok(), is_dry_run_rejection);
        served.count_limit(id, self.buckets.me, result);
        decided
    }
}

/// The tokens that a request costs under a limit. `None` if the limit does not apply to it.
#[inline]
fn cost_of(cx: &PhaseContext<'_>, id: LimitId, target: RequestTarget<'_>) -> Option<Tokens> {
    let (served, fields) = (cx.served, &cx.scratch.fields);
    let (limit, plan) = (served.config.limit(id), served.limit_plans[id.0 as usize].as_ref());
    let source = || KeySource::new(cx.exchange, cx.routed, served).at(target);
    let Incoming { bytes, head, .. } = cx.routed.incoming;
    if let Some(auth) = cx.plan().map(|plan| &plan.auth)
        && auth.exempts(head.method, bytes, fields)
        && (plan.is_some_and(|plan| plan.exempts_preflights())
            || depends_on_caller((limit, plan), auth, &source(), fields))
    {
        return None;
    }
    let Some(plan) = plan else { return Some(Tokens(limit.cost())) };
    let cost = || Tokens(plan.method_cost(cx.routed.query.method).unwrap_or(limit.cost()));
    plan.unmet_condition(&source(), fields).is_none().then(cost)
}

/// Adds the rate-limit headers for a reply about limit `id`, and rejects the request if it is over
/// the limit.
fn note_reply(
    headers: &mut Vec<u8>,
    served: &ActiveConfig,
    id: LimitId,
    reply: LimitReply,
) -> Result<(), ProxyError> {
    let index = id.0 as usize;
    match reply {
        LimitReply::Managed(outcome) => served
            .policies
            .managed_at(index)
            .map_or(Ok(()), |rule| note_outcome(headers, rule, &outcome)),
        LimitReply::Shard(status) => {
            write_fields(headers, &served.constant_fields[index], status);
            let is_limited = status.limited && !fault::is_active("remote_limit_ignored");
            if is_limited { Err(ProxyError::Limited) } else { Ok(()) }
        }
    }
}

/// Whether all requests of a connection use the same bucket of a rate limit.
fn has_one_bucket(limit: LimitView<'_>) -> bool {
    limit.keys().all(|key| matches!(key, KeyPart::ClientAddress { .. }))
}

/// Adds the rate-limit headers for a bucket's decision, and rejects the request if it is over the
/// limit.
fn note_decision(
    out: &mut Vec<u8>,
    constant: &[u8],
    decision: &Decision<'_>,
) -> Result<(), ProxyError> {
    let (remaining, more_after) = decision.left();
    let status = LimitStatus::new(decision.verdict, remaining, more_after)?;

    write_fields(out, constant, status);
    if status.limited { Err(ProxyError::Limited) } else { Ok(()) }
}
