//! Tests of the lock table, including a comparison with a naive FIFO model.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

pub(super) fn slot(number: u16) -> SlotId {
    SlotId::new(number).unwrap()
}

pub(super) fn op(number: u64) -> OpId {
    OpId { shard: ShardId(0), number }
}

fn set(slots: &[u16]) -> LockRequest {
    LockRequest::Slots(SlotSet::new(slots.iter().map(|n| slot(*n)).collect()).unwrap())
}

/// Runs a script of requests (`A1,2` for slots 1 and 2, `A*` for all, `A!1` to seize) and releases
/// (`-A`). `expect` lists the grants of each step.
#[track_caller]
fn check(script: &str, expect: &str) {
    let (mut locks, mut seen) = (LockTable::default(), Vec::new());
    for word in script.split(' ') {
        let (name, rest) = word.split_at(1);
        let granted = match (name, rest) {
            ("-", name) => {
                let mut granted = Vec::new();
                locks.release(op(name.as_bytes()[0].into()), &mut granted);
                granted.iter().map(|op| op.number as u8 as char).collect()
            }
            (name, slots) if slots.starts_with('!') => {
                let slots = match &slots[1..] {
                    "*" => LockRequest::All,
                    slots => set(&slots.split(',').map(|n| n.parse().unwrap()).collect::<Vec<_>>()),
                };
                let granted = locks.seize(op(name.as_bytes()[0].into()), slots);
                if granted { name.into() } else { String::new() }
            }
            (name, "*") => {
                let granted = locks.request(op(name.as_bytes()[0].into()), LockRequest::All);
                if granted { name.into() } else { String::new() }
            }
            (name, slots) => {
                let slots: Vec<u16> = slots.split(',').map(|n| n.parse().unwrap()).collect();
                let granted = locks.request(op(name.as_bytes()[0].into()), set(&slots));
                if granted { name.into() } else { String::new() }
            }
        };
        seen.push(if granted.is_empty() { ".".to_owned() } else { granted });
    }
    assert_eq!(seen.join(" "), expect);
}

#[test]
fn first_come_first_served() {
    check("A1 B1 C1 -A -B -C", "A . . B C .");
    check("A1,2 B2,3 C3,4 D4 E9 -A -B -C", "A . . . E B C D");
    check("A1 B1 C1 -B -A", "A . . . C");
    check("A1 B1,2 C2 D2 -B -C", "A . . . C D");
    check("A1,2 B2 C1 -A", "A . . BC");
    check("A5,9,5 B9 -A", "A . B");
}

#[test]
fn a_request_for_all_slots_is_a_barrier() {
    check("A* B1 C2 -A", "A . . BC");
    check("A1 B2 C* D3 -A -B -C", "A B . . . C D");
    check("A1 B* C* D1 -A -B -C -D", "A . . . B C D .");
    check("A1 B* C1 D2 -B -A", "A . . . D C");
    check("A* B* C1 -B -A", "A . . . C");
    check("A* B1 C2 -C -A", "A . . . B");
}

#[test]
fn seizing_overtakes_waiters() {
    check("A1,2 B1,3 C!3 -A -C", "A . C . B");
    check("A1 B1 C!1 -A -C", "A . . C B");
    check("A1,2 B1,3 D* C!3 -A -C -B", "A . . C . B D");
    check("A!* B1 -A", "A . B");
    check("A!1,2 B2 C3 -A", "A . C B");
}

#[test]
fn only_granted_slots_are_locked() {
    let mut locks = LockTable::default();
    assert!(locks.is_idle() && !locks.is_locked(slot(0)));
    assert!(locks.request(op(1), set(&[0, 63, 64, 16383])));
    assert!(!locks.is_idle());
    for (number, held) in [(0, true), (1, false), (63, true), (64, true), (16383, true)] {
        assert_eq!(locks.is_locked(slot(number)), held, "slot {number}");
    }
    assert!(!locks.request(op(2), LockRequest::All));
    assert!(!locks.is_locked(slot(1)), "a request that waits has locked nothing");
    let mut granted = Vec::new();
    locks.release(op(1), &mut granted);
    assert_eq!(granted, [op(2)]);
    assert!(locks.is_locked(slot(1)) && !locks.is_idle());
    locks.release(op(2), &mut granted);
    assert!(locks.is_idle() && !locks.is_locked(slot(1)) && !locks.is_locked(slot(0)));
}

