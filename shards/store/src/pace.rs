//! Yield points: loops, copies and sorts that report their work to [`base::spend`].
//!
//! The shard's proxies may run inside any function of this module. The estimates only decide how
//! often the clock is read, so their order of magnitude suffices.

#![forbid(unsafe_code)]

use std::cmp::Ordering;
use std::ops::Range;

use base::room::{self, Need};
use base::{audit, spend};

use crate::pages;

/// Bytes that are copied or scanned between two yield points.
pub const PIECE_BYTES: usize = 32 << 10;
/// Length from which a copy has yield points. The loop around a shorter one accounts for it.
const MIN_PACED_BYTES: usize = 256;
/// Items that are dropped between two yield points.
const DROPPED_ITEMS: usize = 256;
/// Memory that [`free`] returns to the allocator at once. Unmapping it takes about 50 us.
const FREED_BYTES: usize = 1 << 20;
/// Sizes at which a vector is moved in pieces when it grows, since `realloc` would copy it at once.
/// A larger one nearly always has a mapping of its own, which grows without a copy.
const PIECEWISE_GROWTH_SIZES: Range<usize> = (128 << 10)..(16 << 20);
/// The room that [`keep_room`] leaves for appends without a yield point.
const ROOM_BYTES: usize = 512;
/// Bytes of a source whose pages [`transfer`] returns at once. A shorter source keeps them.
pub const DISCARDED_BYTES: usize = 256 << 10;
/// Bytes may exist twice for a moment if the node has spare room for this many copies. Other shards may
/// be copying, too.
const SPARE_COPIES: usize = 16;

const ITEM_NS: u64 = 100;
const LOOKUP_NS: u64 = 400;
const COMPARISON_NS: u64 = 15;
const DIGEST_NS_PER_BYTE: u64 = 2;
/// The speed of a copy into fresh pages.
const BYTES_PER_NS: usize = 2;

/// Reports a simple step for one item, such as decoding it.
#[inline(always)]
pub fn item() {
    spend(ITEM_NS);
}

/// Reports the search for one item in a tree or table, or an allocation.
#[inline(always)]
pub fn lookup() {
    spend(LOOKUP_NS);
}

/// Reports a copy or scan of `len` bytes.
#[inline(always)]
pub fn bytes(len: usize) {
    spend((len / BYTES_PER_NS) as u64);
}

/// Reports a checksum or digest of `len` bytes.
#[inline(always)]
pub fn hashed_bytes(len: usize) {
    spend(len as u64 * DIGEST_NS_PER_BYTE);
}

/// Iterates with a yield point for each item.
#[inline]
#[allow(clippy::manual_inspect)] // unlike `inspect`, `map` lets `collect` allocate exactly
pub fn each<I: IntoIterator>(items: I) -> impl Iterator<Item = I::Item> {
    items.into_iter().map(|next| {
        item();
        next
    })
}

/// Splits bytes into pieces, with a yield point before each.
pub fn pieces(all: &[u8]) -> impl Iterator<Item = &[u8]> {
    all.chunks(PIECE_BYTES).inspect(|piece| bytes(piece.len()))
}

/// Like [`pieces`], for a checksum or digest.
pub fn hashed_pieces(all: &[u8]) -> impl Iterator<Item = &[u8]> {
    all.chunks(PIECE_BYTES).inspect(|piece| hashed_bytes(piece.len()))
}

/// Like [`Vec::reserve`], with yield points while a long buffer is moved.
#[inline]
pub fn reserve(out: &mut Vec<u8>, additional: usize) {
    #[cold]
    fn grow(out: &mut Vec<u8>, additional: usize) {
        // Rarely, a large buffer lies in a heap, and `realloc` copies it.
        let is_remapped =
            out.len() >= PIECEWISE_GROWTH_SIZES.end && room::has(Need::Spare, out.len());
        if out.len() < PIECEWISE_GROWTH_SIZES.start || is_remapped {
            return out.reserve(additional);
        }

        let capacity = (out.len() + additional).max(2 * out.capacity());
        audit::resized(out.capacity(), capacity);

        let mut larger = audit::exempt(|| Vec::with_capacity(capacity));
        transfer(&mut larger, out);
        free_buffer(std::mem::replace(out, larger));
    }

    if out.capacity() - out.len() < additional {
        grow(out, additional);
    }
}

