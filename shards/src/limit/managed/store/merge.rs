//! Merges another node's copy of a bucket into this node's.

use super::{Entry, Store, decode};
use crate::limit::LimitRule;
use crate::limit::managed::ledger::View;
use crate::limit::managed::state::{Alignment, Terms};
use crate::time::{Nanos, Now};

impl Store {
    /// Merges a copy that was made `age` ago. With ledgers, the usage that only one side knows is
    /// summed. Otherwise the state with more tokens in use wins.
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
        let stored = self.entry(name);
        if stored.is_none() && !self.has_room(name) {
            return;
        }
        let (terms, is_summed) = (self.terms(rule, quota, now), self.sums(rule));
        let (usage_beyond, expires) = (copy.state.usage_beyond(terms), copy.expires);
        let mut own = stored.map_or_else(|| Entry::new(rule.algorithm), Entry::clone);
        own.ledger.take_if(|_| own.expires <= now.mono);
        copy.ledger.take_if(|_| !is_summed);
        own.state.advance(terms);
        copy.state.advance(terms);
        copy.state.expect_growth(own.state.peer_usage());
        let has_ledger = is_summed && (own.ledger.is_some() || copy.ledger.is_some());
        let merged = match copy.state.align(&own.state, terms) {
            Alignment::Outdated => return,
            _ if stored.is_none() => Some(copy),
            Alignment::Same if has_ledger => sum(own, copy, terms),
            _ => copy.state.exceeds(&own.state, terms).then_some(copy),
        };
        if let Some(mut merged) = merged {
            merged.expires = merged.expires.max(now.mono.after(merged.state.time_until(0, terms)));
            self.insert(name, merged, rule.is_durable(), now.mono);
        }
        if let Some(usage) = usage_beyond
            && let Some(entry) = self.buckets.entry_mut(name)
        {
            entry.state.expect_growth(usage);
            entry.expires = entry.expires.max(expires);
        }
    }
}

/// The bucket with the usage of both entries; `None` if `copy` adds nothing.
fn sum(mut own: Entry, copy: Entry, terms: Terms<'_>) -> Option<Entry> {
    let (known, copied) = (own.ledger.take().unwrap_or_default(), copy.ledger.unwrap_or_default());
    let ours = View { used: own.state.used(terms), ledger: &known };
    let theirs = View { used: copy.state.used(terms), ledger: &copied };
    let (used, mut ledger) = (ours.sum(theirs), known.clone());
    ledger.merge(&copied);
    if used == theirs.used && (used != ours.used || copy.state.exceeds(&own.state, terms)) {
        (own.state, own.period) = (copy.state, copy.period);
    } else if used == ours.used && ledger == known {
        return None;
    } else {
        own.state.adjust(used, &copy.state, terms);
    }
    Some(Entry { expires: own.expires.max(copy.expires), ledger: Some(ledger), ..own })
}
