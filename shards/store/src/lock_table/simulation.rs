//! A seeded simulation of locking on several shards. Operations request all their locks in one
//! order, as through the log, run and release each part, and sometimes abort.

use base::partition::Partition;
use proptest::prelude::*;

use super::tests::{Requested, op, requested, slot};
use super::*;

proptest! {
    #[test]
    #[ignore = "ci: slow"]
    fn locking_is_deadlock_free_and_serializable(
        shards in 1..6u16,
        operations in prop::collection::vec(requested(SLOTS_USED), 1..25),
        seed: u64,
    ) {
        let mut node = Node::new(Partition::new(shards).unwrap(), &operations, seed);
        while node.operations.iter().any(|operation| !operation.is_over()) {
            prop_assert!(node.step(), "nobody can go on: {:?}", node.operations);
        }
        node.assert_serial();
        prop_assert!(node.locks.iter().all(|locks| locks.is_idle() && locks.waiting() == 0));
    }
}

/// Slots that the simulated node uses, spread over all of its shards.
const SLOTS_USED: u16 = 12;

fn spread(number: u16) -> SlotId {
    slot(number * (SLOTS / SLOTS_USED))
}

/// The progress of a simulated multi-shard operation on one of its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    NotAsked,
    Requested,
    Granted,
    Running,
    Ran,
    Released,
}

#[derive(Debug)]
struct Operation {
    /// The shards of the operation in ascending order, each with its slots and its state.
    shards: Vec<(ShardId, Vec<SlotId>, Part)>,
    all: bool,
}

impl Operation {
    fn is_over(&self) -> bool {
        self.shards.iter().all(|(.., part)| *part == Part::Released)
    }

    /// Picks one of the operation's shards on which it can proceed. All shards are locked together,
    /// and then run and release independently.
    fn next(&self, random: usize) -> Option<usize> {
        let parts = || self.shards.iter().map(|(.., part)| *part).enumerate();
        if parts().any(|(_, part)| part == Part::Requested) {
            return None;
        }
        parts().find(|(_, part)| *part == Part::NotAsked).map(|(i, _)| i).or_else(|| {
            let going: Vec<_> = parts().filter(|(_, part)| *part != Part::Released).collect();
            (!going.is_empty()).then(|| going[random % going.len()].0)
        })
    }
}

struct Node {
    locks: Vec<LockTable>,
    partition: Partition,
    operations: Vec<Operation>,
    /// For each slot, the operations in the order in which they began (`true`) and ended (`false`)
    /// using it.
    histories: HashMap<SlotId, Vec<(usize, bool)>>,
    random: u64,
}

impl Node {
    fn new(partition: Partition, operations: &[Requested], random: u64) -> Self {
        let operation = |requested: &Requested| {
            let slots = |shard| {
                let wanted = |n: &u16| requested.as_ref().is_none_or(|slots| slots.contains(n));
                let slots = (0..SLOTS_USED).filter(wanted).map(spread);
                slots.filter(|slot| partition.home(*slot) == shard).collect::<Vec<_>>()
            };
            let shards = (0..partition.shards()).map(ShardId);
            let shards = shards.map(|shard| (shard, slots(shard), Part::NotAsked));
            let shards = shards.filter(|(_, slots, _)| !slots.is_empty()).collect();
            Operation { shards, all: requested.is_none() }
        };
        Self {
            locks: (0..partition.shards()).map(|_| LockTable::default()).collect(),
            partition,
            operations: operations.iter().map(operation).collect(),
            histories: HashMap::default(),
            random,
        }
    }

