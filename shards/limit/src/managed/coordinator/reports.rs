//! Exchanges the usage of eventually consistent limits.
//!
//! A bucket with a ledger is reported with this node's tally, so that the receiver counts each
//! token once, whether a report or a copy brings it first. Other buckets get plain charges.

use base::link::MemberId;
use base::time::{Nanos, Now};

use super::Coordinator;
use crate::managed::ledger::{Ledger, Tally};
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, Operation};
use crate::managed::store::Recipients;
use crate::{Scope, Verdict};

impl<T: Copy> Coordinator<T> {
    /// Whether the bucket belongs to a limit with this scope, and has a ledger once it is used.
    pub(super) fn is_summed(&self, name: &[u8], scope: Scope) -> bool {
        self.policies.managed(name).is_some_and(|rule| rule.scope == scope && self.store.sums(rule))
    }

    /// Reports the next queued bucket. Returns its size if it had to be copied instead.
    pub(super) fn report_next(&mut self, now: Nanos) -> usize {
        let Some((place, tokens)) = self.store.next_report() else { return 0 };
        let Some(name) = self.store.name(place) else { return 0 };
        let is_summed = self.policies.managed(name).is_some_and(|rule| self.store.sums(rule));
        let message = if is_summed {
            match self.store.ledger(name, now).and_then(Ledger::own) {
                Some(tally) if tally.taken >= tokens.into() => Message::Report(name, tally, tokens),
                _ => return self.copy(place, Recipients::ALL, now),
            }
        } else {
            Message::Request(0, name, Operation::Charge(tokens))
        };
        // Members whose level is not known yet get a copy after their first ping.
        for member in self.view.reachable().filter(|it| !is_summed || it.is_up_to_date) {
            self.output.outbox.send(self.shard, Peer::Member(member.id), message);
        }
        0
    }

    pub(super) fn receive_report(
        &mut self,
        from: MemberId,
        name: &[u8],
        (tally, tokens): (Tally, u32),
        now: Now,
    ) {
        let unseen = if self.is_summed(name, Scope::Eventual) {
            let empty = Ledger::default();
            self.store.ledger(name, now.mono).unwrap_or(&empty).new_tokens(tally, tokens)
        } else if self.is_summed(name, Scope::Strict) {
            None // the limit has just been edited, and a charge would count as this node's
        } else {
            self.execute(name, Operation::Charge(tokens), Some(from), now);
            return;
        };
        let Some(unseen) = unseen else {
            return self.send(Peer::Member(from), Message::Fetch(name));
        };
        let outcome = self.execute(name, Operation::Charge(unseen), Some(from), now);
        if outcome.is_some_and(|outcome| outcome.verdict == Verdict::Admit) {
            self.store.record(name, tally, now.mono);
        }
    }
}
