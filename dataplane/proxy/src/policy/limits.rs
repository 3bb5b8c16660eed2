//! The rate limit checks that requests wait for, because another shard or the node's rate limit
//! thread decides them.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use base::ids::ShardId;
use base::partition::Partition;
use limit::managed::Outcome;
use limit::{CheckReply, Limiter, RemoteCheck};

use super::limit_headers::LimitStatus;
use super::managed_limits::Releases;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Wakeup};

/// A limit check for the shard that owns the bucket.
#[derive(Debug)]
struct UnsentCheck {
    home: ShardId,
    name: Vec<u8>,
    check: RemoteCheck,
}

/// The rate limit decision that a request has waited for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LimitReply {
    /// The decision of the shard that owns a plain token bucket.
    Shard(LimitStatus),
    /// The decision of the node's rate limit thread, which keeps the buckets of limits that are not
    /// plain node-local token buckets.
    Managed(Outcome),
}

impl LimitReply {
    /// Whether the decision is already in its limit's counters. Another shard counts the checks
    /// that it decides.
    pub(crate) fn is_counted(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(crate) fn is_dry_run_rejection(&self) -> bool {
        matches!(self, Self::Managed(outcome) if outcome.is_dry_run_rejection)
    }
}

/// Limit checks on their way to other shards.
#[derive(Debug, Default)]
pub(crate) struct PendingLimitChecks {
    unsent: VecDeque<UnsentCheck>,
    /// Name buffers of sent limit checks, kept for reuse.
    spare: Vec<Vec<u8>>,
    pub(crate) releases: Releases,
}

/// This shard's rate limiter, and the mapping from each bucket to the shard that owns it.
pub(crate) struct Buckets<'a> {
    pub(crate) limiter: &'a mut Limiter,
    pub(crate) partition: Partition,
    pub(crate) me: ShardId,
}

impl<'a> Buckets<'a> {
    /// Buckets are spread over all shards of `partition`, also over those that own no keys.
    #[inline]
    pub(crate) fn new(limiter: &'a mut Limiter, partition: Partition, me: ShardId) -> Self {
        Self { limiter, partition: partition.spread(), me }
    }
}

impl HttpProxy {
    /// Queues another shard's reply to a limit check, until this event loop iteration's events have
    /// been handled.
    #[inline]
    pub fn limit_checked(&mut self, reply: &CheckReply) {
        let decision = reply.decision.ok_or(ProxyError::NoBucket);
        let status =
            decision.and_then(|it| LimitStatus::new(it.verdict, it.remaining, it.more_after));

        let id = ExchangeId::from_number(reply.id.0);
        self.resumable.push(id, Wakeup::LimitChecked(status.map(LimitReply::Shard)));
    }
}

impl PendingLimitChecks {
    /// Queues a check of the bucket `name` for the shard `home`.
    #[inline]
    pub(crate) fn push(&mut self, home: ShardId, name: &[u8], check: RemoteCheck) {
        let mut buffer = self.spare.pop().unwrap_or_default();
        buffer.clear();
        buffer.extend_from_slice(name);

        self.unsent.push_back(UnsentCheck { home, name: buffer, check });
    }

    #[inline]
    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Offers each queued check to `try_send`, and keeps those for which it returns `false`.
    #[inline]
    pub(crate) fn send(&mut self, mut try_send: impl FnMut(ShardId, &[u8], RemoteCheck) -> bool) {
        for _ in 0..self.unsent.len() {
            let Some(unsent) = self.unsent.pop_front() else { return };
            if try_send(unsent.home, &unsent.name, unsent.check) {
                self.spare.push(unsent.name);
            } else {
                self.unsent.push_back(unsent);
            }
        }
    }
}
