//! Incremental background work: active expiry, and returning freed memory to the system.
//!
//! Expiry is exact on access, so active expiry only reclaims memory. A hash slot is scanned for
//! expired keys when its timer fires ([`ExpiryIndex`]), using at most about 2 % of a core: small
//! databases expire to the millisecond, large ones within seconds.
//!
//! Each tick returns a fixed amount of freed memory, plus as much as was newly allocated. The
//! process therefore does not grow while freed memory is waiting to be returned.

#![forbid(unsafe_code)]

use crate::ids::{DbId, SlotId};
use crate::journal::SlotRange;
use crate::time::{Now, UnixMs};

use super::expiry_index::{ExpiryIndex, SlotWalk};
use crate::store::db::Due;
use crate::store::memory::mmap::STEP_BYTES;
use crate::store::memory::slab::SlabPtr;
use crate::store::{KeyHash, NextTick, Store};

/// Minimum pause between two expiry scans of a hash slot, in nanoseconds per stored key. Visiting a
/// key takes about 20 ns, so scanning uses at most 2 % of a core.
const PAUSE_NS_PER_KEY: u64 = 1_000;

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
    /// Scratch buffer for the expired entries found in one cache line of the key index.
    due: Vec<(KeyHash, SlabPtr)>,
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
            due: Vec::new(),
        }
    }

    fn of(&mut self, db: DbId) -> &mut Option<Box<ExpiryIndex>> {
        &mut self.indexes[usize::from(db.0)]
    }

    /// Schedules an expiry scan of the hash slot `slot`, for a key that expires at `at`.
    pub(in crate::store) fn expect(&mut self, db: DbId, slot: SlotId, at: UnixMs) {
        self.of(db).get_or_insert_with(|| Box::new(ExpiryIndex::new())).expect(slot, at);
        self.quiet = self.quiet.filter(|quiet| matches!(quiet, NextTick::At(next) if *next <= at));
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

    /// Cancels the expiry timers of `slots`, and returns each one's database, slot and time.
    pub(in crate::store) fn take(&mut self, slots: &SlotRange) -> Vec<(DbId, SlotId, UnixMs)> {
        let mut timers = Vec::new();
        for (index, db) in self.indexes.iter_mut().zip((0..).map(DbId)) {
            if let Some(index) = index {
                index.take(slots, |slot, at| timers.push((db, slot, at)));
            }
        }
        self.quiet = None;
        timers
    }

    /// Swaps the expiry indexes of two databases.
    pub(in crate::store) fn swap(&mut self, a: DbId, b: DbId) {
        self.indexes.swap(a.0.into(), b.0.into());
        self.quiet = None;
    }

    /// Detaches the expiry timers of a flushed database, and returns them for the caller to free.
    pub(in crate::store) fn forget(&mut self, db: DbId) -> Option<Box<ExpiryIndex>> {
        self.of(db).take()
    }
}

impl Store {
    /// Removes expired keys and returns freed memory to the system, visiting at most about `budget`
    /// entries.
    pub fn tick(&mut self, now: Now, budget: usize) -> NextTick {
        let expiring = self.expire_step(now, budget);
        let releasing = self.release(STEP_BYTES);
        self.stats.memory_waiting_bytes.set(self.memory.waiting() as u64);
        let defragmenting = self.defragment(now, budget);
        if releasing || defragmenting { NextTick::Soon } else { expiring }
    }

    /// Returns all freed memory to the system if the store is being filled at startup. It does not
    /// tick then, and a short journal can copy and delete far more than fits into memory.
    pub(crate) fn release_if_filling(&mut self) {
        while self.memory.is_filling() && self.release(STEP_BYTES) {}
    }

    fn expire_step(&mut self, now: Now, budget: usize) -> NextTick {
        let unix = now.unix_ms();
        match self.active_expiry.quiet {
            Some(NextTick::At(at)) if at <= unix => {}
            Some(quiet) => return quiet,
            None => {}
        }
        let (mut left, mut next, mut all) = (budget, None, true);
        let databases = self.dbs.len();
        for number in (self.active_expiry.first..databases).chain(0..self.active_expiry.first) {
            let db = DbId(number as u8);
            let Some(mut expiry_index) = self.active_expiry.of(db).take() else { continue };
            if expiry_index.is_walking() || expiry_index.next().is_some_and(|at| at <= unix) {
                all &= self.expire_db(db, &mut expiry_index, now, &mut left);
            }
            next = next.into_iter().chain(expiry_index.next()).min();
            *self.active_expiry.of(db) = Some(expiry_index);
        }
        self.active_expiry.first = (self.active_expiry.first + 1) % databases.max(1);
        let tick = match next {
            _ if !all => NextTick::Soon,
            Some(at) => NextTick::At(at),
            None => NextTick::Idle,
        };
        self.active_expiry.quiet = Some(tick).filter(|tick| *tick != NextTick::Soon);
        tick
    }

