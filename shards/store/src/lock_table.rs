//! A shard's slot locks for multi-shard operations.
//!
//! Requests are granted in arrival order: each waits for exactly those earlier requests, granted or
//! waiting, that share a slot with it. Operations cannot deadlock, since the log gives their
//! requests the same order on all shards.
//!
//! ```text
//! request --- conflicts with an earlier request ---> waiting --- withdrawn ---> removed
//!    | no conflict                                      | last conflict released
//!    v                                                  |
//! granted <---------------------------------------------+
//!    | release
//!    v
//! removed
//! ```
//!
//! Each slot has a queue, and a request is granted when it heads the queues of all its slots.
//! Conflicts are rare, so heads are stored in a table by slot and only the waiters in a map. A
//! request for all slots is a *barrier*: it waits for all earlier requests, and later ones wait
//! behind it, outside the queues.

#![forbid(unsafe_code)]

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use base::ids::{SLOTS, ShardId, SlotId};

use crate::{fault, pace};

/// The node-wide ID of a lock holder: a multi-shard operation, or a single command that locks hash
/// slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// The coordinating shard.
    pub shard: ShardId,
    /// A sequence number that is unique on that shard.
    pub number: u64,
}

impl Default for OpId {
    /// An ID that no operation has, since their numbers start at 1.
    fn default() -> Self {
        Self { shard: ShardId(0), number: 0 }
    }
}

/// The hash slots that a multi-shard operation locks on one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockRequest {
    /// Locks all slots of the shard, as FLUSHALL does.
    All,
    /// Locks only the listed slots.
    Slots(SlotSet),
}

impl LockRequest {
    /// Whether the request covers `slot`.
    pub fn contains(&self, slot: SlotId) -> bool {
        match self {
            Self::All => true,
            Self::Slots(slots) => slots.0.binary_search(&slot).is_ok(),
        }
    }
}

/// A non-empty, sorted set of hash slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Arc<Vec<SlotId>>);

/// Maximum number of slots that are sorted without yield points. A yield point costs more than a
/// comparison.
const MAX_UNPACED_SLOTS: usize = 1_024;

#[inline]
fn sort_and_dedup(slots: &mut Vec<SlotId>) {
    if slots.len() > MAX_UNPACED_SLOTS {
        crate::pace::sort_unstable_by(slots, Ord::cmp);
    } else {
        slots.sort_unstable();
    }
    slots.dedup();
}

impl SlotSet {
    /// Creates a set from slots in any order. Returns `None` if there are none.
    pub fn new(mut slots: Vec<SlotId>) -> Option<Self> {
        sort_and_dedup(&mut slots);
        if slots.is_empty() { None } else { Some(Self(slots.into())) }
    }

    /// Creates a set from non-empty, strictly ascending slots.
    pub fn from_ascending(slots: &[SlotId]) -> Self {
        debug_assert!(!slots.is_empty() && slots.is_sorted_by(|a, b| a < b));
        Self(slots.to_vec().into())
    }

    /// Like [`Self::new`], but reuses the memory of `spare` if it has no other owner.
    pub fn reusing(spare: Option<Self>, slots: impl Iterator<Item = SlotId>) -> Option<Self> {
        let mut shared = spare.map_or_else(Arc::default, |spare| spare.0);
        let own = Arc::make_mut(&mut shared);
        own.clear();
        own.extend(slots);
        sort_and_dedup(own);
        (!own.is_empty()).then_some(Self(shared))
    }

    /// The slots in ascending order.
    pub fn as_slice(&self) -> &[SlotId] {
        &self.0
    }
}

/// A map with a fast hasher. Its keys are internal IDs or slots, so it need not resist collision
/// attacks.
type HashMap<K, V> = std::collections::HashMap<K, V, rapidhash::fast::RandomState>;

