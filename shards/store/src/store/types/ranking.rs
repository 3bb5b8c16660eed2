//! The order of a sorted set: by score, then by member bytes.
//!
//! Defines the score encoding, the inline layout of a small sorted set, and the search for range
//! bounds in either form.
//!
//! ```text
//! member of a small set = frame of: u8 n | the first n bytes of the score | name
//! ```
//!
//! Trailing zero bytes of a score are omitted, which shortens integers: 1,000,000 takes four.

#![forbid(unsafe_code)]

use std::cmp::Ordering;

use super::packed::{Length, frame_end, frame_start, framed};
use super::sequence::{Items, Place, Sequence, SequenceRef};
use crate::pace;

/// The layout of a small sorted set that is stored inside its key's entry.
#[derive(Clone, Debug)]
pub(in crate::store) struct Small;

impl Items for Small {
    type Low = f64;
    const LEAF_BYTES: usize = usize::MAX;
    const TWO_WAY: bool = true;

    fn low(item: &[u8]) -> f64 {
        read(item).0
    }

    fn end(leaf: &[u8], at: usize) -> usize {
        frame_end(leaf, at)
    }

    fn start(leaf: &[u8], end: usize) -> usize {
        frame_start(leaf, end)
    }
}

/// An encoded score: a length byte, then the big-endian bytes without trailing zeroes.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Code([u8; 9]);

impl Code {
    pub(in crate::store) fn of(score: f64) -> Self {
        let bits = score.to_bits();
        let len = 8 - (bits.trailing_zeros() / 8).min(8) as u8;
        let mut code = [len; 9];
        code[1..].copy_from_slice(&bits.to_be_bytes());
        Self(code)
    }

    pub(in crate::store) fn bytes(&self) -> &[u8] {
        &self.0[..=usize::from(self.0[0])]
    }
}

/// Decodes a score and the member name that follows it.
#[inline]
pub(in crate::store) fn decode(content: &[u8]) -> (f64, &[u8]) {
    let len = usize::from(content[0]);
    let bits = match content.first_chunk::<9>() {
        Some([_, all @ ..]) => {
            let kept = u64::MAX.checked_shl(64 - 8 * len as u32).unwrap_or(0);
            u64::from_be_bytes(*all) & kept
        }
        None => {
            let mut bits = [0; 8];
            bits[..len].copy_from_slice(&content[1..=len]);
            u64::from_be_bytes(bits)
        }
    };
    (f64::from_bits(bits), &content[1 + len..])
}

/// Decodes the score and name of a member of a small sorted set.
#[inline]
pub(in crate::store) fn read(item: &[u8]) -> (f64, &[u8]) {
    decode(framed(item, 0))
}

/// Inserts a member into a small sorted set, in order.
pub(in crate::store) fn insert(order: &mut Sequence<Small>, score: f64, name: &[u8]) {
    let place = place_of(order.by_ref(), read, score, name);
    let code = Code::of(score);
    let len = code.bytes().len() + name.len();
    let (before, behind) = (Length::before(len), Length::behind(len));
    order.insert(place, &[before.bytes(), code.bytes(), name, behind.bytes()]);
}

/// Appends a member to the bytes of a small sorted set. It must be the last in order.
pub(in crate::store) fn append(bytes: &mut Vec<u8>, score: f64, name: &[u8]) {
    let code = Code::of(score);
    let len = code.bytes().len() + name.len();

    for part in [Length::before(len).bytes(), code.bytes(), name, Length::behind(len).bytes()] {
        bytes.extend_from_slice(part);
    }
}

fn by_number(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).unwrap_or(Ordering::Equal) // there is no NaN among scores
}

/// Sorts scores with their members into the order of a sorted set.
pub fn sort(members: &mut [(f64, &[u8])]) {
    pace::sort_unstable_by(members, |a, b| by_number(a.0, b.0).then_with(|| a.1.cmp(b.1)));
}

/// A range bound in a sorted set: a position between two members.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Edge<'a> {
    /// The position before the first member.
    First,
    /// The position after the last member.
    Last,
    /// The position before the first member with this score, or after the last if `behind`.
    Score {
        /// The score of the bound.
        score: f64,
        /// Whether the position follows the members with this score.
        behind: bool,
    },
    /// A lexicographic range bound: the position before this member, or after it if `behind`.
    /// Meaningful only if all members have the same score, as for ZRANGEBYLEX.
    Member {
        /// The member of the bound.
        name: &'a [u8],
        /// Whether the position follows this member.
        behind: bool,
    },
}

/// Finds the position of a range bound in a sorted set's B+ tree. `read` decodes an item's score
/// and member name.
pub(in crate::store) fn seek<'a, I: Items<Low = f64>>(
    order: SequenceRef<'a, I>,
    read: impl Fn(&'a [u8]) -> (f64, &'a [u8]),
    edge: Edge<'_>,
) -> Place {
    let beside = |ordering: Ordering, behind| match ordering {
        Ordering::Equal if behind => Ordering::Less,
        Ordering::Equal => Ordering::Greater,
        other => other,
    };
    match edge {
        Edge::First => Place::default(),
        Edge::Last => order.end(),
        Edge::Score { score, behind } => order.seek(
            |low| beside(by_number(low, score), behind),
            |item| beside(by_number(I::low(item), score), behind),
        ),
        Edge::Member { name, behind } => {
            order.seek(|_| Ordering::Equal, |item| beside(read(item).1.cmp(name), behind))
        }
    }
}

/// Finds the position or insertion point of a member with this score.
#[inline]
pub(in crate::store) fn place_of<'a, I: Items<Low = f64>>(
    order: SequenceRef<'a, I>,
    read: impl Fn(&'a [u8]) -> (f64, &'a [u8]),
    score: f64,
    name: &[u8],
) -> Place {
    let by_item =
        |item: &'a [u8]| by_number(I::low(item), score).then_with(|| read(item).1.cmp(name));
    order.seek(|low| by_number(low, score), by_item)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_lie_in_order_and_scores_keep_all_bits() {
        let scores = [
            f64::NEG_INFINITY,
            -1.5e300,
            -1.0,
            -f64::MIN_POSITIVE,
            0.0,
            f64::from_bits(1),
            0.1,
            1.0,
            1_000_000.0,
            9_007_199_254_740_993.0,
            f64::INFINITY,
        ];
        let mut order = Sequence::packed(Vec::new());
        for (n, score) in scores.iter().enumerate().rev() {
            for name in ["", "b", "a longer member"] {
                insert(&mut order, *score, format!("{n}{name}").as_bytes());
            }
        }
        let mut found = Vec::new();
        order.by_ref().walk(Place::default(), |item| {
            let (score, name) = read(item);
            found.push((score.to_bits(), name.to_vec()));
            true
        });
        let names = ["", "a longer member", "b"];
        let expect: Vec<(u64, Vec<u8>)> = scores
            .iter()
            .enumerate()
            .flat_map(|(n, score)| names.map(|name| (score.to_bits(), format!("{n}{name}").into())))
            .collect();
        assert_eq!(found, expect);
    }
}
