//! An ordered sequence with lookup by rank or by comparison: a counted B+ tree with packed leaves.
//!
//! [`Items`] defines the item encoding and the order. Each operation touches only one leaf and the
//! nodes above it.
//!
//! ```text
//! root -> leaf                                           while the sequence is small
//! root -> node: up to 64 x (low, count, below) -> node .. -> leaf: items, 1 KiB at most
//! ```
//!
//! `low` is the sort key of the first item in a subtree. A small leaf merges with its neighbour,
//! but nodes are removed only when empty, which is enough to keep the tree balanced (Johnson,
//! Shasha: B-trees with inserts and deletes, 1993).

#![forbid(unsafe_code)]

mod change;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::hint::select_unpredictable;
use std::marker::PhantomData;

use crate::pace;

/// Maximum height of the B+ tree, in levels of inner nodes. Never reached in practice, since a
/// split leaves each node with 32 children.
const MAX_HEIGHT: usize = 8;

/// The encoding and order of the items in the leaves of a B+ tree.
pub(in crate::store) trait Items {
    /// The sort key, or a prefix of it, that inner nodes store for each subtree.
    type Low: Copy + Default + PartialEq;
    /// Size in bytes above which a B+ tree leaf splits, excluding the allocator's one-word header.
    const LEAF_BYTES: usize;
    /// Whether a leaf can be traversed backwards ([`Items::start`]) as fast as forwards
    /// ([`Items::end`]).
    const TWO_WAY: bool = false;
    /// Whether the sort key that inner nodes store ([`Items::Low`]) alone determines the order of
    /// items.
    const LOW_DECIDES: bool = false;
    /// Size of every item if it is fixed, which allows binary search. Otherwise 0.
    const SIZE: usize = 0;

    /// Extracts the sort key of the item at the start of `item`.
    fn low(item: &[u8]) -> Self::Low;

    /// The end offset of the item at offset `at`.
    fn end(leaf: &[u8], at: usize) -> usize;

    /// The start offset of the item that ends at `end`.
    fn start(leaf: &[u8], end: usize) -> usize {
        let (mut start, mut next) = (0, Self::end(leaf, 0));
        while next < end {
            (start, next) = (next, Self::end(leaf, next));
        }
        start
    }

    /// Whether two adjacent items with these sort keys must stay in the same leaf.
    fn inseparable(_: Self::Low, _: Self::Low) -> bool {
        false
    }
}

/// One child of an inner node.
#[derive(Clone, Debug)]
struct Branch<L> {
    low: L,
    /// Number of items in the subtree.
    count: usize,
    below: Below<L>,
}

#[derive(Debug)]
enum Below<L> {
    Leaf(Vec<u8>),
    Node(Box<Node<L>>),
}

impl<L: Clone> Clone for Below<L> {
    fn clone(&self) -> Self {
        pace::lookup();
        match self {
            Self::Leaf(leaf) => Self::Leaf(super::packed::copy(leaf)),
            Self::Node(node) => Self::Node(node.clone()),
        }
    }
}

const _: () = assert!(size_of::<Branch<f64>>() == 40, "the enum tag takes no extra space");

#[derive(Debug)]
struct Node<L>(Vec<Branch<L>>);

/// The first and last leaf of each node keep their capacity, since loading reserves a whole leaf at
/// the growing end.
impl<L: Clone> Clone for Node<L> {
    fn clone(&self) -> Self {
        let copy_branch = |(index, branch): (usize, &Branch<L>)| match &branch.below {
            Below::Leaf(leaf) if index == 0 || index + 1 == self.0.len() => {
                let mut copy = Vec::with_capacity(leaf.capacity());
                pace::extend(&mut copy, leaf);

                Branch { low: branch.low.clone(), count: branch.count, below: Below::Leaf(copy) }
            }
            _ => branch.clone(),
        };

        Self(self.0.iter().enumerate().map(copy_branch).collect())
    }
}

