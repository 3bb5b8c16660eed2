//! Reads and corrects a sidecar's copy of a bucket that a node decides.

use base::time::Now;

use super::{Store, execute};
use crate::LimitRule;
use crate::managed::protocol::Operation;
use crate::managed::state::{AgedTokens, State};

impl Store {
    /// Frees tokens of a bucket, so that `used` stay in use. A log loses its oldest entries.
    pub(in crate::managed) fn lower(&mut self, rule: &LimitRule, name: &[u8], used: u32, now: Now) {
        self.change(rule, name, Operation::READ, now, |state, terms, can_grow| {
            state.adjust(used.into(), &State::new(rule.algorithm), terms);
            execute(state, Operation::READ, terms, can_grow)
        });
    }

    /// Those of a bucket's newest `tokens` that are still in use, oldest first.
    pub(in crate::managed) fn newest(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        tokens: u32,
        now: Now,
    ) -> Vec<AgedTokens> {
        let mut newest = Vec::new();

        self.change(rule, name, Operation::READ, now, |state, terms, can_grow| {
            newest = state.newest(tokens, terms);
            execute(state, Operation::READ, terms, can_grow)
        });
        newest
    }
}
