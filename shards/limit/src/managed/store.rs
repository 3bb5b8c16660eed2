//! The buckets of managed limits that one shard keeps.
//!
//! Each limit has its own memory budget on the node, so a flood of keys cannot lock out the clients of another
//! limit.

mod changes;
mod delegated;
mod memory;
mod merge;
mod shares;
mod table;
mod tallies;

pub(super) use self::changes::Recipients;
use self::changes::{Marks, Queues};
pub use self::changes::{SavedBucket, SavedBuckets};
use self::memory::MemoryUse;
use self::shares::Share;
pub(super) use self::table::Place;
use self::table::Table;
use super::grants::REMAINDER_DIVISOR;
use super::ledger::{Ledger, Origin};
use super::protocol::{FieldReader, Operation, Outcome, put};
use super::state::{State, Terms};
use crate::{Algorithm, LimitRule, Quota, Verdict};
use base::time::{Nanos, Now};

/// Bytes of memory that a bucket takes, including its index entry but excluding its name and any
/// sliding log entries.
const BUCKET_BYTES: usize = 160;
/// Memory budget of each rate limit: this many bytes times the node's maximum number of buckets.
const BUDGET_PER_BUCKET: usize = 256;
/// Number of buckets examined in one step of the scan that removes completely refilled buckets.
const SWEEP_STEP: u32 = 256;
const INSERTS_PER_SWEEP: u32 = SWEEP_STEP / 4;

#[derive(Clone, Debug)]
struct Entry {
    state: State,
    /// When the bucket is full again, and can be dropped.
    expires: Nanos,
    /// The limit's period at the last operation; unknown for a decoded state.
    period: Option<Nanos>,
    /// Whose usage `state` includes.
    ledger: Option<Box<Ledger>>,
}

impl Entry {
    fn new(algorithm: Algorithm) -> Self {
        Self { state: State::new(algorithm), expires: Nanos(0), period: None, ledger: None }
    }

    fn bytes(&self, name: &[u8]) -> usize {
        BUCKET_BYTES + name.len() + self.state.heap_bytes()
    }
}

#[derive(Debug)]
struct Stored {
    entry: Entry,
    marks: Marks,
    /// What other clusters have confirmed, if the bucket's limit is shared with them.
    share: Option<Box<Share>>,
}

impl Table<Stored> {
    fn entry_mut(&mut self, name: &[u8]) -> Option<&mut Entry> {
        self.get_mut(self.find(name)?).map(|(_, bucket)| &mut bucket.entry)
    }
}

#[derive(Debug)]
pub(super) struct Store {
    buckets: Table<Stored>,
    memory: MemoryUse,
    /// Tallies have a budget of their own, so that the number of keys that fit does not depend on
    /// the number of nodes. The sweep trims the ledgers of a limit that exceeds it.
    tally_memory: MemoryUse,
    queues: Queues,
    /// The place at which the next sweep starts.
    next_swept: Place,
    inserts: u32,
    /// The number of tokens that all buckets of shared limits have admitted.
    last_mark: u64,
    /// Whether a member of the cluster runs a release before [`super::protocol::FEATURE_LEVEL`].
    is_mixed: bool,
    /// The source of this process's tallies; `None` if it keeps none.
    pub(super) origin: Option<Origin>,
}

impl Store {
    /// Creates the store of a node with one shard.
    #[cfg(test)]
    pub(super) fn new(max_buckets: u32, seed: u64) -> Self {
        Self::for_node(max_buckets, 1, seed).next().unwrap()
    }

    /// Creates the store of each shard. They share the memory budgets.
    pub(super) fn for_node(max_buckets: u32, shards: u16, seed: u64) -> impl Iterator<Item = Self> {
        let budget = max_buckets as usize * BUDGET_PER_BUCKET;
        let (memory, tallies) = (MemoryUse::new(budget, shards), MemoryUse::new(budget, shards));
        (0..shards)
            .map(move |_| Self::within(memory.for_other_shard(), tallies.for_other_shard(), seed))
    }

    fn within(memory: MemoryUse, tally_memory: MemoryUse, seed: u64) -> Self {
        Self {
            buckets: Table::new(seed),
            memory,
            tally_memory,
            queues: Queues::default(),
            next_swept: 0,
            inserts: 0,
            last_mark: 0,
            is_mixed: false,
            origin: None,
        }
    }

    /// Records whether a member of the cluster runs an earlier release.
    pub(super) fn set_mixed(&mut self, is_mixed: bool) {
        self.is_mixed = is_mixed;
    }