    fn random(&mut self) -> usize {
        self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1);
        (self.random >> 33) as usize
    }

    /// Advances a random operation. Returns `false` if none can proceed.
    fn step(&mut self) -> bool {
        let random = self.random();
        if random.is_multiple_of(4) {
            self.touch_one_key();
        }
        let able: Vec<_> = (0..self.operations.len())
            .filter_map(|i| self.operations[i].next(random).map(|part| (i, part)))
            .collect();
        let waiting: Vec<_> = (0..self.operations.len())
            .filter(|i| self.operations[*i].shards.iter().any(|(.., p)| *p == Part::Requested))
            .collect();
        if random.is_multiple_of(23) && !waiting.is_empty() {
            self.give_up(waiting[random % waiting.len()]);
            return true;
        }
        if able.is_empty() {
            return false;
        }
        let (number, part) = able[self.random() % able.len()];
        let parts = &self.operations[number].shards;
        let parts = if parts[part].2 == Part::NotAsked { 0..parts.len() } else { part..part + 1 };
        parts.for_each(|part| self.advance(number, part));
        true
    }

    /// Simulates a single-key command, which runs at once unless its slot is locked.
    fn touch_one_key(&mut self) {
        let slot = spread(self.random() as u16 % SLOTS_USED);
        let locks = &self.locks[usize::from(self.partition.home(slot).0)];
        if locks.is_idle() || !locks.is_locked(slot) {
            let name = usize::MAX - self.histories.values().map(Vec::len).sum::<usize>();
            self.histories.entry(slot).or_default().extend([(name, true), (name, false)]);
        }
    }

    fn advance(&mut self, number: usize, part: usize) {
        let all = self.operations[number].all;
        let (shard, slots, state) = &mut self.operations[number].shards[part];
        let locks = &mut self.locks[usize::from(shard.0)];
        match state {
            Part::NotAsked => {
                let slots = SlotSet::new(slots.clone()).unwrap();
                let set = if all { LockRequest::All } else { LockRequest::Slots(slots) };
                let granted = locks.request(op(number as u64), set);
                *state = if granted { Part::Granted } else { Part::Requested };
            }
            Part::Granted | Part::Running => {
                let begins = *state == Part::Granted;
                for slot in slots {
                    self.histories.entry(*slot).or_default().push((number, begins));
                }
                *state = if begins { Part::Running } else { Part::Ran };
            }
            Part::Ran => self.release(number, part),
            Part::Requested | Part::Released => unreachable!("it cannot go on"),
        }
    }

    fn release(&mut self, number: usize, part: usize) {
        let (shard, _, state) = &mut self.operations[number].shards[part];
        let shard = *shard;
        *state = Part::Released;
        let mut granted = Vec::new();
        self.locks[usize::from(shard.0)].release(op(number as u64), &mut granted);
        for op in granted {
            let mut parts = self.operations[op.number as usize].shards.iter_mut();
            let (.., state) = parts.find(|(other, ..)| *other == shard).unwrap();
            assert_eq!(*state, Part::Requested, "granted to one that waits");
            *state = Part::Granted;
        }
    }

    /// Aborts a waiting operation and releases its locks on all shards.
    fn give_up(&mut self, number: usize) {
        for part in 0..self.operations[number].shards.len() {
            self.release(number, part);
        }
    }

    /// Asserts that operations do not overlap on any slot, and that all slots agree on one serial
    /// order.
    fn assert_serial(&self) {
        let mut after: HashMap<usize, Vec<usize>> = HashMap::default();
        let mut earlier: HashMap<usize, usize> = HashMap::default();
        for (slot, history) in &self.histories {
            for pair in history.chunks(2) {
                let [(started, true), (ended, false)] = pair else {
                    panic!("slot {slot:?}: one begins before the other ends: {history:?}");
                };
                assert_eq!(started, ended, "slot {slot:?}: {history:?}");
            }
            let order: Vec<_> = history.iter().step_by(2).map(|(number, _)| *number).collect();
            order.iter().for_each(|number| _ = earlier.entry(*number).or_default());
            for pair in order.windows(2) {
                after.entry(pair[0]).or_default().push(pair[1]);
                *earlier.get_mut(&pair[1]).unwrap() += 1;
            }
        }
        let mut free: Vec<_> = earlier.iter().filter(|(_, n)| **n == 0).map(|e| *e.0).collect();
        let mut sorted = 0;
        while let Some(number) = free.pop() {
            sorted += 1;
            for next in after.get(&number).into_iter().flatten() {
                let left = earlier.get_mut(next).unwrap();
                *left -= 1;
                if *left == 0 {
                    free.push(*next);
                }
            }
        }
        assert_eq!(sorted, earlier.len(), "two slots disagree: {:?}", self.histories);
    }
}