/// The granted and waiting lock requests of one shard.
#[derive(Debug, Default)]
pub struct LockTable {
    granted: usize,
    /// Bitmap of the hash slots that are currently locked.
    locked: Bitmap,
    /// A slab of the granted and queued lock requests. Requests that arrived after a pending
    /// request to lock all hash slots are in `after_barrier` instead.
    requests: Vec<Option<Request>>,
    free: Vec<u32>,
    numbers: HashMap<OpId, u32>,
    /// Counts requests, to record their arrival order.
    arrivals: u64,
    /// For each hash slot, 1 + the index in `requests` of the first request in its queue, or 0 if
    /// the queue is empty. Allocated on first use.
    heads: Vec<u32>,
    /// For each contended hash slot, the lock requests that wait behind the first one, in order, as
    /// indexes into `requests`.
    behind: HashMap<SlotId, VecDeque<u32>>,
    /// The pending or granted request to lock all slots, if any. It is granted once `requests` is
    /// empty.
    barrier: Option<Barrier>,
    /// Requests that arrived after the pending request for all slots, in order.
    after_barrier: VecDeque<(OpId, LockRequest)>,
}

#[derive(Debug)]
struct Request {
    op: OpId,
    arrival: u64,
    slots: SlotSet,
    /// Number of hash slots for which this lock request still waits behind another request. 0 means
    /// that the lock is granted.
    blocked_queues: usize,
}

#[derive(Clone, Copy, Debug)]
struct Barrier {
    op: OpId,
    granted: bool,
}

