//! The 8-bit LFU counter of each entry.
//!
//! As in Valkey (<https://valkey.io/topics/lru-cache/>), the counter grows logarithmically with
//! uses and decays by one per idle period. It is updated only under an LFU policy, so that reads
//! otherwise need not write to the entry. The adaptive policies keep their own state in its bits.

#![forbid(unsafe_code)]

use std::cell::{Cell, RefCell};

use base::rng::Rng;
use base::time::{Nanos, Now};

use super::adaptive::{HitCounts, UseState};
use super::evicted_keys::EvictedKeys;
use crate::store::KeyHash;
use crate::store::entry::{Header, LastUse};

/// Initial LFU counter of a new key. It is above 0 so that the key is not evicted before it can be
/// used again.
pub(in crate::store) const NEW_KEY: u8 = 5;

const MINUTE: u64 = 60;

/// Settings of the LFU counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UseCounting {
    /// How slowly the LFU counter grows (`lfu-log-factor`).
    pub log_factor: u32,
    /// Idle minutes after which an LFU counter decays by one (`lfu-decay-time`); 0 disables decay.
    pub decay_minutes: u32,
}

/// Updates the LFU counters of all databases of a store.
#[derive(Debug)]
pub(in crate::store) struct UseCounter {
    mode: Cell<Mode>,
    how: Cell<UseCounting>,
    random: Cell<Rng>,
    pub(super) hits: HitCounts,
    pub(super) evicted: RefCell<EvictedKeys>,
}

/// What a use of a key does to its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Off,
    Lfu,
    Adaptive,
}

impl Default for UseCounter {
    fn default() -> Self {
        let how = UseCounting { log_factor: 10, decay_minutes: 1 };
        Self {
            mode: Cell::new(Mode::Off),
            how: Cell::new(how),
            random: Cell::new(Rng::new(1)),
            hits: HitCounts::default(),
            evicted: RefCell::default(),
        }
    }
}

impl UseCounter {
    /// Enables the LFU counters with these settings, or disables them.
    pub(in crate::store) fn set(&self, how: Option<UseCounting>) {
        self.switch(Mode::Lfu, how.is_some());
        self.how.set(how.unwrap_or(self.how.get()));
    }

    pub(super) fn set_adaptive(&self, is_on: bool) {
        self.switch(Mode::Adaptive, is_on);
    }

    fn switch(&self, mode: Mode, is_on: bool) {
        if is_on {
            self.mode.set(mode);
        } else if self.mode.get() == mode {
            self.mode.set(Mode::Off);
        }
    }

    /// The counter of a key that is being created.
    #[inline]
    pub(in crate::store) fn of_new_key(&self, key: KeyHash) -> u8 {
        if self.mode.get() != Mode::Adaptive {
            return NEW_KEY;
        }

        let evicted_with = self.evicted.borrow_mut().remove(key);
        UseState::fresh(evicted_with.map_or(0, |frequency| frequency + 1)).counter()
    }

    /// The counter of a key that is imported with this LFU counter.
    pub(super) fn of_lfu(&self, counter: u8) -> u8 {
        match self.mode.get() {
            Mode::Adaptive => UseState::fresh(counter.saturating_sub(NEW_KEY)).counter(),
            Mode::Off | Mode::Lfu => counter,
        }
    }

    /// Whether every use of a key must update its counter.
    #[inline]
    pub(in crate::store) fn is_on(&self) -> bool {
        self.mode.get() != Mode::Off
    }

    /// A key's LFU counter at `now`, after decay.
    pub(in crate::store) fn left(&self, header: Header, now: Now) -> u8 {
        let decay = u64::from(self.how.get().decay_minutes);
        if decay == 0 {
            return header.uses();
        }
        let seconds = now.mono.0 / Nanos::SECOND.0;
        let last = seconds.saturating_sub(header.last_use().idle(now));
        let periods = (seconds / MINUTE - last / MINUTE) / decay;
        header.uses().saturating_sub(u8::try_from(periods).unwrap_or(u8::MAX))
    }

    /// Returns the header with its last use and LFU counter updated for one use.
    pub(in crate::store) fn after_use(&self, header: Header, now: Now) -> Header {
        let used = header.used_at(LastUse::at(now));
        match self.mode.get() {
            Mode::Off => return used,
            Mode::Adaptive => {
                let state = self.hits.record(UseState::of_counter(header.uses()));
                return used.with_uses(state.counter());
            }
            Mode::Lfu => {}
        }

        let mut uses = self.left(header, now);
        if uses < u8::MAX {
            let mut random = self.random.get();
            let above = u64::from(uses.saturating_sub(NEW_KEY));
            let one_in = above * u64::from(self.how.get().log_factor) + 1;
            uses += u8::from(random.below(one_in as usize) == 0);
            self.random.set(random);
        }
        used.with_uses(uses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Now { mono: Nanos(seconds * Nanos::SECOND.0), ..Now::default() }
    }

    /// Counters match the table in Valkey's documentation of `lfu-log-factor` within 20 %.
    #[test]
    fn counts_grow_as_documented() {
        for (log_factor, uses, expect) in
            [(0, 100, 104), (0, 1_000, 255), (1, 1_000, 49), (10, 1_000, 18), (10, 100_000, 142)]
        {
            let counter = UseCounter::default();
            counter.set(Some(UseCounting { log_factor, decay_minutes: 1 }));
            let mut header = Header::default();
            (0..uses).for_each(|_| header = counter.after_use(header, at(7)));
            let count = f64::from(header.uses());
            let fits = (count - f64::from(expect)).abs() <= f64::from(expect) / 5.0 + 1.0;
            assert!(fits, "{log_factor}, {uses}: {count}");
        }
    }

    #[test]
    fn counter_decays_only_while_lfu_is_enabled() {
        let counter = UseCounter::default();
        counter.set(Some(UseCounting { log_factor: 0, decay_minutes: 2 }));
        let mut header = Header::default();
        (0..10).for_each(|_| header = counter.after_use(header, at(59)));
        assert_eq!((header.uses(), counter.left(header, at(60))), (15, 15));
        assert_eq!(counter.left(header, at(240)), 13);
        assert_eq!(counter.left(header, at(86_400)), 0);
        counter.set(None);
        assert_eq!(counter.after_use(header, at(86_400)).uses(), 15);
    }
}