    fn terms<'a>(&self, rule: &'a LimitRule, quota: Quota, now: Now) -> Terms<'a> {
        // An earlier release keeps no debt, and would take the tokens that are to pay for it.
        Terms { rule, quota, now, carries_debt: !self.is_mixed && rule.carries_debt() }
    }

    /// Whether a sweep has nothing to free.
    pub(super) fn is_empty(&self) -> bool {
        self.buckets.is_empty() && !self.buckets.is_shrinking()
    }

    pub(super) fn find(&self, name: &[u8]) -> Option<Place> {
        self.buckets.find(name)
    }

    /// The name of the bucket at `place`; `None` if the place is free.
    pub(super) fn name(&self, place: Place) -> Option<&[u8]> {
        self.buckets.get(place).map(|(name, _)| name)
    }

    /// The next place of a walk over all buckets, which starts at 0.
    pub(super) fn place_after(&self, place: Place) -> Option<Place> {
        Some(place + 1).filter(|next| *next < self.buckets.places())
    }

    fn entry(&self, name: &[u8]) -> Option<&Entry> {
        self.buckets.get(self.find(name)?).map(|(_, bucket)| &bucket.entry)
    }

    pub(super) fn has_room(&mut self, name: &[u8]) -> bool {
        self.memory.excess(name) < 0 && !self.buckets.is_full()
    }

    pub(super) fn apply(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        operation: Operation,
        now: Now,
    ) -> Outcome {
        self.change(rule, name, operation, now, |state, terms, can_grow| {
            execute(state, operation, terms, can_grow)
        })
    }

    /// Passes the bucket's present state to `edit`, and accounts for the change as for `operation`.
    #[inline]
    fn change(
        &mut self,
        rule: &LimitRule,
        name: &[u8],
        operation: Operation,
        now: Now,
        edit: impl FnOnce(&mut State, Terms<'_>, bool) -> Outcome,
    ) -> Outcome {
        let Some(quota) = rule.quota_of(name) else { return Outcome::unlimited(rule.quota) };
        let terms = self.terms(rule, quota, now);
        let place = self.find(name);
        let is_log = matches!(rule.algorithm, Algorithm::SlidingLog | Algorithm::Concurrency);
        let has_room = (place.is_none() || is_log) && self.has_room(name);
        let (mut fresh, is_summed) = (Entry::new(rule.algorithm), self.sums(rule));
        let stored = place.and_then(|it| self.buckets.get_mut(it)).map(|it| &mut it.1.entry);
        let bytes_before = stored.as_ref().map_or(0, |entry| entry.bytes(name));
        let entry = stored.unwrap_or(&mut fresh);
        let tally_bytes_before = entry.tally_bytes();
        let is_period_new = entry.period.replace(rule.period).is_some_and(|old| old != rule.period);
        if is_period_new
            && !matches!(rule.algorithm, Algorithm::TokenBucket | Algorithm::Concurrency)
        {
            entry.state = State::new(rule.algorithm); // its deadlines belong to the old period
        }
        entry.state.advance(terms);
        let used_before = entry.state.used(terms);
        let can_grow = has_room || (bytes_before > 0 && !is_log_full(&entry.state));
        let outcome = edit(&mut entry.state, terms, can_grow);
        let used = entry.state.used(terms);
        // A ledger misleads once the state includes usage that no tally counts.
        entry.ledger.take_if(|_| entry.expires <= now.mono || self.is_mixed || !rule.has_ledgers());
        if let Some(origin) = self.origin.as_mut().filter(|_| is_summed) {
            entry.count(origin, operation, (used_before, used), terms);
        }
        // A ledger outlasts a reset or a refund, so that an older copy cannot undo it.
        let kept_until = if entry.ledger.is_some() { entry.expires } else { Nanos(0) };
        entry.expires = now.mono.after(outcome.reset_after).max(kept_until);
        let is_unsaved = used != used_before && rule.is_durable();
        if let Some(place) = place {
            self.memory.adjust(name, bytes_before, entry.bytes(name));
            let tally_bytes = entry.tally_bytes();
            if is_unsaved {
                self.queue_save(place);
            }
            self.resize_tallies(name, tally_bytes_before, tally_bytes, now.mono);
        } else if outcome.reset_after > Nanos(0) {
            self.insert(name, fresh, is_unsaved, now.mono);
        }
        if outcome.verdict == Verdict::TableFull {
            self.count_insert(now.mono);
        }
        outcome
    }

    /// Adds a bucket, or replaces its entry.
    fn insert(&mut self, name: &[u8], entry: Entry, is_unsaved: bool, now: Nanos) {
        let (bytes, tally_bytes, found) = (entry.bytes(name), entry.tally_bytes(), self.find(name));
        let (place, replaced) = match found.and_then(|place| self.buckets.get_mut(place)) {
            Some((_, stored)) => (found, Some(std::mem::replace(&mut stored.entry, entry))),
            None => (
                self.buckets.insert(name, Stored { entry, marks: Marks::default(), share: None }),
                None,
            ),
        };
        let Some(place) = place else { return };
        let tally_bytes_before = replaced.as_ref().map_or(0, Entry::tally_bytes);
        self.tally_memory.adjust(name, tally_bytes_before, tally_bytes);
        self.memory.adjust(name, replaced.map_or(0, |old| old.bytes(name)), bytes);
        if is_unsaved {
            self.queue_save(place);
        }
        self.count_insert(now);
    }

    /// Counts a new bucket or tally, and sweeps often enough that old ones are removed faster than
    /// new ones are added.
    fn count_insert(&mut self, now: Nanos) {
        self.inserts += 1;
        if self.inserts >= INSERTS_PER_SWEEP {
            self.sweep(now);
        }
    }

    /// Visits the next [`SWEEP_STEP`] places, and removes the buckets that have refilled completely.
    pub(super) fn sweep(&mut self, now: Nanos) {
        let end = (self.next_swept + SWEEP_STEP).min(self.buckets.places());
        for place in self.next_swept..end {
            let Some((name, Stored { entry, marks, share })) = self.buckets.get_mut(place) else {
                continue;
            };
            let expires = share.as_ref().map_or(entry.expires, |it| it.expires.max(entry.expires));
            if expires <= now && *marks == Marks::default() {
                self.memory.adjust(name, entry.bytes(name), 0);
                self.tally_memory.adjust(name, entry.tally_bytes(), 0);
                self.buckets.remove(place);
            } else if let Some(ledger) = &mut entry.ledger
                && self.tally_memory.excess(name) > 0
            {
                let before = ledger.tally_bytes();
                ledger.trim();
                self.tally_memory.adjust(name, before, ledger.tally_bytes());
            }
        }
        self.buckets.shrink();
        self.next_swept = if end >= self.buckets.places() { 0 } else { end };
        self.inserts = 0;
    }

    /// Appends the state of a bucket to `out`, and returns its lifetime. A full bucket has neither.
    pub(super) fn encode(&self, place: Place, now: Nanos, out: &mut Vec<u8>) -> Nanos {
        let entry = self.buckets.get(place).map(|(_, bucket)| &bucket.entry);
        let Some(entry) = entry.filter(|entry| entry.expires > now) else { return Nanos(0) };
        let lifetime = entry.expires.since(now);
        put(out, &[lifetime.0]);
        entry.state.encode(now.0 as i64, entry.ledger.iter().flat_map(|it| it.encode()), out);
        lifetime
    }

    /// Adds a bucket that was saved `age` ago. The policies need not be known yet.
    pub(super) fn restore(&mut self, name: &[u8], state: &[u8], age: Nanos, now: Nanos) {
        if let Some(entry) = decode(state, age, now) {
            self.insert(name, entry, false, now);
        }
    }
}

