//! Insertion and removal in a sequence, with splitting and merging of leaves.

#![forbid(unsafe_code)]

use std::marker::PhantomData;
use std::ops::Range;

use super::{Below, Branch, Items, Node, Place, Sequence, SequenceRef, count, pace_leaf};
use crate::pace;
use crate::store::types::packed;

/// Maximum children per B+ tree node.
const FANOUT: usize = 64;
/// Memory overhead of a B+ tree leaf: its entry in the parent node, and the allocator's header.
const LEAF_COST: usize = 64;
/// Memory of a B+ tree's root node, without its entries for the children.
const ROOT_COST: usize = 48;
/// Size of a sequence, in leaves, from which the leaf at a growing end gets its full capacity at once.
const RESERVING_LEAVES: usize = 8;
/// Size from which an item is never copied from one leaf to another, since the node may lack room for
/// a second copy.
const LONG_ITEM_BYTES: usize = if cfg!(test) { 256 } else { 256 << 10 };

const _: () = assert!(FANOUT * 2 <= u8::MAX as usize, "a step fits, before its node divides too");

/// An edit of one B+ tree leaf: a byte range to remove, and the item to insert in its place.
struct Splice<'a> {
    /// The byte range to remove.
    gone: Range<usize>,
    /// Number of items in the removed byte range.
    removed: usize,
    /// The item to insert, as slices to be concatenated. Empty to insert nothing.
    item: &'a [&'a [u8]],
}

impl Splice<'_> {
    /// Size of the inserted item.
    fn len(&self) -> usize {
        self.item.iter().map(|part| part.len()).sum()
    }
}

impl<I: Items> Sequence<I> {
    /// Wraps the items of a small collection, which are packed into one buffer. The buffer does not
    /// split into tree nodes until [`Sequence::spread`] is called.
    pub(in crate::store) fn packed(leaf: Vec<u8>) -> Self {
        Self { content: leaf.len(), bytes: cost(&leaf), root: Below::Leaf(leaf) }
    }

    /// Returns the buffer of a small collection whose items are still packed into one; `Err(self)`
    /// if [`Sequence::spread`] has made it a B+ tree.
    pub(in crate::store) fn into_packed(self) -> Result<Vec<u8>, Self> {
        match self.root {
            Below::Leaf(leaf) => Ok(leaf),
            Below::Node(_) => Err(self),
        }
    }

    /// Size in bytes of a small collection whose items are still packed into one buffer; `None` if
    /// [`Sequence::spread`] has made it a B+ tree.
    pub(in crate::store) fn packed_bytes(&self) -> Option<usize> {
        if let Below::Leaf(leaf) = &self.root { Some(leaf.len()) } else { None }
    }

    /// Total size of the items.
    pub(in crate::store) fn content(&self) -> usize {
        self.content
    }

    /// Memory used, in bytes.
    pub(in crate::store) fn bytes(&self) -> usize {
        match self.root {
            Below::Node(_) if self.bytes > 0 => self.bytes + ROOT_COST,
            _ => self.bytes,
        }
    }

