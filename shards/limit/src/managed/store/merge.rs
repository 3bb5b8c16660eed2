//! Merges another node's copy of a bucket into this node's.

use base::time::{Nanos, Now};

use super::{Entry, Store, decode};
use crate::LimitRule;
use crate::managed::ledger::View;
use crate::managed::state::{Alignment, Terms};

impl Store {
    /// Merges a copy that was made `age` ago. With ledgers, the usage that only one side knows is
    /// summed. Otherwise the state with more tokens in use wins. Returns whether the bucket has
    /// changed.
    pub(in crate::managed) fn merge(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        state: &[u8],
        age: Nanos,
        now: Now,
    ) -> bool {
        decode(state, age, now.mono)
            .is_some_and(|copy| self.merge_entry(rule, name, copy, Nanos(0), now))
    }

    /// Like [`Self::merge`]. The copy of a token bucket may have been aged by up to `doubt` too much.
    pub(super) fn merge_entry(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        mut copy: Entry,
        doubt: Nanos,
        now: Now,
    ) -> bool {
        let fits = self.find(name).is_some() || self.has_room(name);
        let Some(quota) = rule.quota_of(name).filter(|_| fits) else { return false };
        let stored = self.entry(name);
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
            Alignment::Outdated => return false,
            _ if stored.is_none() => Some(copy),
            Alignment::Same if has_ledger => sum(own, copy, doubt, terms),
            _ => copy.state.exceeds(&own.state, terms).then_some(copy),
        };
        let has_changed = merged.is_some();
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
        has_changed
    }
}

/// The bucket with the usage of both entries; `None` if `copy` adds nothing.
fn sum(mut own: Entry, copy: Entry, doubt: Nanos, terms: Terms<'_>) -> Option<Entry> {
    let (known, copied) = (own.ledger.take().unwrap_or_default(), copy.ledger.unwrap_or_default());
    let ours = View { used: own.state.used(terms), ledger: &known };
    let theirs = View { used: copy.state.used(terms), ledger: &copied };
    let mut ledger = known.clone();
    ledger.merge(&copied);
    let used = if doubt == Nanos(0) {
        ours.sum(theirs)
    } else {
        // Neither the doubt nor rounding may add up over many exchanges.
        let refill = u128::from(doubt.0) * u128::from(terms.quota.rate);
        let refill = refill.div_ceil(terms.rule.period.0.max(1).into()).min(u32::MAX.into()) as u64;
        ours.sum_within(View { used: theirs.used.saturating_add(refill), ..theirs }, refill + 1)
    };
    if doubt > Nanos(0) {
        own.state.adjust(used, &copy.state, terms);
        if theirs.used <= used.saturating_add(1) && copy.state.exceeds(&own.state, terms) {
            own.state = copy.state;
        }
    } else if used == theirs.used && (used != ours.used || copy.state.exceeds(&own.state, terms)) {
        (own.state, own.period) = (copy.state, copy.period);
    } else if used == ours.used && ledger == known {
        return None;
    } else {
        own.state.adjust(used, &copy.state, terms);
    }
    Some(Entry { expires: own.expires.max(copy.expires), ledger: Some(ledger), ..own })
}
