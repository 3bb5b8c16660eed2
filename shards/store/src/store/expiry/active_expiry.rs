//! Incremental background work: active expiry, and returning freed memory to the system.
//!
//! Expiry is exact on access, so active expiry reclaims memory and sends events. A key that expires
//! before the horizon has a hint, and costs one lookup. The other keys cost nothing until a scan of
//! their slot gives them hints ([`ExpiryIndex`]).
//!
//! ```text
//! now --- lead ---> lookahead --- pause ---> horizon
//!     a slot is scanned if a key       the scan gives hints to all keys that expire
//!     without a hint expires by then   before this, so the next one is a pause away
//! ```
//!
//! Each tick returns a fixed amount of freed memory, plus as much as was newly allocated. The
//! process therefore does not grow while freed memory is waiting to be returned.

#![forbid(unsafe_code)]

use std::rc::Rc;

use base::ids::{DbId, SlotId};
use base::time::{Now, UnixMs};

use super::expiry_index::{ExpiryIndex, MovedSchedule};
use super::hints::Hint;
use crate::journal::SlotRange;
use crate::store::memory::Memory;
use crate::store::memory::mmap::STEP_BYTES;
use crate::store::memory::slab::SlabPtr;
use crate::store::{KeyHash, NextTick, Store};

/// Minimum pause between two expiry scans of a hash slot, in nanoseconds per stored key. Visiting a
/// key takes about 20 ns, so scanning uses at most 2 % of a core.
const PAUSE_NS_PER_KEY: u64 = 1_000;
/// The pause divided by the lead. All slots may be due at once, and their scans must end in time.
const PAUSE_PER_LEAD: u64 = 4;
/// The further budget for hints that are checked early. A stale hint may need two checks, and their
/// number must fall while writes add new ones.
const EARLY_CHECKS_PER_HINT: usize = 2;
/// How often the [`Pace`] follows the clock and the number of keys while nothing is due.
const PACE_INTERVAL_MS: u64 = 16;

/// The times that decide between hints and scans, as of the latest tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    pub(super) now: UnixMs,
    pub(super) pause_ms: u64,
    lead_ms: u64,
    /// The latest time that any scan has looked ahead to. Slot timers cannot fire before it.
    max_lookahead: u64,
    /// Keys that expire before this time get hints.
    pub(super) horizon: UnixMs,
}

impl Pace {
    fn advance(&mut self, now: UnixMs, keys: u64) {
        let max_lookahead = self.max_lookahead;
        // A replica ticks at the time 0. It expires nothing, so its hints would pile up.
        if now == UnixMs(0) {
            *self = Self { max_lookahead, ..Self::default() };
            return;
        }
        let pause_ms = (keys * PAUSE_NS_PER_KEY).div_ceil(1_000_000).max(1);
        let lead_ms = pause_ms / PAUSE_PER_LEAD;
        let max_lookahead = max_lookahead.max(now.0 + lead_ms);
        let horizon = UnixMs((now.0 + lead_ms + pause_ms).max(max_lookahead + 1));
        *self = Self { now, pause_ms, lead_ms, max_lookahead, horizon };
    }

    pub(super) fn lookahead(&self) -> UnixMs {
        UnixMs(self.now.0 + self.lead_ms)
    }

    /// Makes sure that a key is checked at its `deadline`, or at the next scan if it is hidden.
    /// Returns the time by which the store must tick for that.
    #[inline]
    pub(super) fn schedule(
        &self,
        index: &mut ExpiryIndex,
        key: KeyHash,
        deadline: UnixMs,
        is_hidden: bool,
    ) -> UnixMs {
        if deadline < self.horizon && !is_hidden {
            index.add_hint(Hint::new(deadline, key));
            return deadline;
        }
        let at = deadline.max(self.horizon);
        index.expect(key.slot, at);
        UnixMs(at.0.saturating_sub(self.lead_ms))
    }
}

/// Active expiry state of all databases of a store.
pub(in crate::store) struct ActiveExpiry {
    /// The expiry timers of each database; `None` for a database that has never had a key with an
    /// expiry.
    indexes: Vec<Option<Box<ExpiryIndex>>>,
    /// The database to scan first at the next tick, for round-robin fairness.
    first: usize,
    /// The cached time at which active expiry next has work; `None` while a scan is in progress or
    /// the time must be recomputed.
    quiet: Option<NextTick>,
    pub(super) pace: Pace,
    /// Whether the latest tick has left keys that may have expired.
    is_behind: bool,
    /// Number of hints that writes have added since the latest tick.
    new_hints: usize,
    /// Scratch buffer for the entries that a hint or a step of a scan has found, with their deadlines.
    pub(super) found: Vec<(KeyHash, SlabPtr, UnixMs)>,
}

impl ActiveExpiry {
    pub(in crate::store) fn add_database(&mut self) {
        self.indexes.push(None);
    }