/// A counted B+ tree of packed items.
#[derive(Debug)]
pub(in crate::store) struct Sequence<I: Items> {
    root: Below<I::Low>,
    /// Total size in bytes of the items in the B+ tree.
    content: usize,
    /// Memory of the leaves, including allocator and node overhead.
    bytes: usize,
}

/// A borrowed sequence of items: a B+ tree, or the single buffer of a small collection.
#[derive(Debug)]
pub(in crate::store) struct SequenceRef<'a, I: Items> {
    root: BelowRef<'a, I::Low>,
    kind: PhantomData<I>,
}

#[derive(Debug)]
enum BelowRef<'a, L> {
    Leaf(&'a [u8]),
    Node(&'a Node<L>),
}

impl<L> Clone for BelowRef<'_, L> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<L> Copy for BelowRef<'_, L> {}

impl<I: Items> Clone for SequenceRef<'_, I> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<I: Items> Copy for SequenceRef<'_, I> {}

impl<L> Below<L> {
    fn by_ref(&self) -> BelowRef<'_, L> {
        match self {
            Self::Leaf(leaf) => BelowRef::Leaf(leaf),
            Self::Node(node) => BelowRef::Node(node),
        }
    }
}

/// A position in a B+ tree of items (`Sequence`). Any change of the tree invalidates it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct Place {
    /// The index of the child taken at each level of the B+ tree.
    steps: [u8; MAX_HEIGHT],
    /// Offset within the leaf.
    offset: usize,
}

impl Place {
    /// The position at another offset in the same leaf.
    fn with(self, offset: usize) -> Self {
        Self { steps: self.steps, offset }
    }
}

/// The yield point before the items in `len` bytes of a leaf are visited.
#[inline]
pub(super) fn pace_leaf(len: usize) {
    const NS_PER_BYTE: u64 = 8;
    base::spend(len as u64 * NS_PER_BYTE);
}

/// Number of items in a leaf.
fn count<I: Items>(leaf: &[u8]) -> usize {
    if let Some(items) = leaf.len().checked_div(I::SIZE) {
        return items;
    }
    let (mut at, mut n) = (0, 0);
    while at < leaf.len() {
        (at, n) = (I::end(leaf, at), n + 1);
    }
    n
}

impl<'a, I: Items> SequenceRef<'a, I> {
    /// Views the items of a small collection, which are packed into one buffer, as a sequence.
    pub(in crate::store) fn packed(leaf: &'a [u8]) -> Self {
        Self { root: BelowRef::Leaf(leaf), kind: PhantomData }
    }

    /// Number of items.
    pub(in crate::store) fn len(self) -> usize {
        match self.root {
            BelowRef::Leaf(leaf) => count::<I>(leaf),
            BelowRef::Node(node) => node.0.iter().map(|branch| branch.count).sum(),
        }
    }

    /// Whether the sequence has no items.
    pub(in crate::store) fn is_empty(self) -> bool {
        self.first().is_empty()
    }