/// The bytes that exist twice for a moment if `out` grows by `additional` and then [keeps room](keep_room).
pub fn growth_copy(out: &Vec<u8>, additional: usize) -> usize {
    let must_grow = out.capacity() - out.len() < additional + ROOM_BYTES;

    if must_grow && out.len() < PIECEWISE_GROWTH_SIZES.end { out.len() } else { 0 }
}

/// Grows a long buffer that is nearly full, so that the next short appends need not.
#[inline(always)]
pub fn keep_room(out: &mut Vec<u8>) {
    if out.len() >= PIECEWISE_GROWTH_SIZES.start {
        reserve(out, ROOM_BYTES);
    }
}

/// Like [`Vec::push`], with yield points while a long vector is moved.
#[inline]
pub fn push<T>(items: &mut Vec<T>, item: T) {
    #[cold]
    fn grow<T>(items: &mut Vec<T>) {
        if !PIECEWISE_GROWTH_SIZES.contains(&size_of_val(items.as_slice())) {
            return;
        }

        let mut smaller = std::mem::replace(items, Vec::with_capacity(2 * items.len()));
        items.extend(each(smaller.drain(..)));
        free_buffer(smaller);
    }

    if items.len() == items.capacity() {
        grow(items);
    }
    items.push(item);
}

/// Like [`Vec::extend_from_slice`].
#[inline(always)]
pub fn extend(out: &mut Vec<u8>, source: &[u8]) {
    #[inline(never)]
    fn extend_long(out: &mut Vec<u8>, source: &[u8]) {
        reserve(out, source.len());
        pieces(source).for_each(|piece| out.extend_from_slice(piece));
    }

    if source.len() < MIN_PACED_BYTES {
        out.extend_from_slice(source);
    } else {
        extend_long(out, source);
    }
}

/// Like [`extend`], for a `source` that is no longer needed. If room is short, its pages return to the
/// system while it is copied, so that a move needs no room. Its contents are then lost.
#[inline(always)]
pub fn transfer(out: &mut Vec<u8>, source: &mut [u8]) {
    #[inline(never)]
    fn transfer_long(out: &mut Vec<u8>, source: &mut [u8]) {
        audit::exempt(|| reserve(out, source.len()));
        if can_afford_copy(source.len()) {
            return extend(out, source);
        }

        for start in (0..source.len()).step_by(DISCARDED_BYTES) {
            let end = source.len().min(start + DISCARDED_BYTES);
            extend(out, &source[start..end]);

            // A page at the border belongs to two steps.
            pages::discard(&mut source[start.saturating_sub(DISCARDED_BYTES)..end]);
        }
    }

    if source.len() < MIN_PACED_BYTES {
        out.extend_from_slice(source);
    } else {
        transfer_long(out, source);
    }
}

/// If room is short, returns the pages of the `consumed` range of a buffer that is being copied in small
/// parts. Their contents are then lost.
pub fn discard(buffer: &mut [u8], consumed: Range<usize>) {
    if !can_afford_copy(buffer.len()) {
        pages::discard(&mut buffer[consumed]);
    }
}

fn can_afford_copy(len: usize) -> bool {
    len < DISCARDED_BYTES || room::left(Need::Spare) / SPARE_COPIES > len
}

/// Like [`slice::to_vec`].
pub fn to_vec(source: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(source.len());
    extend(&mut copy, source);
    copy
}

