//! The locks of one shard: slots reserved for operations that span shards.
//!
//! Owns which operation has locked which of the shard's slots, and which requests wait. Requests
//! are served in order of arrival: one waits for every earlier one that it shares a slot with,
//! granted or waiting, and for no other. Never runs an operation, sends nothing and knows no other
//! shard. No two operations wait for each other as long as each asks its shards in ascending order,
//! one after the other.
//!
//! ```text
//! request ---- shares a slot with an earlier one ----> waiting
//!    | shares none                                       | the last of those is released
//!    v                                                   v
//! granted <------------------------------------------ granted
//!    | release                             release, given up |
//!    v                                                       v
//!   gone
//! ```
//!
//! Every slot that is asked for has a queue; a request is granted when it heads those of all
//! its slots. A pipeline asks for as many slots as it has keys, and seldom meets another there: who
//! heads a queue lies in a table by slot, and only those behind it are kept apart. A request for all
//! slots is a *barrier*: it waits for all that came before, and all that come after it wait behind
//! it, outside the queues, until it is gone.

#![forbid(unsafe_code)]

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use crate::fault;
use crate::ids::{SLOTS, ShardId, SlotId};

/// An operation, or a single command that asks for its slots like one: unique in the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// The shard that runs it.
    pub shard: ShardId,
    /// Never given twice by that shard.
    pub number: u64,
}

/// The slots that an operation asks of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockRequest {
    /// Whatever the shard has, as for FLUSHALL.
    All,
    /// Some.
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

/// Slots in ascending order, each once, at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Arc<[SlotId]>);

impl SlotSet {
    /// Of slots in any order; `None` when there are none.
    pub fn new(mut slots: Vec<SlotId>) -> Option<Self> {
        slots.sort_unstable();
        slots.dedup();
        if slots.is_empty() { None } else { Some(Self(slots.into())) }
    }

    /// Of slots that are in ascending order already, each once; there is at least one.
    pub(crate) fn of_ascending(slots: &[SlotId]) -> Self {
        debug_assert!(!slots.is_empty() && slots.is_sorted_by(|a, b| a < b));
        Self(slots.into())
    }

    /// The slots.
    pub fn as_slice(&self) -> &[SlotId] {
        &self.0
    }
}

/// By numbers of this node's own, or of 16,384 slots: what hashes them need not withstand anybody.
type HashMap<K, V> = std::collections::HashMap<K, V, rapidhash::fast::RandomState>;

/// See the module's text.
#[derive(Debug, Default)]
pub struct LockTable {
    granted: usize,
    /// Slots of granted requests.
    locked: Bitmap,
    /// Granted or in a queue, by number; those behind a barrier are not. None where a number is free.
    requests: Vec<Option<Request>>,
    free: Vec<u32>,
    numbers: HashMap<OpId, u32>,
    /// Requests ever made: their order of arrival.
    arrivals: u64,
    /// Who heads the queue of each slot, as 1 + its number; 0 where nobody asks. Empty until
    /// something is asked for.
    heads: Vec<u32>,
    /// Who stands behind the head, in order, where somebody does.
    behind: HashMap<SlotId, VecDeque<u32>>,
    /// At most one request for all slots; it is granted once `requests` is empty.
    barrier: Option<Barrier>,
    /// What came after the barrier, in order.
    after_barrier: VecDeque<(OpId, LockRequest)>,
}

#[derive(Debug)]
struct Request {
    op: OpId,
    arrival: u64,
    slots: SlotSet,
    /// Queues that another one heads; 0 when it is granted.
    blocked_queues: usize,
}

#[derive(Clone, Copy, Debug)]
struct Barrier {
    op: OpId,
    granted: bool,
}

