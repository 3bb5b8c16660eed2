//! Applies the rate limits of routes: takes each request's tokens from its buckets.
//!
//! The shard that owns a bucket decides. If that is another shard, the request waits for its reply.
//! A rule's limits are checked in order, and tokens taken by an earlier one are not returned when a
//! later one rejects.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use routing::config::{KeyPart, LimitId, LimitView};
use shards::command::Shard;
use shards::fault;
use shards::ids::ShardId;
use shards::limit::managed::{Operation, Outcome};
use shards::limit::{BucketName, Decision, LimitRule, Limiter, Tokens, Verdict};
use shards::partition::Partition;
use shards::store::{Hasher, KeyHash};
use shards::time::Nanos;

use super::late_charge::LateCharges;
use super::limit_headers::{
    LimitStatus, ThrottleReply, ceil_seconds, parse_throttle_reply, write_fields,
};
use super::limit_keys::{KeySource, write_bucket_name};
use super::managed_limits::{Releases, note_outcome};
use crate::driver::Driver;
use crate::http::write::decimal;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{ExchangeId, Wait};
use crate::proxy::peer::KnownBucket;
use crate::proxy::phases::{Resume, Routed};
use crate::proxy::{ActiveConfig, HttpProxy, LimitResult};
use crate::shard::Context;

/// A limit check for the shard that owns the bucket.
#[derive(Debug)]
pub(in crate::proxy) struct RemoteLimitCheck {
    pub(in crate::proxy) exchange: ExchangeId,
    pub(in crate::proxy) home: ShardId,
    /// The hash of the bucket's name.
    pub(in crate::proxy) at: KeyHash,
    /// The CL.THROTTLE arguments: the bucket name and the limit's parameters.
    pub(in crate::proxy) args: [Vec<u8>; 5],
}

/// The rate limit decision that a request has waited for.
#[derive(Clone, Copy, Debug)]
pub(in crate::proxy) enum LimitReply {
    /// The decision of the shard that owns a plain token bucket.
    Shard(ThrottleReply),
    /// The decision of the node's rate limit thread, which keeps the buckets of limits that are not
    /// plain node-local token buckets.
    Managed(Outcome),
}

impl LimitReply {
    /// Whether the decision is already in its limit's counters. Another shard runs a check as a
    /// CL.THROTTLE, which counts it.
    pub(in crate::proxy) fn is_counted(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(in crate::proxy) fn is_dry_run_rejection(&self) -> bool {
        matches!(self, Self::Managed(outcome) if outcome.is_dry_run_rejection)
    }
}

/// Limit checks on their way to other shards, and the replies.
#[derive(Debug, Default)]
pub(crate) struct PendingLimitChecks {
    pub(in crate::proxy) unsent: VecDeque<RemoteLimitCheck>,
    /// Argument buffers of sent limit checks, kept for reuse.
    pub(in crate::proxy) spare: Vec<[Vec<u8>; 5]>,
    pub(super) replies: Vec<(ExchangeId, Result<LimitReply, ProxyError>)>,
    pub(in crate::proxy) releases: Releases,
}

/// This shard's rate limiter, and the mapping from each bucket to the shard that owns it.
pub(crate) struct Buckets<'a> {
    pub(crate) limiter: &'a mut Limiter,
    pub(crate) hasher: Hasher,
    pub(crate) partition: Partition,
    pub(crate) me: ShardId,
}

impl<'a> Buckets<'a> {
    /// Borrows the buckets of `shard`.
    pub(crate) fn of(shard: &'a mut Shard) -> Self {
        let (hasher, partition, me) = (*shard.hasher(), shard.partition.spread(), shard.id);
        Self { limiter: &mut shard.limiter, hasher, partition, me }
    }
}