/// Like [`slice::copy_from_slice`].
#[inline(always)]
pub fn copy(target: &mut [u8], source: &[u8]) {
    #[inline(never)]
    fn copy_long(target: &mut [u8], source: &[u8]) {
        assert_eq!(target.len(), source.len(), "a copy has the length of its source");
        for (target, piece) in target.chunks_mut(PIECE_BYTES).zip(pieces(source)) {
            target.copy_from_slice(piece);
        }
    }

    if source.len() < MIN_PACED_BYTES {
        target.copy_from_slice(source);
    } else {
        copy_long(target, source);
    }
}

/// Like [`Vec::resize`].
#[inline]
pub fn resize<T: Copy>(items: &mut Vec<T>, len: usize, filler: T) {
    #[cold]
    fn grow<T: Copy>(items: &mut Vec<T>, len: usize, filler: T) {
        items.reserve(len - items.len());
        while items.len() < len {
            bytes(PIECE_BYTES);
            items.resize(len.min(items.len() + PIECE_BYTES / size_of::<T>()), filler);
        }
    }

    if len > items.len() + PIECE_BYTES / size_of::<T>() {
        grow(items, len, filler);
    } else {
        items.resize(len, filler);
    }
}

/// Whether two byte strings are equal.
pub fn equal(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && pieces(left).eq(right.chunks(PIECE_BYTES))
}

/// Like [`slice::sort_by`].
pub fn sort_by<T>(items: &mut [T], mut compare: impl FnMut(&T, &T) -> Ordering) {
    items.sort_by(|a, b| {
        spend(COMPARISON_NS);
        compare(a, b)
    });
}

/// Like [`slice::sort_unstable_by`].
pub fn sort_unstable_by<T>(items: &mut [T], mut compare: impl FnMut(&T, &T) -> Ordering) {
    items.sort_unstable_by(|a, b| {
        spend(COMPARISON_NS);
        compare(a, b)
    });
}

/// Drops a vector: its items a few at a time, and its own memory in pieces.
#[inline]
pub fn free<T>(items: Vec<T>) {
    #[cold]
    fn free_long<T>(mut items: Vec<T>) {
        let max_spare = FREED_BYTES / size_of::<T>().max(1);
        let step = if std::mem::needs_drop::<T>() { DROPPED_ITEMS } else { max_spare };

        items.shrink_to(items.len() + max_spare);
        while items.len() > step {
            items.truncate(items.len() - step);
            sort_freed_chunks();
            spend(DROPPED_ITEMS as u64 * ITEM_NS);

            if items.capacity() - items.len() >= max_spare {
                items.shrink_to_fit();
                bytes(FREED_BYTES / 8);
            }
        }
    }

    if items.len() > DROPPED_ITEMS {
        free_long(items);
    }
}

/// Drops a vector whose items need no work, and returns its memory in pieces.
#[inline]
pub fn free_buffer<T>(buffer: Vec<T>) {
    #[cold]
    fn free_long<T>(mut buffer: Vec<T>) {
        let step = FREED_BYTES.div_ceil(size_of::<T>());

        buffer.clear();
        for capacity in (step..buffer.capacity()).step_by(step).rev() {
            buffer.shrink_to(capacity);
            bytes(FREED_BYTES / 8);
        }
    }

    if buffer.capacity() * size_of::<T>() > FREED_BYTES {
        free_long(buffer);
    }
}

