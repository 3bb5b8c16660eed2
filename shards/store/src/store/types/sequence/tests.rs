//! Tests sequences against a `Vec` model.

use proptest::prelude::*;

use super::*;
use crate::store::types::packed::{self, Length};

/// A test layout with tiny leaves, so that few items make a B+ tree of several levels.
#[derive(Clone, Debug)]
struct Tiny;

impl Items for Tiny {
    type Low = u8;
    const LEAF_BYTES: usize = 24;
    const TWO_WAY: bool = true;

    fn low(item: &[u8]) -> u8 {
        packed::framed(item, 0).first().copied().unwrap_or(0)
    }

    fn end(leaf: &[u8], at: usize) -> usize {
        packed::frame_end(leaf, at)
    }

    fn start(leaf: &[u8], end: usize) -> usize {
        packed::frame_start(leaf, end)
    }
}

/// A test layout of numbers in which equal values must share a leaf.
#[derive(Clone, Debug)]
struct Gather;

impl Items for Gather {
    type Low = u8;
    const LEAF_BYTES: usize = 8;

    fn low(item: &[u8]) -> u8 {
        item[0]
    }

    fn end(_: &[u8], at: usize) -> usize {
        at + 2
    }

    fn inseparable(a: u8, b: u8) -> bool {
        a == b
    }
}

fn insert(sequence: &mut Sequence<Tiny>, rank: usize, text: &[u8]) {
    let at = sequence.by_ref().at(rank);
    let (before, behind) = (Length::before(text.len()), Length::behind(text.len()));
    sequence.insert(at, &[before.bytes(), text, behind.bytes()]);
}

fn texts(sequence: &Sequence<Tiny>) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    sequence.by_ref().walk(Place::default(), |item| {
        all.push(packed::framed(item, 0).to_vec());
        true
    });
    all
}

#[derive(Clone, Debug)]
enum Op {
    Insert { at: prop::sample::Index, items: usize, len: usize },
    Append(usize),
    Prepend(usize),
    Remove { at: prop::sample::Index, items: usize },
    Replace { at: prop::sample::Index, len: usize },
}

fn ops() -> impl Strategy<Value = Op> {
    let at = any::<prop::sample::Index>;
    prop_oneof![
        4 => (at(), 1..60usize, 0..9usize)
            .prop_map(|(at, items, len)| Op::Insert { at, items, len }),
        1 => (at(), 1..6usize).prop_map(|(at, items)| Op::Insert { at, items, len: 400 }),
        1 => (1..300usize).prop_map(Op::Append),
        1 => (1..300usize).prop_map(Op::Prepend),
        3 => (at(), 1..250usize).prop_map(|(at, items)| Op::Remove { at, items }),
        1 => (at(), prop_oneof![0..9usize, Just(400)])
            .prop_map(|(at, len)| Op::Replace { at, len }),
    ]
}

fn apply(op: Op, number: u8, sequence: &mut Sequence<Tiny>, model: &mut Vec<Vec<u8>>) {
    let mut put = |model: &mut Vec<Vec<u8>>, at: usize, len: usize| {
        model.insert(at, vec![number; len]);
        insert(sequence, at, &model[at]);
    };
    match op {
        Op::Insert { at, items, len } => {
            let at = at.index(model.len() + 1);
            (0..items).for_each(|n| put(model, at + n / 2, len));
        }
        Op::Append(items) => (0..items).for_each(|_| put(model, model.len(), 2)),
        Op::Prepend(items) => (0..items).for_each(|_| put(model, 0, 3)),
        Op::Remove { at, items } => {
            let from = at.index(model.len() + 1);
            sequence.remove_range(from, items);
            model.drain(from..(from + items).min(model.len()));
        }
        Op::Replace { at, len } if !model.is_empty() => {
            let at = at.index(model.len());
            model[at] = vec![number; len];
            let place = sequence.by_ref().at(at);
            let (before, behind) = (Length::before(len), Length::behind(len));
            sequence.replace(place, &[before.bytes(), &model[at], behind.bytes()]);
        }
        Op::Replace { .. } => {}
    }
}