#[test]
fn sets_are_sorted_deduplicated_and_non_empty() {
    assert_eq!(SlotSet::new(Vec::new()), None);
    let set = SlotSet::new([5, 1, 5, 3].map(slot).into()).unwrap();
    assert_eq!(set.as_slice(), [1, 3, 5].map(slot));
}

#[test]
fn releasing_an_unknown_op_is_ignored() {
    let (mut locks, mut granted) = (LockTable::default(), Vec::new());
    locks.release(op(1), &mut granted);
    locks.request(op(2), set(&[1]));
    locks.release(op(1), &mut granted);
    assert_eq!((locks.granted(), locks.waiting(), granted.len()), (1, 0, 0));
}

#[test]
#[should_panic(expected = "duplicate lock request")]
fn an_operation_does_not_wait_for_itself() {
    let mut locks = LockTable::default();
    locks.request(op(1), set(&[1]));
    locks.request(op(1), set(&[1]));
}

/// The slots of a request, or `None` for all slots.
pub(super) type Requested = Option<BTreeSet<u16>>;

fn lock_request(requested: &Requested) -> LockRequest {
    requested
        .as_ref()
        .map_or(LockRequest::All, |slots| set(&slots.iter().copied().collect::<Vec<_>>()))
}

fn share(a: &Requested, b: &Requested) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => !a.is_disjoint(b),
        _ => true,
    }
}

pub(super) fn requested(slots: u16) -> impl Strategy<Value = Requested> {
    prop_oneof![
        12 => prop::collection::btree_set(0..slots, 1..5).prop_map(Some),
        1 => Just(None),
    ]
}

/// The reference model: a list of requests in arrival order.
#[derive(Default)]
struct Line(Vec<(OpId, Requested, bool)>);

impl Line {
    /// Grants each lock request that conflicts with no earlier one, and returns the newly granted
    /// operations.
    fn grant(&mut self) -> Vec<OpId> {
        let mut granted = Vec::new();
        for i in 0..self.0.len() {
            let (earlier, rest) = self.0.split_at_mut(i);
            let (op, requested, is_granted) = &mut rest[0];
            if !*is_granted && !earlier.iter().any(|(_, other, _)| share(requested, other)) {
                *is_granted = true;
                granted.push(*op);
            }
        }
        granted
    }

    fn holds(&self, slot: u16) -> bool {
        let held =
            |requested: &Requested| requested.as_ref().is_none_or(|slots| slots.contains(&slot));
        self.0.iter().any(|(_, requested, granted)| *granted && held(requested))
    }
}

proptest! {
    #[test]
    #[ignore = "ci: slow"]
    fn locks_are_granted_as_in_a_plain_list(
        steps in prop::collection::vec(
            prop_oneof![
                requested(12).prop_map(Ok),
                any::<prop::sample::Index>().prop_map(Err),
            ],
            1..120,
        ),
    ) {
        let (mut locks, mut line) = (LockTable::default(), Line::default());
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Ok(requested) => {
                    let op = op(number as u64);
                    let granted = locks.request(op, lock_request(&requested));
                    line.0.push((op, requested, false));
                    prop_assert_eq!(line.grant(), if granted { vec![op] } else { vec![] });
                }
                Err(index) => {
                    if line.0.is_empty() {
                        continue;
                    }
                    let (op, ..) = line.0.remove(index.index(line.0.len()));
                    let mut granted = vec![op]; // release must only append
                    locks.release(op, &mut granted);
                    prop_assert_eq!(&granted[1..], line.grant());
                }
            }
            let granted = line.0.iter().filter(|(.., granted)| *granted).count();
            prop_assert_eq!(locks.granted(), granted);
            prop_assert_eq!(locks.waiting(), line.0.len() - granted);
            prop_assert_eq!(locks.is_idle(), granted == 0);
            for number in 0..13 {
                prop_assert_eq!(locks.is_locked(slot(number)), line.holds(number));
            }
        }
    }
}