fn decode(state: &[u8], age: Nanos, now: Nanos) -> Option<Entry> {
    let mut reader = FieldReader(state);
    let lifetime = reader.number()?.checked_sub(age.0)?;
    let (state, ledger) =
        State::decode(&mut reader, (now.0 as i64).saturating_sub_unsigned(age.0))?;
    let ledger = Ledger::decode(&ledger).map(Box::new);
    Some(Entry { state, expires: now.after(Nanos(lifetime)), period: None, ledger })
}

/// Whether the state is a sliding log that would have to allocate for one more entry.
fn is_log_full(state: &State) -> bool {
    matches!(state, State::Log { entries, .. } if entries.len() == entries.capacity())
}

fn execute(state: &mut State, operation: Operation, terms: Terms<'_>, can_grow: bool) -> Outcome {
    let burst = terms.quota.burst;
    let available = |state: &State| u64::from(burst).saturating_sub(state.used(terms)) as u32;
    let needed = |cost: u32| if terms.rule.has_overdraft { cost.min(1) } else { cost };
    let mut outcome = Outcome { is_enforced: true, ..Outcome::unlimited(terms.quota) };
    match operation {
        Operation::Take { cost: 0, lease: 0 } => {}
        Operation::Take { cost, .. } if needed(cost) > burst => {
            outcome.verdict = Verdict::ExceedsBurst;
        }
        Operation::Take { cost, .. } if needed(cost) > available(state) => {
            let retry_after = state.time_until((burst - needed(cost)).into(), terms);
            outcome.verdict = Verdict::Refuse { retry_after };
        }
        Operation::Take { .. } | Operation::Charge(_) | Operation::Backdated { .. }
            if !can_grow =>
        {
            outcome.verdict = Verdict::TableFull;
        }
        Operation::Take { cost, lease } => {
            let spare = available(state).saturating_sub(cost);
            let is_grant = terms.rule.algorithm == Algorithm::FixedWindow;
            let granted = lease.min(if is_grant { spare / REMAINDER_DIVISOR } else { spare });
            outcome.leased = granted - granted % terms.rule.cost.max(1);
            outcome.is_exhausted = spare < lease;
            outcome.ticket = state.charge(cost + outcome.leased, terms);
        }
        Operation::Charge(cost) if terms.carries_debt => state.charge_as_debt(cost, terms),
        Operation::Charge(cost) => outcome.ticket = state.charge(cost, terms),
        Operation::Backdated { cost, age } => {
            outcome.ticket = state.charge_backdated(cost, age, terms)
        }
        Operation::Release { cost, ticket } => state.release(cost, ticket),
        Operation::Reset => {
            *state = State::new(terms.rule.algorithm);
            state.advance(terms);
        }
    }
    outcome.remaining = available(state);
    let one_less = (burst - outcome.remaining).saturating_sub(1);
    outcome.more_after = state.time_until(one_less.into(), terms);
    outcome.reset_after = state.time_until(0, terms);
    outcome
}