    pub(in crate::store) fn new(databases: usize) -> Self {
        Self {
            indexes: (0..databases).map(|_| None).collect(),
            first: 0,
            quiet: None,
            pace: Pace::default(),
            is_behind: false,
            new_hints: 0,
            found: Vec::new(),
        }
    }

    fn of(&mut self, db: DbId) -> &mut Option<Box<ExpiryIndex>> {
        &mut self.indexes[usize::from(db.0)]
    }

    fn or_new(&mut self, db: DbId, memory: &Rc<Memory>) -> &mut ExpiryIndex {
        self.of(db).get_or_insert_with(|| Box::new(ExpiryIndex::new(memory.clone())))
    }

    /// Picks a random slot among those that may hold keys with an expiry.
    pub(in crate::store) fn any(&self, db: DbId, noise: u64) -> Option<SlotId> {
        self.indexes[usize::from(db.0)].as_ref()?.any(noise)
    }

    /// Cancels the timer of a slot that has no key with an expiry.
    pub(in crate::store) fn disarm(&mut self, db: DbId, slot: SlotId) {
        if let Some(expiry_index) = self.of(db) {
            expiry_index.disarm(slot);
        }
    }

    /// Removes the schedules of `slots`, and returns those that are not empty.
    pub(in crate::store) fn take(&mut self, slots: &SlotRange) -> Vec<(DbId, MovedSchedule)> {
        self.quiet = None;
        let indexes = self.indexes.iter_mut().zip((0..).map(DbId));
        let moved = indexes.filter_map(|(index, db)| Some((db, index.as_mut()?.take(slots))));
        moved.filter(|(_, schedule)| !schedule.is_empty()).collect()
    }

    /// Adds a schedule that [`Self::take`] has removed from another store.
    pub(in crate::store) fn adopt(&mut self, db: DbId, moved: MovedSchedule, memory: &Rc<Memory>) {
        self.or_new(db, memory).adopt(moved);
        self.quiet = None;
    }

    /// Swaps the expiry indexes of two databases.
    pub(in crate::store) fn swap(&mut self, a: DbId, b: DbId) {
        self.indexes.swap(a.0.into(), b.0.into());
        self.quiet = None;
    }

    /// Detaches the expiry timers of a flushed database, and returns them for the caller to free.
    pub(in crate::store) fn forget(&mut self, db: DbId) -> Option<Box<ExpiryIndex>> {
        let mut index = self.of(db).take()?;
        index.drop_hints();
        Some(index)
    }
}

impl Store {
    /// Removes expired keys and returns freed memory to the system, visiting at most about `budget`
    /// entries.
    pub fn tick(&mut self, now: Now, budget: usize) -> NextTick {
        let expiring = self.expire_step(now.unix_ms(), budget);

        let spare_timeout = self.memory.expire_spare(now.mono);
        if self.parts.capacity() > STEP_BYTES && base::room::is_short() {
            self.parts = Vec::new();
        }
        if self.has_dumps() {
            self.shed_dumps();
        }
        let releasing = self.release(STEP_BYTES);
        self.stats.memory_waiting_bytes.set(self.memory.unused() as u64);

        let defragmenting = self.defragment(now, budget);
        if releasing || defragmenting {
            return NextTick::Soon;
        }

        let Some(timeout) = spare_timeout.or(self.defrag.retry_delay) else { return expiring };
        let memory_due = UnixMs(now.unix_ms().0 + timeout.0.div_ceil(1_000_000));
        match expiring {
            NextTick::Soon => NextTick::Soon,
            NextTick::At(at) => NextTick::At(at.min(memory_due)),
            NextTick::Idle => NextTick::At(memory_due),
        }
    }

    /// Returns all freed memory to the system if the store is being filled at startup. It does not
    /// tick then, and a short journal can copy and delete far more than fits into memory.
    pub(crate) fn release_if_filling(&mut self) {
        while self.memory.is_filling() && self.release(STEP_BYTES) {}
    }

    /// Returns as much freed memory to the system as has been taken since, between two records of a
    /// batch. A replica cannot refuse a transaction that creates and deletes far more than fits.
    #[inline]
    pub(crate) fn release_between_records(&mut self) {
        if self.memory.is_filling() {
            self.release_if_filling();
        } else if self.memory.waiting() > STEP_BYTES {
            self.release(0);
        }
    }

    /// Schedules the removal of a key, or of a field of it, that expires at `deadline`. A write that
    /// only postpones a deadline need not call this.
    pub(in crate::store) fn schedule_expiry(&mut self, db: DbId, key: KeyHash, deadline: UnixMs) {
        let (expiry, is_hidden) = (&mut self.active_expiry, self.hidden.contains(key.slot));
        let pace = expiry.pace;
        let due = pace.schedule(expiry.or_new(db, &self.memory), key, deadline, is_hidden);
        expiry.new_hints += usize::from(deadline < pace.horizon);
        expiry.quiet =
            expiry.quiet.filter(|quiet| matches!(quiet, NextTick::At(next) if *next <= due));
    }

