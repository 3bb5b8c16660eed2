//! Keeps a sidecar's quotas with `scope: cluster` intact while no node responds.
//!
//! The sidecar copies the level of each bucket from the node's decisions, and continues from there by
//! itself. It reports the tokens that it grants meanwhile and that have not expired, so that the node does
//! not grant them again.

use base::time::{Nanos, Now};

use super::Coordinator;
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, Operation, Outcome};
use crate::managed::state::AgedTokens;
use crate::policy::limit_name;
use crate::{Algorithm, Scope, Verdict};

impl<T: Copy> Coordinator<T> {
    fn is_delegated_quota(&self, name: &[u8]) -> bool {
        self.view.has_delegate
            && self
                .policies
                .managed(name)
                .is_some_and(|it| it.scope != Scope::Node && it.is_durable())
    }

    /// Gives the local copy of a bucket the level that a node has reported in the `outcome` of
    /// `operation`. Windows and log entries keep their ends.
    pub(super) fn copy_delegated_level(
        &mut self,
        name: &[u8],
        operation: Operation,
        outcome: &Outcome,
        now: Now,
    ) {
        if !self.is_delegated_quota(name) || outcome.verdict == Verdict::TableFull {
            return;
        }
        let Some(rule) = self.policies.managed(name) else { return };

        // The level alone would not show that a new entry has replaced an expired one.
        let is_logged = rule.algorithm == Algorithm::SlidingLog
            && outcome.verdict == Verdict::Admit
            && outcome.is_enforced;
        let own = match operation {
            Operation::Take { cost: cost @ 1.., .. } if is_logged => Operation::Charge(cost),
            _ => Operation::READ,
        };
        let local = self.store.apply(rule, name, own, now);

        if local.remaining < outcome.remaining {
            self.store.lower(rule, name, local.quota.burst.saturating_sub(outcome.remaining), now);
        } else if local.remaining > outcome.remaining {
            self.execute(name, Operation::Charge(local.remaining - outcome.remaining), None, now);
        }
    }

    /// The operations that report `tokens`, which this process has granted in place of a node, without
    /// those that have expired. `None` if the limit is unknown here.
    pub fn unexpired_usage(
        &mut self,
        name: &[u8],
        tokens: u32,
        now: Now,
    ) -> Option<Vec<Operation>> {
        self.policies.rule(limit_name(name))?;
        let Some(rule) = self.policies.managed(name).filter(|_| self.is_delegated_quota(name))
        else {
            return Some(Vec::new());
        };

        let charge = |AgedTokens { tokens, age }| match age {
            Nanos(0) => Operation::Charge(tokens as u32),
            age => Operation::Backdated { cost: tokens as u32, age },
        };
        Some(self.store.newest(rule, name, tokens, now).into_iter().map(charge).collect())
    }

    /// Completes the release of a concurrency slot, which is held either here or at a node, depending on
    /// who decided when it was taken. A release that no node has confirmed is kept for a later report.
    pub(super) fn settle_delegated_slot(
        &mut self,
        name: &[u8],
        operation: Operation,
        is_confirmed: bool,
        now: Now,
    ) {
        if !matches!(operation, Operation::Release { .. })
            || self.strict_concurrency(name).is_none()
        {
            return;
        }

        let before = self.execute(name, Operation::READ, None, now).map(|it| it.remaining);
        let after = self.execute(name, operation, None, now).map(|it| it.remaining);
        let was_held_here = after > before;

        if !was_held_here && !is_confirmed {
            self.send(Peer::Delegate, Message::Request(0, name, operation));
        }
    }

    /// Reports tokens that this process has granted in place of a node.
    pub(super) fn report_to_delegate(&mut self, name: &[u8], tokens: u32) {
        if tokens > 0 && self.is_delegated_quota(name) {
            self.send(Peer::Delegate, Message::Request(0, name, Operation::Charge(tokens)));
        }
    }
}