impl HttpProxy {
    /// The `limits` phase: takes tokens from the rule's buckets, starting with the first unchecked
    /// one. `reply` is another shard's reply to the latest check. Returns `false` if the request
    /// must wait for a reply.
    pub(in crate::proxy) fn check_limits(
        &mut self,
        buckets: Buckets<'_>,
        routed: &Routed<'_>,
        reply: Option<Result<LimitReply, ProxyError>>,
    ) -> Result<bool, ProxyError> {
        let Some(exchange) = self.exchanges.get(routed.incoming.id) else { return Ok(true) };
        let (served, now, peer) = (self.served.get(), self.now.mono, routed.incoming.peer);
        let (rule, generation) = (served.config.rule(routed.rule), served.config.generation());
        let count = |id, is_dry_run_rejection, decided: Result<(), ProxyError>| {
            served.count_limit(
                id,
                buckets.me,
                LimitResult::new(decided.is_ok(), is_dry_run_rejection),
            );
            decided
        };
        let (progress, headers) = (&mut exchange.routing, &mut exchange.response.extra_headers);
        if progress.limits_generation != generation {
            // The limits of a new configuration are checked from the first one.
            (progress.limits_generation, progress.limits_checked) = (generation, 0);
            progress.reservation = None;
            headers.clear();
        } else if let Some(reply) = reply.transpose()?
            && let Some(id) = rule.limits().take(progress.limits_checked).last()
        {
            let decided = note_reply(headers, served, id, reply);
            match reply.is_counted() {
                true => decided?,
                false => count(id, reply.is_dry_run_rejection(), decided)?,
            }
        }
        for id in rule.limits().skip(exchange.routing.limits_checked) {
            exchange.routing.limits_checked += 1;
            let (limit, rate) = (served.config.limit(id), &served.rates[id.0 as usize]);
            let (mut cost, constant) =
                (Tokens(limit.cost()), &served.constant_fields[id.0 as usize]);
            let mut late_charge = None;
            if let Some(plan) = &served.limit_plans[id.0 as usize] {
                let source = KeySource::new(exchange, routed, rule.route_bytes());
                if plan.unmet_condition(&source, &self.scratch.fields).is_some() {
                    continue;
                }
                (cost, late_charge) = (
                    plan.method_cost(source.method).map_or(cost, Tokens),
                    plan.late_charge.as_ref(),
                );
            }
            let (managed, is_free) = (
                served.policies.managed_at(id.0 as usize),
                cost == Tokens(0) && late_charge.is_none(),
            );
            if is_free && !managed.is_some_and(LimitRule::may_block) {
                continue;
            }
            let known =
                peer.bucket.get().filter(|it| (it.generation, it.limit) == (generation, id));
            if let Some(decision) =
                known.and_then(|it| buckets.limiter.hit_at(it.handle, rate, cost, now))
            {
                let headers = &mut exchange.response.extra_headers;
                count(id, false, note_decision(headers, constant, &decision))?;
                continue;
            }
            let name = &mut self.scratch.text;
            let source = KeySource::new(exchange, routed, rule.route_bytes());
            write_bucket_name(name, limit, &source, &self.scratch.fields);
            if is_free && !managed.is_some_and(|rule| rule.blocks(name)) {
                name.clear();
                continue;
            }
            if let Some(source) = late_charge {
                let charges = &mut exchange.routing.late_charges;
                charges
                    .get_or_insert_with(|| LateCharges::new(&self.limit_checks.releases))
                    .add(name, source);
            }
            if let Some(managed) = managed {
                let outcome = buckets.limiter.decide_locally(name, cost.0, now);
                if outcome.is_none() {
                    self.limit_checks.releases.submit(buckets.limiter);
                    let take = Operation::Take { cost: cost.0, lease: 0 };
                    buckets.limiter.submit(name, take, routed.incoming.id.as_waiter());
                }
                name.clear();
                let Some(outcome) = outcome else { return Ok(false) };
                let headers = &mut exchange.response.extra_headers;
                count(id, outcome.is_dry_run_rejection, note_outcome(headers, managed, &outcome))?;
                continue;
            }
            let at = buckets.hasher.hash(name);
            let home = buckets.partition.home(at.slot);
            if home != buckets.me {
                self.limit_checks.push(routed.incoming.id, (home, at), name, limit, cost.0);
                name.clear();
                return Ok(false);
            }
            let decision =
                BucketName::new(name, at).map(|name| buckets.limiter.hit(name, rate, cost, now));
            name.clear();
            let decision = decision.ok_or(ProxyError::NoBucket)?;
            // A trusted proxy sends the requests of many clients, each with its own bucket.
            let is_same =
                exchange.routing.limits_checked == 1 && !peer.is_trusted && has_one_bucket(limit);
            if let Some(handle) = decision.place.filter(|_| is_same) {
                peer.bucket.set(Some(KnownBucket { generation, limit: id, handle }));
            }
            let headers = &mut exchange.response.extra_headers;
            count(id, false, note_decision(headers, constant, &decision))?;
        }
        exchange.routing.reservation.iter_mut().for_each(|reservation| reservation.commit());
        Ok(true)
    }

    /// Resumes the requests whose rate limit checks have received a reply.
    pub(crate) fn resume_limited_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut replies = std::mem::take(&mut self.limit_checks.replies);
        for (id, reply) in replies.drain(..) {
            self.resume_request(cx, id, Wait::LimitCheck, Resume::LimitChecked(reply));
        }
        self.limit_checks.replies = replies;
    }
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
        LimitReply::Shard(reply) => {
            write_fields(
                headers,
                &served.constant_fields[index],
                reply.status(served.config.limit(id)),
            );
            let is_limited = reply.limited && !fault::is_active("remote_limit_ignored");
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
    let retry_after = match decision.verdict {
        Verdict::TableFull => return Err(ProxyError::NoBucket),
        Verdict::Refuse { retry_after } => Some(ceil_seconds(retry_after)),
        Verdict::Admit | Verdict::ExceedsBurst => None,
    };
    let (remaining, more_after) = decision.left();
    let limited = decision.verdict != Verdict::Admit;
    let (remaining, more_after) = (remaining.0.into(), ceil_seconds(more_after));
    write_fields(out, constant, LimitStatus { limited, remaining, retry_after, more_after });
    if limited { Err(ProxyError::Limited) } else { Ok(()) }
}

impl PendingLimitChecks {
    /// Queues another shard's CL.THROTTLE reply for an exchange, until this event loop iteration's
    /// events have been handled.
    pub(in crate::proxy) fn add_reply(&mut self, id: ExchangeId, reply: &[u8]) {
        self.replies.push((
            id,
            parse_throttle_reply(reply).map(LimitReply::Shard).ok_or(ProxyError::NoBucket),
        ));
    }

    pub(in crate::proxy) fn push(
        &mut self,
        exchange: ExchangeId,
        (home, at): (ShardId, KeyHash),
        name: &[u8],
        limit: LimitView<'_>,
        cost: u32,
    ) {
        let mut args = self.spare.pop().unwrap_or_default();
        args.iter_mut().for_each(Vec::clear);
        args[0].extend_from_slice(name);
        // A named bucket follows its policy, so these arguments only approximate it.
        let seconds = limit.period().0.div_ceil(Nanos::SECOND.0);
        let numbers = [u64::from(limit.burst()) - 1, limit.tokens(), seconds, cost.into()];
        for (arg, n) in args[1..].iter_mut().zip(numbers) {
            decimal(arg, n);
        }
        self.unsent.push_back(RemoteLimitCheck { exchange, home, at, args });
    }
}