    /// Whether the latest tick has left keys that may have expired.
    #[inline]
    pub fn has_overdue_keys(&self) -> bool {
        self.active_expiry.is_behind
    }

    /// Continues the removal of the keys that had expired by the latest tick, for about `budget`
    /// entries. A later time could remove a key that an operation of several shards must still see.
    pub fn expire_overdue(&mut self, now: Now, budget: usize) {
        self.expire_due(now.unix_ms().min(self.active_expiry.pace.now), budget, budget);
    }

    fn expire_step(&mut self, now: UnixMs, budget: usize) -> NextTick {
        let is_recent = |pace: &Pace| now.0 / PACE_INTERVAL_MS == pace.now.0 / PACE_INTERVAL_MS;
        match self.active_expiry.quiet {
            Some(NextTick::At(at)) if at <= now || !is_recent(&self.active_expiry.pace) => {}
            Some(quiet) => {
                self.active_expiry.new_hints = 0;
                return quiet;
            }
            None => {}
        }
        // Expiry keeps up with writes, however many an event loop iteration has.
        let hints = budget.div_ceil(2) + std::mem::take(&mut self.active_expiry.new_hints);
        self.expire_due(now, hints, budget)
    }

    /// Checks up to `hints` due hints, and scans up to `entries` entries.
    #[inline(never)]
    fn expire_due(&mut self, now: UnixMs, mut hints: usize, mut entries: usize) -> NextTick {
        let keys = self.dbs.iter().map(|db| db.len() as u64).sum();
        self.active_expiry.pace.advance(now, keys);
        let lead_ms = self.active_expiry.pace.lead_ms;
        let (mut next, mut has_scans, mut is_behind) = (None, false, false);
        let (databases, mut early_checks) = (self.dbs.len(), EARLY_CHECKS_PER_HINT * hints);
        for number in (self.active_expiry.first..databases).chain(0..self.active_expiry.first) {
            let db = DbId(number as u8);
            let Some(mut index) = self.active_expiry.of(db).take() else { continue };
            has_scans |= !self.continue_scans(db, &mut index, &mut entries);
            index.limit_hints(|| self.expires(db) + self.with_expiring_fields(db));
            if index.has_suspect_hints() {
                self.check_hints(db, &mut index, &mut early_checks);
            }
            self.check_hints(db, &mut index, &mut hints);
            has_scans |= now != UnixMs(0) && index.has_suspect_hints();
            is_behind |= now != UnixMs(0) && index.is_behind(now);
            next = next.into_iter().chain(index.next(lead_ms)).min();
            *self.active_expiry.of(db) = Some(index);
        }
        self.active_expiry.first = (self.active_expiry.first + 1) % databases.max(1);
        let tick = match next {
            _ if has_scans || is_behind => NextTick::Soon,
            Some(at) => NextTick::At(at),
            None => NextTick::Idle,
        };
        self.active_expiry.is_behind = is_behind;
        self.active_expiry.quiet = Some(tick).filter(|tick| *tick != NextTick::Soon);
        tick
    }

    /// Returns freed memory to the system, in steps of about 20 us: `bytes`, plus as much as was
    /// allocated since the last call. Returns `true` while more is pending.
    ///
    /// An event loop iteration receives at most 4 MiB, and unmapping is seven times faster than
    /// filling memory, so this adds at most about 0.3 ms to it.
    #[inline(always)]
    pub(in crate::store) fn release(&mut self, bytes: usize) -> bool {
        let left = self.memory.taken() + bytes;
        (self.memory.waiting() > 0 || !self.freeing.is_empty()) && self.release_steps(left)
    }

    #[inline(never)]
    fn release_steps(&mut self, mut left: usize) -> bool {
        while left > 0 {
            let released = self.release_step();
            if released == 0 {
                return false;
            }
            crate::pace::bytes(released / 8);
            left = left.saturating_sub(released);
        }
        self.memory.waiting() > 0 || !self.freeing.is_empty()
    }

    /// Returns a bounded amount of freed memory to the system. Returns the number of bytes, or 0 if
    /// nothing is pending.
    fn release_step(&mut self) -> usize {
        let released = self.memory.release_step();
        if released > 0 {
            return released;
        }
        while let Some(freeing) = self.freeing.last_mut() {
            let released = freeing.free_step();
            crate::pace::sort_freed_chunks();
            if freeing.is_freed() {
                self.freeing.pop();
            }
            if released > 0 {
                return released;
            }
        }
        self.parts_mut().map(|db| db.release_step()).find(|released| *released > 0).unwrap_or(0)
    }
}