    /// Borrows the sequence for reading.
    pub(in crate::store) fn by_ref(&self) -> SequenceRef<'_, I> {
        SequenceRef { root: self.root.by_ref(), kind: PhantomData }
    }

    /// Converts a small collection's single buffer of items into a B+ tree that splits as it grows.
    pub(in crate::store) fn spread(&mut self) {
        if let Below::Leaf(leaf) = &mut self.root {
            let mut leaf = std::mem::take(leaf);
            let all = count::<I>(&leaf);
            let more = if leaf.len() > I::LEAF_BYTES {
                divide::<I>(&mut leaf, I::LEAF_BYTES * 3 / 4, false)
            } else {
                Vec::new()
            };
            leaf.shrink_to(packed::room(leaf.len()));
            let moved: usize = more.iter().map(|branch| branch.count).sum();
            let low = if leaf.is_empty() { I::Low::default() } else { I::low(&leaf) };
            let first = Branch { low, count: all - moved, below: Below::Leaf(leaf) };
            let branches: Vec<_> = std::iter::once(first).chain(more).collect();
            self.bytes = branches.iter().map(Branch::cost).sum();
            self.root = Below::Node(Box::new(Node(branches)));
            self.divide_root();
        }
    }

    /// Inserts the concatenation of the slices in `item` as a new item, before the item at `at`.
    pub(in crate::store) fn insert(&mut self, at: Place, item: &[&[u8]]) {
        self.splice(at, Splice { gone: at.offset..at.offset, removed: 0, item });
    }

    /// Removes the item at `at`.
    pub(in crate::store) fn remove(&mut self, at: Place) {
        self.replace(at, &[]);
    }

    /// Replaces the item at `at`.
    pub(in crate::store) fn replace(&mut self, at: Place, item: &[&[u8]]) {
        let at = self.by_ref().settled(at);
        let end = I::end(self.by_ref().leaf(at), at.offset);
        self.splice(at, Splice { gone: at.offset..end, removed: 1, item });
    }

    /// Removes up to `items` items, starting at `rank`.
    pub(in crate::store) fn remove_range(&mut self, rank: usize, items: usize) {
        let mut left = items;
        while left > 0 {
            let at = self.by_ref().settled(self.by_ref().at(rank));
            let leaf = self.by_ref().leaf(at);
            let (mut end, mut removed) = (at.offset, 0);
            while end < leaf.len() && removed < left {
                (end, removed) = (I::end(leaf, end), removed + 1);
            }
            if removed == 0 {
                return; // the sequence has ended
            }
            left -= removed;
            pace_leaf(end - at.offset);
            self.splice(at, Splice { gone: at.offset..end, removed, item: &[] });
        }
    }

    fn splice(&mut self, at: Place, change: Splice<'_>) {
        pace::lookup();

        self.content = self.content + change.len() - change.gone.len();
        match &mut self.root {
            Below::Leaf(leaf) => {
                packed::splice(leaf, change.gone, change.item);
                self.bytes = cost(leaf);
            }
            Below::Node(node) => {
                splice_node::<I>(node, &at.steps, &change, &mut self.bytes);
                self.divide_root();
            }
        }
    }

    /// Splits an overfull root, or collapses a root with a single child node.
    fn divide_root(&mut self) {
        let Below::Node(root) = &mut self.root else { return };
        while root.0.len() > FANOUT {
            let mut branches = std::mem::take(&mut root.0).into_iter();
            while branches.len() > 0 {
                root.0.push(Branch::over(branches.by_ref().take(FANOUT / 2).collect()));
            }
        }
        if let [Branch { below: Below::Node(only), .. }] = &mut root.0[..] {
            let only = std::mem::take(&mut only.0);
            root.0 = only;
        }
    }

    /// Frees the last leaf, to tear the sequence down in steps. Returns the bytes freed, or 0 if
    /// nothing is left.
    pub(in crate::store) fn drop_leaf(&mut self) -> usize {
        fn last_leaf<L>(node: &mut Node<L>) -> Option<Vec<u8>> {
            while let Some(branch) = node.0.last_mut() {
                let leaf = match &mut branch.below {
                    Below::Leaf(leaf) => Some(std::mem::take(leaf)),
                    Below::Node(next) => last_leaf(next),
                };
                if leaf.is_none() || matches!(branch.below, Below::Leaf(_)) {
                    node.0.pop();
                }
                if leaf.is_some() {
                    return leaf;
                }
            }
            None
        }
        let bytes = match &mut self.root {
            Below::Leaf(leaf) => {
                *leaf = Vec::new();
                self.bytes
            }
            Below::Node(node) => last_leaf(node).map_or(0, |leaf| cost(&leaf)),
        };
        self.bytes -= bytes;
        bytes
    }
}

/// The leaves of a copy may have less spare capacity, so its memory is counted anew.
impl<I: Items> Clone for Sequence<I> {
    fn clone(&self) -> Self {
        let root = self.root.clone();
        let bytes = match &root {
            Below::Leaf(leaf) => cost(leaf),
            Below::Node(node) => node.0.iter().map(Branch::cost).sum(),
        };

        Self { root, content: self.content, bytes }
    }
}

/// Memory used by a leaf.
fn cost(leaf: &Vec<u8>) -> usize {
    leaf.capacity() + LEAF_COST
}

impl<L: Copy> Branch<L> {
    /// Creates an inner B+ tree node with `branches`, at least one, as its children.
    fn over(branches: Vec<Self>) -> Self {
        let count = branches.iter().map(|branch| branch.count).sum();
        Self { low: branches[0].low, count, below: Below::Node(Box::new(Node(branches))) }
    }

    fn of_leaf<I: Items<Low = L>>(leaf: Vec<u8>) -> Self {
        Self { low: I::low(&leaf), count: count::<I>(&leaf), below: Below::Leaf(leaf) }
    }

