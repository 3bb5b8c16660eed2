//! A small set of integers: a sorted array in which all have the width of the widest.
//!
//! ```text
//! set = u8 width | integers of that many bytes, ascending        no bytes if it is new
//! ```

#![forbid(unsafe_code)]

use super::element::{read_integer, width_of};
use super::packed::splice;

/// A borrowed set of integers.
#[derive(Clone, Copy, Debug)]
pub(super) struct IntegerSet<'a> {
    width: usize,
    members: &'a [u8],
}

impl<'a> IntegerSet<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        match bytes.split_first() {
            Some((width, members)) => Self { width: usize::from(*width), members },
            None => Self { width: 1, members: &[] },
        }
    }

    pub(super) fn len(self) -> usize {
        self.members.len() / self.width
    }

    pub(super) fn is_empty(self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn get(self, rank: usize) -> Option<i64> {
        self.members.chunks_exact(self.width).nth(rank).map(read_integer)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = i64> {
        self.members.chunks_exact(self.width).map(read_integer)
    }

    pub(super) fn contains(self, number: i64) -> bool {
        self.get(self.rank(number)) == Some(number)
    }

    /// The number of members below `number`.
    fn rank(self, number: i64) -> usize {
        let mut low = 0;
        let mut high = self.len();

        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle) < Some(number) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// The offset at which `number` is or belongs, and whether it is there.
    fn find(self, number: i64) -> (usize, bool) {
        let rank = self.rank(number);

        (1 + rank * self.width, self.get(rank) == Some(number))
    }
}

/// Adds `number` to the set in `bytes`. Returns whether it is new.
pub(super) fn insert(bytes: &mut Vec<u8>, number: i64) -> bool {
    if bytes.is_empty() {
        bytes.push(width_of(number) as u8);
    } else if width_of(number) > IntegerSet::new(bytes).width {
        *bytes = widened(IntegerSet::new(bytes), width_of(number));
    }

    let set = IntegerSet::new(bytes);
    let width = set.width;
    let (at, is_there) = set.find(number);

    if !is_there {
        splice(bytes, at..at, &[&number.to_le_bytes()[..width]]);
    }
    !is_there
}

/// Removes `number` from the set in `bytes`. Returns whether it was there.
pub(super) fn remove(bytes: &mut Vec<u8>, number: i64) -> bool {
    let set = IntegerSet::new(bytes);
    let width = set.width;
    let (at, is_there) = set.find(number);

    if is_there {
        bytes.drain(at..at + width);
    }
    is_there
}

fn widened(set: IntegerSet<'_>, width: usize) -> Vec<u8> {
    let members = set.iter().flat_map(|number| number.to_le_bytes().into_iter().take(width));

    std::iter::once(width as u8).chain(members).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn members_stay_sorted_while_the_set_widens() {
        let mut bytes = Vec::new();
        let mut expected = BTreeSet::new();

        for bits in 0..64 {
            let limit = i64::MAX >> (63 - bits);
            for number in [limit, !limit, limit / 3] {
                assert_eq!(insert(&mut bytes, number), expected.insert(number));
            }
            assert_eq!(remove(&mut bytes, limit / 2), expected.remove(&(limit / 2)));

            assert!(IntegerSet::new(&bytes).iter().eq(expected.iter().copied()));
            assert_eq!(bytes.len(), 1 + expected.len() * (bits / 8 + 1));
        }

        assert!(IntegerSet::new(&bytes).contains(i64::MIN));
        assert!(!IntegerSet::new(&bytes).contains(i64::MIN + 1));
    }
}