proptest! {
    /// Applies random changes to a B+ tree, and checks its order, ranks and traversal in both
    /// directions against a `Vec`, and that all memory is freed in the end.
    #[test]
    #[ignore = "ci: slow"]
    fn behaves_like_a_vector(
        spread_first: bool,
        ops in prop::collection::vec(ops(), 1..25),
    ) {
        let (mut sequence, mut model) = (Sequence::<Tiny>::packed(Vec::new()), Vec::new());
        if spread_first {
            sequence.spread();
        }
        for (number, op) in ops.into_iter().enumerate() {
            apply(op, number as u8, &mut sequence, &mut model);
            if number == 5 {
                sequence.spread();
            }
            let all = sequence.by_ref();
            prop_assert_eq!(texts(&sequence), model.clone());
            prop_assert_eq!(all.len(), model.len());
            let mut back = Vec::new();
            all.walk_back(all.end(), |item| {
                back.push(packed::framed(item, 0).to_vec());
                true
            });
            back.reverse();
            prop_assert!(back == model, "backwards");
            for rank in (0..=model.len()).step_by(1 + model.len() / 50) {
                let place = all.at(rank);
                prop_assert_eq!(all.rank(place), rank);
                let item = all.item(place).map(|item| packed::framed(item, 0));
                prop_assert_eq!(item, model.get(rank).map(Vec::as_slice));
                let before = all.before(place).and_then(|place| all.item(place));
                let expect = rank.checked_sub(1).map(|rank| &model[rank][..]);
                prop_assert_eq!(before.map(|item| packed::framed(item, 0)), expect);
            }
        }
        while sequence.drop_leaf() > 0 {}
        prop_assert_eq!(sequence.bytes(), 0);
    }

    /// In a sorted sequence, `seek` finds the first equal item.
    #[test]
    #[ignore = "ci: slow"]
    fn seek_matches_model(numbers in prop::collection::vec((0..40u8, any::<u8>()), 1..900)) {
        let mut sequence = Sequence::<Gather>::packed(Vec::new());
        sequence.spread();
        let mut model: Vec<u8> = Vec::new();
        for (number, mark) in numbers {
            let place = sequence.by_ref().seek(|low| low.cmp(&number), |item| item[0].cmp(&number));
            let rank = model.partition_point(|other| *other < number);
            prop_assert_eq!(sequence.by_ref().rank(place), rank);
            if mark % 4 == 0 && model.get(rank) == Some(&number) {
                sequence.remove(place);
                model.remove(rank);
            } else {
                sequence.insert(place, &[&[number], &[mark]]);
                model.insert(rank, number);
            }
        }
        let mut all = Vec::new();
        sequence.by_ref().walk(Place::default(), |item| {
            all.push(item[0]);
            true
        });
        prop_assert_eq!(all, model);
    }
}

#[test]
fn sequential_inserts_fill_their_leaves() {
    for at_end in [true, false] {
        let mut sequence = Sequence::<Tiny>::packed(Vec::new());
        sequence.spread();
        let count = 10_000;
        for n in 0..count {
            insert(&mut sequence, if at_end { n } else { 0 }, b"ab");
        }
        // Six items of four bytes a leaf.
        let max = count / 6 * (24 + 64) * 21 / 20;
        assert!(sequence.bytes() < max, "{} of {max}", sequence.bytes());
    }
}

#[test]
fn a_long_item_keeps_its_buffer_when_its_leaf_is_divided() {
    const LONG: usize = 4_000;
    let mut sequence = Sequence::<Tiny>::packed(Vec::new());
    sequence.spread();
    insert(&mut sequence, 0, &[1; LONG]);
    let address = |sequence: &Sequence<Tiny>, rank| {
        let items = sequence.by_ref();
        items.item(items.at(rank)).map(<[u8]>::as_ptr)
    };
    let before = address(&sequence, 0);

    insert(&mut sequence, 0, &[2; LONG]);
    insert(&mut sequence, 1, b"3");
    insert(&mut sequence, 3, &[4; LONG]);

    assert_eq!(address(&sequence, 2), before);
    assert!(texts(&sequence) == [vec![2; LONG], b"3".to_vec(), vec![1; LONG], vec![4; LONG]]);
}
