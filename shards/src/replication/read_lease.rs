//! Read leases, under which replicas serve reads.
//!
//! While a replica holds a lease, the primary acknowledges no write that the replica lacks, and
//! neither another primary nor another replica set serves the leased slots. A lease is a part of
//! the primary's own, so a takeover outlasts it. In all other cases the primary revokes it, or
//! waits until it has expired.

use super::context::Context;
use super::log::Offset;
use super::message::{Health, LeaseGrant, LeaseRequest};
use super::primary::Gate;
use crate::replica_map::Incarnation;
use crate::stripes::StripeSet;
use crate::time::Nanos;

/// The share of the primary's remaining lease that a replica gets. The rest covers clock drift.
const GRANTED_PERCENT: u64 = 80;

/// A replica's permission to serve reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadLease {
    /// End of the lease, on the replica's clock.
    pub until: Nanos,
    /// The slots whose keys may be read.
    pub stripes: StripeSet,
    /// The last batch that a reply may reflect. `None` means no limit.
    pub committed: Option<Offset>,
}

/// The primary's record of the read lease of one follower.
#[derive(Debug, Default)]
pub(super) struct GrantedLease {
    /// The latest grant.
    grant: Option<LeaseGrant>,
    /// Whether the latest grant was sent over the current link.
    is_sent: bool,
    /// The time by which all grants have expired, on the primary's clock.
    pub(super) until: Nanos,
    /// Slots of earlier grants whose revocation the follower has not confirmed.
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

    /// Grants, renews or narrows the lease so that it covers `stripes`. Returns the message for the
    /// follower, if one is due.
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
    /// The grant in use.
    active: Option<LeaseGrant>,
    /// A newer grant, which waits until the log has the batches that it requires.
    pending: Option<LeaseGrant>,
    /// The generation of the latest grant.
    pub(super) generation: u64,
}

impl HeldLease {
    pub(super) fn receive(&mut self, grant: LeaseGrant) {
        if std::mem::replace(&mut self.generation, grant.generation) != grant.generation {
            self.active = None;
        }
        self.pending = Some(grant);
    }

    /// Starts using the latest grant once the log has caught up. Call this only after the host has
    /// taken the log's batches.
    pub(super) fn activate(&mut self, cx: &Context) {
        let ready = self.pending.take_if(|grant| grant.required <= cx.log.end());
        self.active = ready.or(self.active);
    }

    /// The lease, if it is valid. A node with a wrong clock would misjudge expiry times.
    pub(super) fn get(&self, cx: &Context) -> Option<ReadLease> {
        let grant = self.active.filter(|grant| grant.incarnation == cx.incarnation)?;
        let until = grant.requested_at.after(grant.duration);
        let lease = ReadLease { until, stripes: grant.stripes, committed: grant.committed };
        (cx.now < until && cx.health() == Health::Good).then_some(lease)
    }
}
