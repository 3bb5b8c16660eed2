//! Applies operations to the buckets that this shard keeps, and marks the changes that other nodes
//! must learn of.

use base::link::MemberId;
use base::time::Now;

use super::Coordinator;
use crate::managed::protocol::{Operation, Outcome};
use crate::managed::store::Recipients;
use crate::{Quota, Scope, Verdict};

impl<T: Copy> Coordinator<T> {
    /// Decides an operation that a shard of this node has submitted.
    pub(super) fn decide(&mut self, name: &[u8], operation: Operation, now: Now) -> Outcome {
        // Without a rule, the limit has just been deleted.
        let outcome = self.execute(name, operation, None, now);
        let outcome = outcome.unwrap_or(Outcome::unlimited(Quota::default()));
        let is_admitted = outcome.verdict == Verdict::Admit;
        if let Operation::Charge(tokens) = operation
            && let Some(rule) = self.policies.managed(name).filter(|it| it.scope == Scope::Eventual)
        {
            if !self.store.sums(rule) {
                self.broadcast(name, operation);
            } else if tokens > 0 && is_admitted {
                self.store.count_charge(name, tokens, now);
                self.store.queue_report(name, tokens);
            }
        }
        if matches!(operation, Operation::Backdated { .. })
            && let Some(rule) = self.policies.managed(name).filter(|it| it.scope == Scope::Eventual)
        {
            // A report would lose the age, and without ledgers a copy would not be summed.
            if self.store.sums(rule) {
                self.store.queue_copy(name, Recipients::ALL);
            } else {
                self.broadcast(name, operation);
            }
        }
        if self.view.is_guest()
            && let Operation::Take { cost, .. }
            | Operation::Charge(cost)
            | Operation::Backdated { cost, .. } = operation
            && is_admitted
            && self.policies.managed(name).is_some_and(|rule| rule.is_durable())
        {
            self.output.admitted.push(name, cost.saturating_add(outcome.leased));
        }
        if let Operation::Take { cost, .. } | Operation::Charge(cost) = operation
            && is_admitted
        {
            self.report_to_delegate(name, cost.saturating_add(outcome.leased));
        }
        outcome
    }

    /// Applies an operation of this node, or of the member `from`. Returns `None` if the limit is
    /// unknown.
    pub(super) fn execute(
        &mut self,
        name: &[u8],
        mut operation: Operation,
        from: Option<MemberId>,
        now: Now,
    ) -> Option<Outcome> {
        let rule = self.policies.managed(name)?;
        if let Operation::Take { lease: lease @ 1.., .. } = &mut operation {
            let burst = rule.quota_of(name).map_or(0, |quota| quota.burst);
            *lease = (*lease).min((burst / (2 * self.view.count() as u32)).max(rule.cost));
        }
        self.passes.count_change();
        let outcome = self.store.apply(rule, name, operation, now);
        let taken = match operation {
            Operation::Take { cost, .. } if outcome.verdict == Verdict::Admit => {
                cost.saturating_add(outcome.leased)
            }
            // An eventual charge is reported by the node that has submitted it.
            Operation::Charge(cost) | Operation::Backdated { cost, .. }
                if rule.scope == Scope::Strict =>
            {
                cost
            }
            _ => 0,
        };
        // Reports carry only differences. If this node counts more than the reporting one, that
        // would take every new token, so it gets this node's level.
        let is_outrun = matches!(operation, Operation::Charge(cost) if outcome.remaining < cost);
        let is_refund = matches!(operation, Operation::Release { .. } | Operation::Reset);
        if let Some(partners) = self.shared.of(rule).filter(|_| taken > 0 || is_refund) {
            self.store.count_shared((rule, &partners.counted), name, taken, now);
        }
        match rule.scope {
            _ if self.view.count() == 1 => {}
            Scope::Eventual if is_outrun => {
                self.store.queue_copy(name, from.map_or(Recipients::ALL, Recipients::only));
            }
            Scope::Strict if is_refund && self.store.sums(rule) => {
                self.store.queue_copy(name, Recipients::ALL);
            }
            _ if taken == 0 => {}
            Scope::Eventual => self.store.queue_report(name, taken),
            Scope::Strict if self.is_copied(rule) => self.store.queue_copy(name, Recipients::ALL),
            _ => {}
        }
        Some(outcome)
    }
}