    /// The first leaf, which starts with the first item.
    pub(in crate::store) fn first(self) -> &'a [u8] {
        self.leaf(Place::default())
    }

    /// The leaf that contains `place`.
    fn leaf(self, place: Place) -> &'a [u8] {
        let (mut below, mut height) = (self.root, 0);
        loop {
            below = match below {
                BelowRef::Leaf(leaf) => return leaf,
                // The tree is never deeper than `MAX_HEIGHT`.
                BelowRef::Node(node) => node.0[usize::from(place.steps[height])].below.by_ref(),
            };
            height += 1;
        }
    }

    /// Finds the first item that is not less than a target. `by_low` compares a sort key with the
    /// target, and `by_item` a whole item.
    #[inline]
    pub(in crate::store) fn seek(
        self,
        by_low: impl Fn(I::Low) -> Ordering,
        by_item: impl Fn(&'a [u8]) -> Ordering,
    ) -> Place {
        pace::lookup();

        let (mut place, mut below) = (Place::default(), self.root);
        for step in &mut place.steps {
            let BelowRef::Node(node) = below else { break };
            let not_after = |branch: &'a Branch<I::Low>| match by_low(branch.low) {
                order if I::LOW_DECIDES => order != Ordering::Greater,
                Ordering::Equal => {
                    let below = Self { root: branch.below.by_ref(), kind: PhantomData };
                    by_item(below.first()) != Ordering::Greater
                }
                other => other == Ordering::Less,
            };
            let (mut n, mut left) = (0, node.0.len());
            while left > 1 {
                let middle = n + left / 2;
                // Both outcomes are equally likely, so a branch would be mispredicted half of the
                // time.
                n = select_unpredictable(not_after(&node.0[middle]), middle, n);
                left -= left / 2;
            }
            *step = n as u8;
            below = node.0[n].below.by_ref();
        }
        if let BelowRef::Leaf(leaf) = below {
            if let Some(items) = leaf.len().checked_div(I::SIZE) {
                let (mut before, mut behind) = (0, items);
                while before < behind {
                    let middle = before.midpoint(behind);
                    match by_item(&leaf[middle * I::SIZE..]) {
                        Ordering::Less => before = middle + 1,
                        _ => behind = middle,
                    }
                }
                return place.with(before * I::SIZE);
            }
            while place.offset < leaf.len() && by_item(&leaf[place.offset..]) == Ordering::Less {
                place.offset = I::end(leaf, place.offset);
            }
        }
        place
    }

    /// The position of the item at `rank`, or the end position if there is none.
    pub(in crate::store) fn at(self, rank: usize) -> Place {
        pace::lookup();

        let (mut place, mut below) = (Place::default(), self.root);
        let (mut left, mut all) = (rank, None);
        for step in &mut place.steps {
            let BelowRef::Node(node) = below else { break };
            let mut n = 0;
            while n + 1 < node.0.len() && left >= node.0[n].count {
                left -= node.0[n].count;
                n += 1;
            }
            *step = n as u8;
            all = Some(node.0[n].count);
            below = node.0[n].below.by_ref();
        }
        let BelowRef::Leaf(leaf) = below else { return place };
        if I::SIZE > 0 {
            return place.with((left * I::SIZE).min(leaf.len()));
        }
        match all {
            Some(all) if I::TWO_WAY && left > all / 2 => {
                place.offset = leaf.len();
                for _ in left..all {
                    place.offset = I::start(leaf, place.offset);
                }
            }
            _ => {
                while left > 0 && place.offset < leaf.len() {
                    place.offset = I::end(leaf, place.offset);
                    left -= 1;
                }
            }
        }
        place
    }

    /// Number of items before `place`.
    pub(in crate::store) fn rank(self, place: Place) -> usize {
        let (mut before, mut below) = (0, self.root);
        for step in place.steps {
            let BelowRef::Node(node) = below else { break };
            let n = usize::from(step);
            before += node.0[..n].iter().map(|branch| branch.count).sum::<usize>();
            below = node.0[n].below.by_ref();
        }
        match below {
            BelowRef::Leaf(leaf) => before + count::<I>(&leaf[..place.offset]),
            BelowRef::Node(_) => before,
        }
    }

    /// The position after the last item.
    pub(in crate::store) fn end(self) -> Place {
        let (mut place, mut below) = (Place::default(), self.root);
        for step in &mut place.steps {
            let BelowRef::Node(node) = below else { break };
            *step = node.0.len() as u8 - 1;
            below = node.0[usize::from(*step)].below.by_ref();
        }
        if let BelowRef::Leaf(leaf) = below {
            place.offset = leaf.len();
        }
        place
    }

    /// The start of the next leaf, or the end of the previous one.
    fn neighbour(self, place: Place, forward: bool) -> Option<Place> {
        let (mut next, mut below, mut turn) = (place, self.root, None);
        for (level, step) in place.steps.into_iter().enumerate() {
            let BelowRef::Node(node) = below else { break };
            let n = usize::from(step);
            if if forward { n + 1 < node.0.len() } else { n > 0 } {
                turn = Some((level, node));
            }
            below = node.0[n].below.by_ref();
        }
        let (level, node) = turn?;
        let step = if forward { place.steps[level] + 1 } else { place.steps[level] - 1 };
        next.steps[level] = step;
        let mut below = node.0[usize::from(step)].below.by_ref();
        for step in &mut next.steps[level + 1..] {
            let BelowRef::Node(node) = below else { break };
            *step = if forward { 0 } else { node.0.len() as u8 - 1 };
            below = node.0[usize::from(*step)].below.by_ref();
        }
        next.offset = match below {
            BelowRef::Leaf(leaf) if !forward => leaf.len(),
            _ => 0,
        };
        Some(next)
    }

    /// Normalizes a position at the end of a leaf to the start of the next leaf.
    pub(in crate::store) fn settled(self, place: Place) -> Place {
        if place.offset < self.leaf(place).len() {
            return place;
        }
        self.neighbour(place, true).unwrap_or(place)
    }

    /// The item at `place`, or `None` at the end.
    #[inline]
    pub(in crate::store) fn item(self, place: Place) -> Option<&'a [u8]> {
        let (mut leaf, mut at) = (self.leaf(place), place.offset);
        if at >= leaf.len() {
            let place = self.neighbour(place, true)?;
            (leaf, at) = (self.leaf(place), place.offset);
        }
        (at < leaf.len()).then(|| &leaf[at..I::end(leaf, at)])
    }

    /// The position after the item at `place`.
    pub(in crate::store) fn after(self, place: Place) -> Place {
        let place = self.settled(place);
        let leaf = self.leaf(place);
        if place.offset == leaf.len() {
            return place;
        }
        place.with(I::end(leaf, place.offset))
    }

    /// The position of the item before `place`, or `None` at the start.
    pub(in crate::store) fn before(self, place: Place) -> Option<Place> {
        let place = if place.offset > 0 { place } else { self.neighbour(place, false)? };
        let leaf = self.leaf(place);
        if place.offset == 0 { None } else { Some(place.with(I::start(leaf, place.offset))) }
    }

    /// Visits the items from `from` on, until `visit` returns `false`.
    pub(in crate::store) fn walk(self, from: Place, mut visit: impl FnMut(&'a [u8]) -> bool) {
        let mut place = Some(from);
        while let Some(here) = place {
            let (leaf, mut at) = (self.leaf(here), here.offset);
            pace_leaf(leaf.len() - at);
            while at < leaf.len() {
                let end = I::end(leaf, at);
                if !visit(&leaf[at..end]) {
                    return;
                }
                at = end;
            }
            place = self.neighbour(here, true);
        }
    }

    /// All items in order. Unlike [`SequenceRef::walk`], it can advance beside another sequence.
    pub(in crate::store) fn in_order(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        let mut place = Place::default();
        let mut leaf = self.leaf(place);
        let mut start = place.offset;

        std::iter::from_fn(move || {
            while start >= leaf.len() {
                place = self.neighbour(place, true)?;
                leaf = self.leaf(place);
                start = place.offset;
                pace_leaf(leaf.len());
            }

            let end = I::end(leaf, start);
            let item = &leaf[start..end];
            start = end;
            Some(item)
        })
    }

    /// Visits the items before `from` in reverse, until `visit` returns `false`.
    pub(in crate::store) fn walk_back(self, from: Place, mut visit: impl FnMut(&'a [u8]) -> bool) {
        debug_assert!(I::TWO_WAY, "each step would begin at the start of the leaf");
        let mut place = Some(from);
        while let Some(here) = place {
            let (leaf, mut end) = (self.leaf(here), here.offset);
            pace_leaf(end);
            while end > 0 {
                let start = I::start(leaf, end);
                if !visit(&leaf[start..end]) {
                    return;
                }
                end = start;
            }
            place = self.neighbour(here, false);
        }
    }
}