impl LockTable {
    /// Whether nothing is granted: the one test on the path of a single key.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.granted == 0
    }

    /// Whether an operation has locked the slot.
    #[inline]
    pub fn is_locked(&self, slot: SlotId) -> bool {
        self.locked.has(slot) || self.barrier.is_some_and(|barrier| barrier.granted)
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

    /// Requests that are granted.
    pub fn granted(&self) -> usize {
        self.granted
    }

    /// Requests that wait.
    pub fn waiting(&self) -> usize {
        self.numbers.len() + usize::from(self.barrier.is_some()) + self.after_barrier.len()
            - self.granted
    }

    /// Asks for slots: granted at once, or (`false`) waiting until a release grants it. Panics when
    /// the operation has asked this shard before and not released.
    pub fn request(&mut self, op: OpId, set: LockRequest) -> bool {
        if fault::is_active("locks_ignored") {
            return true;
        }
        debug_assert!(!self.knows(op), "an operation asks a shard once");
        if self.barrier.is_some() {
            self.after_barrier.push_back((op, set));
            return false;
        }
        self.admit(op, set)
    }

    /// Asks for slots before all that wait: for who uses them already, and holds them until now or has
    /// found them free. Granted at once, or (`false`) with the next release.
    pub fn seize(&mut self, op: OpId, set: LockRequest) -> bool {
        let LockRequest::Slots(slots) = set else {
            debug_assert!(self.is_idle(), "who uses all of it has found it idle");
            return self.admit(op, set);
        };
        // Before all that are there, as far as their order matters.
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

    /// Releases a lock, or withdraws a request that waits (in time linear in the queue); appends
    /// the requests that this grants, in order of arrival. One that is not known is ignored.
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

    /// Whether a request asks for a slot for which `is_wanted` holds.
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

    /// Takes a request in that no barrier keeps out; `true` when it is granted.
    fn admit(&mut self, op: OpId, set: LockRequest) -> bool {
        let granted = match set {
            LockRequest::All => {
                let granted = self.numbers.is_empty();
                self.barrier = Some(Barrier { op, granted });
                granted
            }
            LockRequest::Slots(slots) => {
                self.arrivals += 1;
                let (arrival, asked) = (self.arrivals, slots.clone());
                let number = self.enter(Request { op, arrival, slots, blocked_queues: 0 });
                let blocked_queues =
                    asked.0.iter().filter(|slot| self.enqueue(**slot, number)).count();
                if blocked_queues == 0 {
                    asked.0.iter().for_each(|slot| self.locked.set(*slot));
                } else {
                    self.numbered_mut(number).blocked_queues = blocked_queues;
                }
                blocked_queues == 0
            }
        };
        self.granted += usize::from(granted);
        granted
    }

    /// Gives a request its number.
    fn enter(&mut self, request: Request) -> u32 {
        let op = request.op;
        let number = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            u32::try_from(self.requests.len() - 1).expect("memory ends before that")
        });
        self.requests[number as usize] = Some(request);
        let before = self.numbers.insert(op, number);
        assert!(before.is_none(), "an operation asks a shard once");
        number
    }

    fn numbered(&self, number: u32) -> &Request {
        self.requests[number as usize].as_ref().expect("who is in a queue has a request")
    }

    fn numbered_mut(&mut self, number: u32) -> &mut Request {
        self.requests[number as usize].as_mut().expect("who is in a queue has a request")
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

    /// Puts a request into a slot's queue; `true` when it does not head it.
    fn enqueue(&mut self, slot: SlotId, number: u32) -> bool {
        let is_behind = self.head(slot).is_some();
        if is_behind {
            self.behind.entry(slot).or_default().push_back(number);
        } else {
            self.set_head(slot, Some(number));
        }
        is_behind
    }

    /// The first behind a slot's head leaves its place there.
    fn pop_behind(&mut self, slot: SlotId) -> Option<u32> {
        if self.behind.is_empty() {
            return None;
        }
        let behind = self.behind.get_mut(&slot)?;
        let next = behind.pop_front();
        if behind.is_empty() {
            self.behind.remove(&slot);
        }
        next
    }

    fn leave_queues(&mut self, number: u32, granted: &mut Vec<OpId>) {
        let request =
            self.requests[number as usize].take().expect("who has a number has a request");
        self.free.push(number);
        let held = request.blocked_queues == 0;
        self.granted -= usize::from(held);
        let mut ready = Vec::new();
        for slot in request.slots.as_slice() {
            if held {
                self.locked.clear(*slot);
            }
            if self.head(*slot) != Some(number) {
                let behind = self.behind.get_mut(slot).expect("it stands behind the head");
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
            let request = self.requests[number as usize].as_ref().expect("it is granted now");
            request.slots.as_slice().iter().for_each(|slot| self.locked.set(*slot));
            granted.push(request.op);
        }
    }

    /// The barrier is granted when nothing is left before it.
    fn grant_barrier(&mut self, granted: &mut Vec<OpId>) {
        if let Some(barrier) = &mut self.barrier
            && self.numbers.is_empty()
        {
            debug_assert!(!barrier.granted, "it was granted when nothing was before it");
            barrier.granted = true;
            self.granted += 1;
            granted.push(barrier.op);
        }
    }

    /// The barrier is gone: those behind it come in, up to the next one.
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
