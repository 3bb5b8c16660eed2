//! The rate limit checks that requests wait for, because another shard or the node's rate limit
//! thread decides them.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::Driver;
use limit::Limiter;
use limit::managed::Outcome;
use routing::config::LimitView;
use shards::command::Shard;
use shards::ids::ShardId;
use shards::partition::Partition;
use shards::time::Nanos;
use store::{Hasher, KeyHash};

use super::limit_headers::{ThrottleReply, parse_throttle_reply};
use super::managed_limits::Releases;
use crate::http::write::decimal;
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{ExchangeId, Wait};
use crate::proxy::phases::Resume;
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
    /// Resumes the requests whose rate limit checks have received a reply.
    pub(crate) fn resume_limited_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut replies = std::mem::take(&mut self.limit_checks.replies);
        for (id, reply) in replies.drain(..) {
            self.resume_request(cx, id, Wait::LimitCheck, Resume::LimitChecked(reply));
        }
        self.limit_checks.replies = replies;
    }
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