    /// Memory used by the leaves of this subtree.
    fn cost(&self) -> usize {
        match &self.below {
            Below::Leaf(leaf) => cost(leaf),
            Below::Node(node) => node.0.iter().map(Self::cost).sum(),
        }
    }
}

fn splice_node<I: Items>(
    node: &mut Node<I::Low>,
    steps: &[u8],
    change: &Splice<'_>,
    bytes: &mut usize,
) {
    let n = usize::from(steps[0]);
    let branch = &mut node.0[n];
    branch.count = branch.count + usize::from(!change.item.is_empty()) - change.removed;
    let more = match &mut branch.below {
        Below::Leaf(leaf) => {
            *bytes -= cost(leaf);
            let is_long = leaf.len() >= LONG_ITEM_BYTES && change.len() >= LONG_ITEM_BYTES;
            let more = if is_long && change.removed == 0 {
                insert_long::<I>(leaf, change)
            } else {
                packed::splice(leaf, change.gone.clone(), change.item);
                overflow::<I>(leaf, branch.count, change, *bytes)
            };
            if leaf.len() < leaf.capacity() / 4 && change.removed > 0 {
                leaf.shrink_to(packed::room(leaf.len() * 2));
            }
            *bytes += cost(leaf) + more.iter().map(Branch::cost).sum::<usize>();
            if let Some(low) = (!leaf.is_empty()).then(|| I::low(leaf)) {
                branch.low = low;
            }
            more
        }
        Below::Node(next) => {
            splice_node::<I>(next, &steps[1..], change, bytes);
            branch.low = next.0[0].low;
            if next.0.len() > FANOUT {
                vec![Branch::over(next.0.split_off(next.0.len() / 2))]
            } else {
                Vec::new()
            }
        }
    };
    branch.count -= more.iter().map(|branch| branch.count).sum::<usize>();
    if branch.count == 0 && node.0.len() > 1 {
        *bytes -= node.0.remove(n).cost();
    } else if !more.is_empty() {
        node.0.splice(n + 1..n + 1, more);
    } else if change.removed > 0 {
        merge::<I>(node, n, bytes);
    }
}

/// Inserts a long item beside another one, in a leaf of its own. Returns the new leaves.
#[cold]
fn insert_long<I: Items>(leaf: &mut Vec<u8>, change: &Splice<'_>) -> Vec<Branch<I::Low>> {
    let at = change.gone.start;
    let mut item = Vec::new();
    packed::splice(&mut item, 0..0, change.item);

    let previous = (at > 0).then(|| I::start(leaf, at));
    let mut neighbours = previous.into_iter().chain((at < leaf.len()).then_some(at));
    if neighbours.any(|start| I::inseparable(I::low(&leaf[start..]), I::low(&item))) {
        drop(item);
        packed::splice(leaf, at..at, change.item);
        return Vec::new();
    }

    let bounds = [0, at, leaf.len()];
    let mut leaves = cut(std::mem::take(leaf), &bounds);
    leaves.insert(1, item);
    leaves.retain(|leaf| !leaf.is_empty());

    *leaf = leaves.remove(0);
    leaves.into_iter().map(Branch::of_leaf::<I>).collect()
}

/// Cuts `leaf` at `bounds`, which include both of its ends. The longest part keeps the buffer.
fn cut(mut leaf: Vec<u8>, bounds: &[usize]) -> Vec<Vec<u8>> {
    let ranges: Vec<_> = bounds.windows(2).map(|pair| pair[0]..pair[1]).collect();
    let longest = (0..ranges.len()).max_by_key(|index| ranges[*index].len()).unwrap_or(0);

    let mut parts = vec![Vec::new(); ranges.len()];
    for (index, range) in ranges.iter().enumerate().filter(|(index, _)| *index != longest) {
        packed::splice(&mut parts[index], 0..0, &[&leaf[range.clone()]]);
    }

    leaf.truncate(ranges[longest].end);
    leaf.drain(..ranges[longest].start);
    leaf.shrink_to(packed::room(leaf.len()));

    parts[longest] = leaf;
    parts
}

