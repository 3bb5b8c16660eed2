//! Tests of the index with keys that arrive in the order of their tags.

use super::*;
use crate::store::Hasher;

/// The number of keys that lookups do not find in the key's home line.
fn displaced_keys(index: &Index, slab: &Slab, keys: &[KeyHash]) -> usize {
    let is_displaced = |at: &&KeyHash| {
        let (head, bits) = index.head(at.slot, at.tag());
        let found = index.find(slab, **at, |_| true).expect("the key is in the index");
        found.at.line != leaf::home(at.tag(), bits, head.lines.into())
    };
    keys.iter().filter(is_displaced).count()
}

#[test]
#[ignore = "ci: slow"]
fn an_estimate_keeps_sorted_keys_in_their_home_lines() {
    for count in [1_000, 6_000, 50_000] {
        let (memory, hasher) = (Rc::<Memory>::default(), Hasher::new(1));
        let (mut slab, mut index) = (Slab::new(memory.clone()), Index::unordered(memory));
        let mut keys: Vec<_> =
            (0..count).map(|n| hasher.hash(format!("{{tag}}{n}").as_bytes())).collect();
        keys.sort_by_key(|at| at.tag());
        let entry = slab.allocate(class_of(1)).unwrap();
        index.estimate(keys[0].slot, count);
        for (number, part) in keys.chunks(count / 10).enumerate() {
            part.iter().for_each(|at| index.insert(&mut slab, *at, entry).unwrap());
            let loaded = &keys[..(number + 1) * part.len()];
            let displaced = displaced_keys(&index, &slab, loaded);
            assert!(displaced < loaded.len() / 4, "{displaced} of {}", loaded.len());
        }
        assert_eq!(index.slot_len(keys[0].slot), count);
    }
}

#[test]
fn a_range_of_tags_visits_exactly_its_keys() {
    for count in [1, 12, 250, 5_000] {
        let (memory, hasher) = (Rc::<Memory>::default(), Hasher::new(count));
        let (mut slab, mut index) = (Slab::new(memory.clone()), Index::unordered(memory));
        let keys: Vec<_> =
            (0..count).map(|n| hasher.hash(format!("{{tag}}{n}").as_bytes())).collect();
        let entry = slab.allocate(class_of(1)).unwrap();
        keys.iter().for_each(|at| index.insert(&mut slab, *at, entry).unwrap());
        for parts in [1, 3, 97] {
            for part in 0..parts {
                let bound = |part: u32| (part << TAG_BITS) / parts;
                let (tags, mut visited) = (bound(part)..bound(part + 1), Vec::new());
                index.visit_range(&slab, keys[0].slot, tags.clone(), |tag, _| visited.push(tag));
                let mut expected: Vec<_> =
                    keys.iter().map(|at| at.tag()).filter(|tag| tags.contains(&tag.0)).collect();
                visited.sort_unstable();
                expected.sort_unstable();
                assert_eq!(visited, expected, "{count} keys, {tags:?}");
            }
        }
    }
}