impl LockTable {
    /// Whether no lock is granted. This is the only check on the single-key fast path.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.granted == 0
    }

    /// Whether an operation has locked the slot.
    #[inline]
    pub fn is_locked(&self, slot: SlotId) -> bool {
        self.locked.has(slot) || self.is_all_locked()
    }

    /// Whether a request for the slot is waiting or granted.
    #[inline]
    pub fn is_requested(&self, slot: SlotId) -> bool {
        self.head(slot).is_some() || self.barrier.is_some()
    }

    /// Whether a request may be waiting behind the one that has locked the slot.
    pub fn has_waiter(&self, slot: SlotId) -> bool {
        self.behind.contains_key(&slot)
            || self.barrier.is_some_and(|barrier| !barrier.granted)
            || !self.after_barrier.is_empty()
    }

    /// Whether a request for all slots is granted.
    #[inline]
    pub fn is_all_locked(&self) -> bool {
        self.barrier.is_some_and(|barrier| barrier.granted)
    }

    /// Whether a request for all slots is waiting or granted.
    pub fn is_all_requested(&self) -> bool {
        self.barrier.is_some()
    }

    /// Whether `op` has asked for `slot` and holds its lock.
    pub fn is_granted_to(&self, op: OpId, slot: SlotId) -> bool {
        match self.numbers.get(&op) {
            Some(number) => {
                self.head(slot) == Some(*number) && self.numbered(*number).blocked_queues == 0
            }
            None => self.barrier.is_some_and(|barrier| barrier.op == op && barrier.granted),
        }
    }

    /// Number of granted requests.
    pub fn granted(&self) -> usize {
        self.granted
    }

    /// Number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.numbers.len() + usize::from(self.barrier.is_some()) + self.after_barrier.len()
            - self.granted
    }

    /// Requests a lock. Returns `true` if it is granted immediately, and otherwise a later release
    /// grants it. Panics if `op` already has a request here.
    pub fn request(&mut self, op: OpId, set: LockRequest) -> bool {
        if fault::is_active("locks_ignored") {
            return true;
        }
        debug_assert!(!self.knows(op), "duplicate lock request");
        if self.barrier.is_some() {
            self.after_barrier.push_back((op, set));
            return false;
        }
        self.admit(op, set)
    }

    /// Requests a lock ahead of all waiters, for a command that is already using the slots. Returns
    /// `false` if the lock is not granted immediately, in which case the next release grants it.
    pub fn seize(&mut self, op: OpId, set: LockRequest) -> bool {
        if self.is_all_locked() {
            self.after_barrier.push_front((op, set));
            return false;
        }
        let LockRequest::Slots(slots) = set else {
            debug_assert!(self.is_idle(), "seizing all slots needs an idle table");
            return self.admit(op, set);
        };
        // Arrival 0 sorts before all waiting requests.
        let number =
            self.enter(Request { op, arrival: 0, slots: slots.clone(), blocked_queues: 0 });
        let mut blocked_queues = 0;
        for slot in slots.as_slice() {
            let Some(head) = self.head(*slot) else {
                self.set_head(*slot, Some(number));
                continue;
            };
            if self.locked.has(*slot) {
                self.behind.entry(*slot).or_default().push_front(number);
                blocked_queues += 1;
            } else {
                self.set_head(*slot, Some(number));
                self.behind.entry(*slot).or_default().push_front(head);
                self.numbered_mut(head).blocked_queues += 1;
            }
        }
        self.numbered_mut(number).blocked_queues = blocked_queues;
        if blocked_queues == 0 {
            slots.0.iter().for_each(|slot| self.locked.set(*slot));
            self.granted += 1;
        }
        blocked_queues == 0
    }

    /// Releases a lock or withdraws a waiting request, and appends the newly granted requests in
    /// arrival order. Withdrawing is linear in the queue length. An unknown `op` is ignored.
    pub fn release(&mut self, op: OpId, granted: &mut Vec<OpId>) {
        if let Some(number) = self.numbers.remove(&op) {
            self.leave_queues(number, granted);
            self.grant_barrier(granted);
        } else if let Some(barrier) = self.barrier.take_if(|barrier| barrier.op == op) {
            self.granted -= usize::from(barrier.granted);
            self.admit_after_barrier(granted);
        } else {
            self.after_barrier.retain(|(other, _)| *other != op);
        }
    }

    /// Whether the request of `op` covers a slot that matches `is_wanted`.
    pub fn asks_for(&self, op: OpId, is_wanted: impl Fn(SlotId) -> bool) -> bool {
        let any = |slots: &SlotSet| slots.0.iter().any(|slot| is_wanted(*slot));
        let behind = || self.after_barrier.iter().find(|(other, _)| *other == op);
        match self.numbers.get(&op) {
            Some(number) => any(&self.numbered(*number).slots),
            None if self.barrier.is_some_and(|barrier| barrier.op == op) => true,
            None => behind().is_some_and(|(_, set)| match set {
                LockRequest::All => true,
                LockRequest::Slots(slots) => any(slots),
            }),
        }
    }

    fn knows(&self, op: OpId) -> bool {
        self.numbers.contains_key(&op)
            || self.barrier.is_some_and(|barrier| barrier.op == op)
            || self.after_barrier.iter().any(|(other, _)| *other == op)
    }

    /// Enqueues a lock request that does not wait behind a request for all slots. Returns `true` if
    /// it is granted.
    fn admit(&mut self, op: OpId, set: LockRequest) -> bool {
        let granted = match set {
            LockRequest::All => {
                let granted = self.numbers.is_empty();
                self.barrier = Some(Barrier { op, granted });
                granted
            }
            LockRequest::Slots(slots) => {
                self.arrivals += 1;
                let (arrival, requested) = (self.arrivals, slots.clone());
                let number = self.enter(Request { op, arrival, slots, blocked_queues: 0 });
                let blocked_queues =
                    requested.0.iter().filter(|slot| self.enqueue(**slot, number)).count();
                if blocked_queues == 0 {
                    requested.0.iter().for_each(|slot| self.locked.set(*slot));
                } else {
                    self.numbered_mut(number).blocked_queues = blocked_queues;
                }
                blocked_queues == 0
            }
        };
        self.granted += usize::from(granted);
        granted
    }

    /// Stores a request in the slab and returns its index.
    fn enter(&mut self, request: Request) -> u32 {
        let op = request.op;
        let number = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            u32::try_from(self.requests.len() - 1).expect("fewer than 2^32 requests")
        });
        self.requests[number as usize] = Some(request);
        let before = self.numbers.insert(op, number);
        assert!(before.is_none(), "duplicate lock request");
        number
    }

    fn numbered(&self, number: u32) -> &Request {
        self.requests[number as usize].as_ref().expect("a queued index is in use")
    }

    fn numbered_mut(&mut self, number: u32) -> &mut Request {
        self.requests[number as usize].as_mut().expect("a queued index is in use")
    }

    fn head(&self, slot: SlotId) -> Option<u32> {
        self.heads.get(usize::from(slot.get()))?.checked_sub(1)
    }

    fn set_head(&mut self, slot: SlotId, number: Option<u32>) {
        if self.heads.is_empty() {
            self.heads.resize(usize::from(SLOTS), 0);
        }
        self.heads[usize::from(slot.get())] = number.map_or(0, |number| number + 1);
    }

    /// Appends a request to a slot's queue. Returns `true` if it is not the head.
    fn enqueue(&mut self, slot: SlotId, number: u32) -> bool {
        let is_behind = self.head(slot).is_some();
        if is_behind {
            pace::lookup();
            self.behind.entry(slot).or_default().push_back(number);
        } else {
            self.set_head(slot, Some(number));
        }
        is_behind
    }

    /// Removes the first lock request that waits behind the head of a slot's queue.
    fn pop_behind(&mut self, slot: SlotId) -> Option<u32> {
        if self.behind.is_empty() {
            return None;
        }

        pace::lookup();
        let behind = self.behind.get_mut(&slot)?;
        let next = behind.pop_front();
        if behind.is_empty() {
            self.behind.remove(&slot);
        }
        next
    }

    fn leave_queues(&mut self, number: u32, granted: &mut Vec<OpId>) {
        let request = self.requests[number as usize].take().expect("the index is in use");
        self.free.push(number);
        let held = request.blocked_queues == 0;
        self.granted -= usize::from(held);
        let mut ready = Vec::new();
        for slot in request.slots.as_slice() {
            if held {
                self.locked.clear(*slot);
            }
            if self.head(*slot) != Some(number) {
                let behind = self.behind.get_mut(slot).expect("the request is queued");
                behind.retain(|other| *other != number);
                if behind.is_empty() {
                    self.behind.remove(slot);
                }
                continue;
            }
            let next = self.pop_behind(*slot);
            self.set_head(*slot, next);
            if let Some(next) = next {
                let next_request = self.numbered_mut(next);
                next_request.blocked_queues -= 1;
                if next_request.blocked_queues == 0 {
                    ready.push(next);
                }
            }
        }
        ready.sort_unstable_by_key(|number| self.numbered(*number).arrival);
        self.granted += ready.len();
        for number in ready {
            let request = self.requests[number as usize].as_ref().expect("the index is in use");
            request.slots.as_slice().iter().for_each(|slot| self.locked.set(*slot));
            granted.push(request.op);
        }
    }

    /// Grants the pending request for all slots once no earlier request is left.
    fn grant_barrier(&mut self, granted: &mut Vec<OpId>) {
        if let Some(barrier) = &mut self.barrier
            && self.numbers.is_empty()
        {
            debug_assert!(!barrier.granted, "the barrier was still waiting");
            barrier.granted = true;
            self.granted += 1;
            granted.push(barrier.op);
        }
    }

    /// Enqueues the requests that waited behind a released request for all slots, up to the next
    /// such request.
    fn admit_after_barrier(&mut self, granted: &mut Vec<OpId>) {
        while self.barrier.is_none()
            && let Some((op, set)) = self.after_barrier.pop_front()
        {
            if self.admit(op, set) {
                granted.push(op);
            }
        }
    }
}

/// One bit for each slot: 2 KiB.
#[derive(Debug)]
struct Bitmap(Box<[u64; SLOTS as usize / 64]>);

impl Default for Bitmap {
    fn default() -> Self {
        Self(Box::new([0; SLOTS as usize / 64]))
    }
}

impl Bitmap {
    #[inline]
    fn has(&self, slot: SlotId) -> bool {
        self.0[usize::from(slot.get() / 64)] >> (slot.get() % 64) & 1 != 0
    }

    fn set(&mut self, slot: SlotId) {
        debug_assert!(!self.has(slot), "a slot is locked once");
        self.0[usize::from(slot.get() / 64)] |= 1 << (slot.get() % 64);
    }

    fn clear(&mut self, slot: SlotId) {
        debug_assert!(self.has(slot), "only what is locked is released");
        self.0[usize::from(slot.get() / 64)] &= !(1 << (slot.get() % 64));
    }
}