    /// Starts and continues a database's due scans for expired keys. Returns `true` if none
    /// remains.
    fn expire_db(
        &mut self,
        db: DbId,
        expiry_index: &mut ExpiryIndex,
        now: Now,
        left: &mut usize,
    ) -> bool {
        let unix = now.unix_ms();
        let keys = self.dbs.iter().map(|db| db.len() as u64).sum::<u64>();
        let pause = UnixMs(unix.0 + (keys * PAUSE_NS_PER_KEY).div_ceil(1_000_000));
        let all_started = expiry_index.start_walks(unix, pause, *left);
        while *left > 0
            && let Some(walk) = expiry_index.next_walk()
        {
            match self.continue_walk(db, walk, now, left) {
                (walk, true) => expiry_index.walked(walk),
                (walk, false) => expiry_index.requeue(walk),
            }
        }
        all_started && !expiry_index.is_walking()
    }

    /// Continues scanning a hash slot for expired keys, visiting up to about `left` keys. Returns
    /// the scan's state, and whether it has reached the end of the slot.
    fn continue_walk(
        &mut self,
        db: DbId,
        mut walk: SlotWalk,
        now: Now,
        left: &mut usize,
    ) -> (SlotWalk, bool) {
        let hidden_at = self.hidden.contains(walk.slot).then_some(UnixMs(0));
        let pinned_at = hidden_at.or_else(|| self.pins.time_of(walk.slot));
        let unix = pinned_at.map_or(now.unix_ms(), |time| time.min(now.unix_ms()));
        let now = Now { wall_us: unix.0 * 1_000, ..now };
        let mut due = std::mem::take(&mut self.active_expiry.due);
        while !walk.from.is_end() && *left > 0 {
            let (mut visited, mut earliest) = (1, walk.earliest);
            let content = self.db(db, walk.slot);
            walk.from = content.walk(walk.slot, walk.from, |seen| {
                visited += 1;
                let expiry = seen.entry.expiry().into_iter().chain(seen.next_part_expiry()).min();
                match expiry {
                    Some(at) if at <= unix => due.push((seen.at, seen.ptr)),
                    Some(at) => earliest = Some(earliest.map_or(at, |other| other.min(at))),
                    None => {}
                }
            });
            walk.earliest = earliest;
            *left = left.saturating_sub(visited);
            for (at, ptr) in due.drain(..) {
                let next = self.expire_at(db, at, ptr, now);
                walk.earliest = walk.earliest.into_iter().chain(next).min();
            }
        }
        self.active_expiry.due = due;
        (walk, walk.from.is_end())
    }

    /// Removes the entry at `ptr` if it has expired, or else its expired hash fields. Returns the
    /// next field expiry.
    pub(in crate::store) fn expire_at(
        &mut self,
        db: DbId,
        at: KeyHash,
        ptr: SlabPtr,
        now: Now,
    ) -> Option<UnixMs> {
        let name = self.name_at(db, at, ptr);
        let (due, next) = self.dbs[usize::from(db.0)].part_mut(at.slot).expire_at(
            at,
            ptr,
            &self.hasher,
            now.unix_ms(),
        );
        self.note_expired(db, at, due);
        if let Some(name) = name.filter(|_| due != Due::Nothing) {
            self.note_expired_key(db, self.hasher.key(&name));
            self.notify_expired(db, self.hasher.key(&name), due);
        }
        next
    }

    /// Returns freed memory to the system, in steps of about 20 us: `bytes`, plus as much as was
    /// allocated since the last call. Returns `true` while more is pending.
    ///
    /// An event loop iteration receives at most 4 MiB, and unmapping is seven times faster than
    /// filling memory, so this adds at most about 0.3 ms to it.
    pub(in crate::store) fn release(&mut self, bytes: usize) -> bool {
        let mut left = self.memory.taken() + bytes;
        if self.memory.waiting() == 0 && self.freeing.is_empty() {
            return false;
        }
        while left > 0 {
            let released = self.release_step();
            if released == 0 {
                return false;
            }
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
