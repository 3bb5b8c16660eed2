//! Merges another node's copy of a bucket into this node's.

use super::{Store, decode, insert_name};
use crate::limit::LimitRule;
use crate::limit::managed::state::{Alignment, State};
use crate::time::{Nanos, Now};

impl Store {
    /// Replaces the local bucket with a copy that was made `age` ago, if the copy has more tokens
    /// in use.
    pub(in crate::limit::managed) fn merge(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        state: &[u8],
        age: Nanos,
        now: Now,
    ) {
        let (Some(quota), Some(mut copy)) = (rule.quota_of(name), decode(state, age, now.mono))
        else {
            return;
        };
        let stored = self.buckets.get(name);
        if stored.is_none() && self.memory.of(name) >= self.budget {
            return;
        }
        let terms = self.terms(rule, quota, now);
        let (usage_beyond, expires) = (copy.state.usage_beyond(terms), copy.expires);
        let mut own = stored.map_or_else(|| State::new(rule.algorithm), |it| it.state.clone());
        own.advance(terms);
        copy.state.advance(terms);
        copy.state.expect_growth(own.peer_usage());
        if copy.state.align(&own, terms) == Alignment::Outdated {
            return;
        }
        if stored.is_none() || copy.state.exceeds(&own, terms) {
            copy.expires = expires.max(now.mono.after(copy.state.time_until(0, terms)));
            self.insert(name, copy, now.mono);
            if rule.is_durable() {
                insert_name(&mut self.unsaved, name);
            }
        }
        if let Some((entry, usage)) = self.buckets.get_mut(name).zip(usage_beyond) {
            entry.state.expect_growth(usage);
            entry.expires = entry.expires.max(expires);
        }
    }
}
