//! Keeps a sidecar's quotas with `scope: cluster` intact while no node responds.
//!
//! The sidecar copies the level of each bucket from the node's decisions, and continues from there by
//! itself. It reports the tokens that it grants meanwhile, so that the node does not grant them again.

use base::time::Now;

use super::Coordinator;
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, Operation, Outcome};
use crate::{Scope, Verdict};

impl<T: Copy> Coordinator<T> {
    fn is_delegated_quota(&self, name: &[u8]) -> bool {
        self.view.has_delegate
            && self
                .policies
                .managed(name)
                .is_some_and(|it| it.scope != Scope::Node && it.is_durable())
    }

    /// Gives the local copy of a bucket the level that a node has reported in `outcome`.
    pub(super) fn copy_delegated_level(&mut self, name: &[u8], outcome: &Outcome, now: Now) {
        if !self.is_delegated_quota(name) || outcome.verdict == Verdict::TableFull {
            return;
        }

        let read = Operation::Take { cost: 0, lease: 0 };
        let Some(local) = self.execute(name, read, None, now) else { return };
        let mut remaining = local.remaining;
        if remaining < outcome.remaining {
            self.execute(name, Operation::Reset, None, now);
            remaining = local.quota.burst;
        }

        if remaining > outcome.remaining {
            self.execute(name, Operation::Charge(remaining - outcome.remaining), None, now);
        }
    }

    /// Reports tokens that this process has granted in place of a node.
    pub(super) fn report_to_delegate(&mut self, name: &[u8], tokens: u32) {
        if tokens > 0 && self.is_delegated_quota(name) {
            self.send(Peer::Delegate, Message::Request(0, name, Operation::Charge(tokens)));
        }
    }
}