/// Splits an overfull leaf and returns the new leaves. An item inserted at either end is split off
/// alone, so that sequential inserts leave full leaves. `other_bytes` is the memory of all other leaves.
fn overflow<I: Items>(
    leaf: &mut Vec<u8>,
    items: usize,
    change: &Splice<'_>,
    other_bytes: usize,
) -> Vec<Branch<I::Low>> {
    if leaf.len() <= I::LEAF_BYTES || items < 2 || change.item.is_empty() {
        return Vec::new();
    }

    let reserves = other_bytes / RESERVING_LEAVES >= I::LEAF_BYTES;
    let (start, end) = (change.gone.start, change.gone.start + change.len());
    if end == leaf.len() {
        let more = divide::<I>(leaf, start, reserves);
        shrink::<I>(leaf);
        return more;
    }
    if start == 0 {
        let more = divide::<I>(leaf, end, false);
        // Further inserts at the front will use the capacity, unless a long item has left it.
        if !reserves || leaf.capacity() > I::LEAF_BYTES.saturating_mul(2) {
            shrink::<I>(leaf);
        }
        return more;
    }
    let more = divide::<I>(leaf, leaf.len() / 2, false);
    shrink::<I>(leaf);
    more
}

/// Frees the unused capacity of a leaf that has been split.
fn shrink<I: Items>(leaf: &mut Vec<u8>) {
    let room = packed::room(leaf.len());

    // Shrinking in place after a long item has left would leave a hole in the heap that is just too
    // small for the next such item.
    let is_oversized = leaf.capacity().saturating_sub(room) > I::LEAF_BYTES.saturating_mul(2);
    if is_oversized && leaf.len() < LONG_ITEM_BYTES {
        let mut moved = Vec::with_capacity(room);
        pace::extend(&mut moved, leaf);
        *leaf = moved;
    } else {
        leaf.shrink_to(room);
    }
}

/// Keeps about the first `keep` bytes in `leaf`, and returns the remaining items as new leaves.
/// `overallocate` preallocates the new leaves to the full leaf size.
fn divide<I: Items>(leaf: &mut Vec<u8>, keep: usize, overallocate: bool) -> Vec<Branch<I::Low>> {
    let (mut starts, mut wanted) = (vec![0], keep.max(1));
    let (mut at, mut last) = (0, None);
    while at < leaf.len() {
        let low = I::low(&leaf[at..]);
        let start = starts[starts.len() - 1];
        if at - start >= wanted && last.is_some_and(|last| !I::inseparable(last, low)) {
            starts.push(at);
            pace_leaf(at - start);
            let rest = leaf.len() - at;
            wanted = if rest <= I::LEAF_BYTES { usize::MAX } else { I::LEAF_BYTES * 3 / 4 };
        }
        last = Some(low);
        at = I::end(leaf, at);
    }
    starts.push(leaf.len());

    if starts[1..].windows(2).any(|part| part[1] - part[0] >= LONG_ITEM_BYTES) {
        let mut leaves = cut(std::mem::take(leaf), &starts);
        *leaf = leaves.remove(0);
        return leaves.into_iter().map(Branch::of_leaf::<I>).collect();
    }

    let more = starts[1..].windows(2).map(|part| {
        let part = &leaf[part[0]..part[1]];
        let len = if overallocate { part.len().max(I::LEAF_BYTES) } else { part.len() };
        let mut moved = Vec::with_capacity(packed::room(len));
        pace::extend(&mut moved, part);
        Branch { low: I::low(part), count: count::<I>(part), below: Below::Leaf(moved) }
    });
    let more = more.collect();
    leaf.truncate(starts[1]);
    more
}

/// Merges a small leaf with a neighbour, if both fit in one.
fn merge<I: Items>(node: &mut Node<I::Low>, n: usize, bytes: &mut usize) {
    let size = |n: usize| match node.0.get(n).map(|branch| &branch.below) {
        Some(Below::Leaf(leaf)) => leaf.len(),
        _ => usize::MAX,
    };
    let first = if n + 1 < node.0.len() { n } else { n.saturating_sub(1) };
    let together = size(first).saturating_add(size(first + 1));
    if size(n) >= I::LEAF_BYTES / 4 || together > I::LEAF_BYTES * 3 / 4 {
        return;
    }
    let second = node.0.remove(first + 1);
    *bytes -= second.cost();
    let branch = &mut node.0[first];
    branch.count += second.count;
    if let (Below::Leaf(leaf), Below::Leaf(rest)) = (&mut branch.below, second.below) {
        *bytes -= cost(leaf);
        leaf.extend_from_slice(&rest);
        *bytes += cost(leaf);
    }
}