/// Lets glibc sort the chunks that have been freed since its last long allocation. Otherwise a later
/// one sorts up to 10,000 of them, which takes milliseconds.
pub fn sort_freed_chunks() {
    const UNCACHED_BYTES: usize = 2 << 10;

    drop(std::hint::black_box(Vec::<u8>::with_capacity(UNCACHED_BYTES)));
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use base::quota::{Clock, Quota, with_pause, with_quota};
    use base::time::Nanos;

    use super::*;

    /// Calls `pause` at each yield point of `work`.
    fn at_each_yield_point(mut pause: impl FnMut(), work: impl FnOnce()) {
        let mut pause = || {
            pause();
            Nanos(0)
        };
        let quota = Quota { time: Nanos(0), clock: Clock::Estimates };
        with_quota(quota, || with_pause(&mut pause, work));
    }

    #[test]
    fn copies_are_exact_and_yield_for_each_piece() {
        for (len, pieces) in [(0, 0), (255, 0), (256, 1), (PIECE_BYTES, 1), (100_000, 4)] {
            let source: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
            let mut extended = vec![7];
            let mut copied = vec![0; len];

            let mut pauses = 0;
            let work = || {
                extend(&mut extended, &source);
                copy(&mut copied, &source);
            };
            at_each_yield_point(|| pauses += 1, work);

            assert_eq!(pauses, 2 * pieces, "{len}");
            assert!(extended[0] == 7 && extended[1..] == source && copied == source, "{len}");
        }
    }

    #[test]
    fn a_long_buffer_is_moved_in_pieces_when_it_grows() {
        let source: Vec<u8> = (0..8 * PIECE_BYTES).map(|n| (n % 251) as u8).collect();
        let mut buffer = source.clone();

        let mut pauses = 0;
        at_each_yield_point(|| pauses += 1, || (0..2).for_each(|_| keep_room(&mut buffer)));

        assert_eq!(pauses, 8);
        assert_eq!(buffer.capacity(), 2 * source.len());
        assert!(buffer == source);
    }

    fn no_room() -> Option<room::Room> {
        Some(room::Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn without_room_a_move_returns_the_pages_of_its_source() {
        let original: Vec<u8> = (0..3_000_000).map(|n| 1 + (n % 251) as u8).collect();
        let mut source = original.clone();
        let mut moved = original.clone();

        transfer(&mut Vec::new(), &mut source);
        assert!(source == original, "with room, the pages stay for the next use");

        room::with_source(no_room, || transfer(&mut moved, &mut source[1..]));
        assert!(moved == [&original[..], &original[1..]].concat());

        let kept = source.iter().filter(|byte| **byte != 0).count();
        assert!(source[0] == original[0] && kept < DISCARDED_BYTES, "{kept}");
    }

    #[test]
    fn a_long_vector_is_moved_with_yield_points_when_it_grows() {
        let count = PIECEWISE_GROWTH_SIZES.start / size_of::<usize>();
        let mut items = Vec::new();

        let mut pauses = 0;
        at_each_yield_point(|| pauses += 1, || (0..=count).for_each(|n| push(&mut items, n)));

        assert_eq!(pauses, count);
        assert!(items.into_iter().eq(0..=count));
    }

    #[test]
    fn an_empty_buffer_is_freed_in_pieces() {
        let buffer = Vec::<u8>::with_capacity(4 * FREED_BYTES);

        let mut pauses = 0;
        at_each_yield_point(|| pauses += 1, || free_buffer(buffer));

        assert_eq!(pauses, 3);
    }

    #[test]
    fn resizing_and_comparing_reach_the_last_piece() {
        let mut bytes = vec![1];
        resize(&mut bytes, 100_000, 2);
        assert!(bytes.len() == 100_000 && bytes[0] == 1 && bytes[99_999] == 2);

        let mut other = bytes.clone();
        assert!(equal(&bytes, &other) && !equal(&bytes, &other[1..]));
        other[99_999] = 3;
        assert!(!equal(&bytes, &other));
    }

    #[test]
    fn few_items_are_dropped_between_two_yield_points() {
        struct Counted<'a>(&'a Cell<usize>);

        impl Drop for Counted<'_> {
            fn drop(&mut self) {
                self.0.set(self.0.get() + 1);
            }
        }

        let dropped = Cell::new(0);
        let items: Vec<_> = (0..10_000).map(|_| Counted(&dropped)).collect();
        let mut gaps = Vec::new();
        at_each_yield_point(|| gaps.push(dropped.take()), || free(items));
        gaps.push(dropped.take());

        assert_eq!(gaps.iter().sum::<usize>(), 10_000);
        assert_eq!(gaps.iter().max(), Some(&DROPPED_ITEMS));
    }
}
