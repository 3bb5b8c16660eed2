//! Read leases: the primary's time-limited permission for a replica to serve reads.
//!
//! While a replica holds one, the primary acknowledges no write that the replica lacks, and neither
//! another primary nor another replica set serves the leased hash slots. A read lease ends before
//! the primary's own leader lease, so it has expired by the time of a failover. In all other cases
//! the primary revokes it, or waits until it has expired.

use base::replica_map::Incarnation;
use base::stripes::StripeSet;
use base::time::Nanos;

use super::context::Context;
use super::log::Offset;
use super::message::{Health, LeaseGrant, LeaseRequest};
use super::primary::Gate;

/// Duration of a replica's read lease, as a percentage of the time left on the primary's own leader
/// lease. The rest is a margin for clock drift.
const GRANTED_PERCENT: u64 = 80;

/// A replica's permission to serve reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadLease {
    /// End of the lease, on the replica's clock.
    pub until: Nanos,
    /// The slots whose keys may be read.
    pub stripes: StripeSet,
    /// The replication offset up to which changes are committed. A reply must not reflect any later
    /// change. `None` means no limit.
    pub committed: Option<Offset>,
}

/// The primary's record of the read lease of one follower.
#[derive(Debug, Default)]
pub(super) struct GrantedLease {
    /// The latest read lease that the primary has granted to this follower.
    grant: Option<LeaseGrant>,
    /// Whether the latest read lease grant has been sent over the current connection to the
    /// follower.
    is_sent: bool,
    /// The time by which all read leases granted to this follower have expired, on the primary's
    /// clock.
    pub(super) until: Nanos,
    /// Hash slots that have been revoked from the follower's read lease, but whose revocation it
    /// has not confirmed yet.
    revoked: StripeSet,
}

impl GrantedLease {
    /// The slots from which the follower may still be serving reads.
    pub(super) fn stripes(&self, now: Nanos) -> StripeSet {
        let grant = self.grant.filter(|_| now < self.until);
        grant.map_or(StripeSet::EMPTY, |grant| grant.stripes | self.revoked)
    }

    pub(super) fn link_reset(&mut self) {
        self.is_sent = false;
    }

    /// Grants, renews or narrows a follower's read lease so that it covers exactly the hash slots
    /// in `stripes`. Returns the message for the follower, if one is due.
    pub(super) fn update(
        &mut self,
        cx: &Context,
        (incarnation, request): (Incarnation, LeaseRequest),
        stripes: StripeSet,
        gate: Gate,
    ) -> Option<LeaseGrant> {
        let (last, mut generation) = (self.grant, self.grant.map_or(0, |it| it.generation));
        if request.generation == generation {
            self.revoked = StripeSet::EMPTY;
        }
        let revoked = last.map_or(StripeSet::EMPTY, |last| last.stripes - stripes);
        generation += u64::from(!revoked.is_empty());
        self.revoked = self.revoked | revoked;

        let is_current = |last: &LeaseGrant| {
            (last.incarnation, last.requested_at, last.stripes)
                == (incarnation, request.sent_at, stripes)
        };
        let grant = match last.filter(is_current) {
            None if last.is_none() && stripes.is_empty() => return None,
            Some(last) if request.wants_commits && last.committed.is_some() => {
                LeaseGrant { committed: last.committed.max(gate.confirmed), ..last }
            }
            Some(last) => last,
            None => {
                let until = if stripes.is_empty() { cx.now } else { gate.lease_until };
                self.until = self.until.max(until);
                LeaseGrant {
                    incarnation,
                    generation,
                    requested_at: request.sent_at,
                    duration: Nanos(until.since(cx.now).0 / 100 * GRANTED_PERCENT),
                    stripes,
                    required: gate.confirmed.unwrap_or(cx.log.end()),
                    committed: gate.confirmed,
                }
            }
        };
        let was_sent = std::mem::replace(&mut self.is_sent, true);
        (self.grant.replace(grant) != Some(grant) || !was_sent).then_some(grant)
    }
}

/// A follower's read lease.
#[derive(Debug, Default)]
pub(super) struct HeldLease {
    /// The read lease under which the follower currently serves reads.
    active: Option<LeaseGrant>,
    /// A newer read lease, which takes effect once the follower's replication log has reached the
    /// offset that it requires.
    pending: Option<LeaseGrant>,
    /// The revocation counter of the latest read lease received, which the follower echoes to the
    /// primary to confirm revocations.
    pub(super) generation: u64,
}

impl HeldLease {
    pub(super) fn receive(&mut self, grant: LeaseGrant) {
        if std::mem::replace(&mut self.generation, grant.generation) != grant.generation {
            self.active = None;
        }
        self.pending = Some(grant);
    }

    /// Switches to the pending read lease if the replication log has reached the offset that it
    /// requires. Call this only after the I/O layer has taken the log's new changes to apply them.
    pub(super) fn activate(&mut self, cx: &Context) {
        let ready = self.pending.take_if(|grant| grant.required <= cx.log.end());
        self.active = ready.or(self.active);
    }

    /// The follower's read lease, if it is still valid and the node is healthy. In particular, a
    /// node with a skewed clock serves no reads, since it would misjudge key expiry.
    pub(super) fn get(&self, cx: &Context) -> Option<ReadLease> {
        let grant = self.active.filter(|grant| grant.incarnation == cx.incarnation)?;
        let until = grant.requested_at.after(grant.duration);
        let lease = ReadLease { until, stripes: grant.stripes, committed: grant.committed };
        (cx.now < until && cx.health() == Health::Good).then_some(lease)
    }
}
