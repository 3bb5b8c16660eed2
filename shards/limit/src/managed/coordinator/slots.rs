//! Releases the slots of cluster-wide concurrency limits after their bucket has moved to another
//! cluster member.
//!
//! Only the member that granted a slot holds it. Other members ignore the slot's ID (ticket), so a
//! release can go to all of them, any number of times.

use std::collections::BTreeMap;

use base::link::MemberId;
use base::time::{Nanos, Now};

use super::Coordinator;
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, Operation, Outcome};
use crate::{Algorithm, LimitRule, Scope, Verdict};

/// Maximum number of rerouted concurrency slot requests for which a late response from the original
/// member is still handled. The oldest ones are forgotten.
const MAX_ABANDONED: usize = 4_096;
/// Maximum number of unacknowledged concurrency slot releases of a shard. Beyond it, the oldest are
/// dropped, and their slots expire by timeout.
const MAX_PENDING: usize = 65_536;
const REPEAT_INTERVAL: Nanos = Nanos(500 * Nanos::MILLISECOND.0);

#[derive(Debug)]
struct PendingRelease {
    name: Box<[u8]>,
    operation: Operation,
    /// When the concurrency slot expires without a release.
    expires: Nanos,
}

/// Concurrency slot releases that are retried until their member acknowledges them.
#[derive(Debug, Default)]
pub(super) struct PendingReleases {
    by_id: BTreeMap<(u64, MemberId), PendingRelease>,
    next_repeat: Nanos,
    /// Requests for a concurrency slot or a summed quota that were resent elsewhere because their
    /// member stopped responding: bucket name and cost by request ID. Kept so that a late grant can
    /// be released.
    abandoned: BTreeMap<u64, (Box<[u8]>, u32)>,
}

impl PendingReleases {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether any member that matches `is_selected` has yet to acknowledge the release of a
    /// concurrency slot.
    pub(super) fn awaits(&self, is_selected: impl Fn(MemberId) -> bool) -> bool {
        self.by_id.keys().any(|(_, member)| is_selected(*member))
    }
}

impl<T: Copy> Coordinator<T> {
    pub(super) fn strict_concurrency(&self, name: &[u8]) -> Option<&LimitRule> {
        let rule = self.policies.managed(name);
        rule.filter(|it| it.scope == Scope::Strict && it.algorithm == Algorithm::Concurrency)
    }

    /// Releases a concurrency slot on all members, if bucket ownership has changed within the
    /// slot's lifetime.
    pub(super) fn release_at_former_homes(&mut self, name: &[u8], operation: Operation, now: Now) {
        let Some(period) = self.strict_concurrency(name).map(|rule| rule.period) else { return };
        if !self.view.have_homes_moved(now.mono.since(period)) {
            return;
        }
        self.execute_on_node(name, operation, now);
        let (id, pending) = (self.forwarded.reserve_id(), &mut self.releases.by_id);
        for member in self.view.others.iter().map(|member| member.id) {
            if pending.len() == MAX_PENDING {
                pending.pop_first();
            }
            let expires = now.mono.after(period);
            pending.insert((id, member), PendingRelease { name: name.into(), operation, expires });
            let request = Message::Request(id, name, operation);
            self.output.outbox.send(self.shard, Peer::Member(member), request);
        }
    }

    pub(super) fn repeat_releases(&mut self, now: Nanos) {
        if now < self.releases.next_repeat {
            return;
        }
        self.releases.next_repeat = now.after(REPEAT_INTERVAL);
        self.releases.by_id.retain(|_, release| now < release.expires);
        for (&(id, member), PendingRelease { name, operation, .. }) in &self.releases.by_id {
            if self.view.is_reachable(member) {
                let request = Message::Request(id, name, *operation);
                self.output.outbox.send(self.shard, Peer::Member(member), request);
            }
        }
    }

    /// Remembers a rerouted request for a concurrency slot or a summed quota, because the
    /// unresponsive member that got it first may still grant it.
    pub(super) fn abandon(&mut self, id: u64, name: &[u8], operation: Operation) {
        if let Operation::Take { cost, .. }
        | Operation::Charge(cost)
        | Operation::Backdated { cost, .. } = operation
            && (self.strict_concurrency(name).is_some() || self.is_summed(name, Scope::Strict))
        {
            if self.releases.abandoned.len() == MAX_ABANDONED {
                self.releases.abandoned.pop_first();
            }
            self.releases.abandoned.insert(id, (name.into(), cost));
        }
    }

    /// Handles a response for which no operation waits: the acknowledgement of a release, or tokens
    /// that an unresponsive member granted after the request had been rerouted.
    pub(super) fn settle_release(&mut self, home: MemberId, id: u64, outcome: Option<Outcome>) {
        self.releases.by_id.remove(&(id, home));
        if let Some((name, cost)) = self.releases.abandoned.remove(&id)
            && let Some(Outcome { verdict: Verdict::Admit, ticket, leased, .. }) = outcome
        {
            let cost = cost.saturating_add(leased);
            let release = Message::Request(0, &name, Operation::Release { cost, ticket });
            self.send(Peer::Member(home), release);
        }
    }
}
