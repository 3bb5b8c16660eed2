//! Exchanges the usage of eventually consistent limits.
//!
//! A bucket with a ledger is reported with this node's tally, so that the receiver counts each
//! token once, whether a report or a copy brings it first. Other buckets get plain charges.

use super::{Coordinator, Output};
use crate::limit::managed::ledger::{Ledger, Tally};
use crate::limit::managed::protocol::{Message, Operation};
use crate::limit::{Scope, Verdict};
use crate::link::MemberId;
use crate::time::{Nanos, Now};

impl<T> Coordinator<T> {
    /// Whether the bucket belongs to a limit with this scope, and has a ledger once it is used.
    pub(super) fn is_summed(&self, name: &[u8], scope: Scope) -> bool {
        self.policies.managed(name).is_some_and(|rule| rule.scope == scope && self.store.sums(rule))
    }

    /// Adds tokens to the next report.
    pub(super) fn queue_report(&mut self, name: &[u8], tokens: u32) {
        let unreported = self.unreported.entry(name.into()).or_default();
        *unreported = unreported.saturating_add(tokens);
    }

    pub(super) fn send_reports(&mut self, now: Nanos) {
        for (name, tokens) in std::mem::take(&mut self.unreported) {
            if !self.policies.managed(&name).is_some_and(|rule| self.store.sums(rule)) {
                self.broadcast(&name, Operation::Charge(tokens));
                continue;
            }
            let tally = self.store.ledger(&name, now).and_then(Ledger::own);
            if let Some(tally) = tally.filter(|tally| tally.taken >= tokens.into()) {
                // The other members get a copy after their first ping.
                let send = |to| Output::Send(to, Message::Report(name.clone(), tally, tokens));
                self.output.extend(self.peers.up_to_date().map(send));
            } else {
                self.copy(&name, now);
            }
        }
    }

    pub(super) fn receive_report(
        &mut self,
        from: MemberId,
        name: Box<[u8]>,
        (tally, tokens): (Tally, u32),
        now: Now,
    ) {
        let unseen = if self.is_summed(&name, Scope::Eventual) {
            let empty = Ledger::default();
            self.store.ledger(&name, now.mono).unwrap_or(&empty).new_tokens(tally, tokens)
        } else if self.is_summed(&name, Scope::Strict) {
            None // the limit has just been edited, and a charge would count as this node's
        } else {
            self.execute(&name, Operation::Charge(tokens), now);
            return;
        };
        let Some(unseen) = unseen else {
            return self.output.push(Output::Send(from, Message::Fetch(name)));
        };
        let outcome = self.execute(&name, Operation::Charge(unseen), now);
        if outcome.is_some_and(|outcome| outcome.verdict == Verdict::Admit) {
            self.store.record(&name, tally, now.mono);
        }
    }
}
