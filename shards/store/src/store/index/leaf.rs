//! An index leaf: a hash table of 64-bit words in cache lines, with one home line per word.
//!
//! ```text
//! word, 64 bits = spilled (1, of the line's first word) | tag (25) | slab pointer (38)
//! line, 64 bytes = 8 words; 0 is an empty one
//! home line = the tag's low bits scaled to the number of lines: monotone in the tag
//! ```
//!
//! A word whose home line is full goes to the next line with room, wrapping around, and marks each
//! full line as spilled. Marks stay until a rebuild, which follows a resize or as many removals as
//! the leaf has words. Because the home line is monotone in the tag, rebuilding never reads
//! entries, and a scan can resume at a tag after any resize.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;

use crate::store::memory::slab::SLAB_PTR_BITS;

/// Number of 64-bit index entries (words) per cache line.
pub(in crate::store) const LINE_WORDS: usize = 8;
/// Average index entries per cache line at which an index leaf (a small hash table) grows. At this
/// load, a lookup was measured to read at most 1.1 cache lines on average.
pub(in crate::store) const FULL_WORDS: usize = 6;
/// Maximum cache lines per index leaf (a small hash table): 16 KiB, rebuilt in about 5 us. A slot
/// with more keys splits into several leaves.
pub(in crate::store) const MAX_LINES: usize = 256;
/// Number of key hash bits that each entry of the key index stores (its tag).
pub(in crate::store) const TAG_BITS: u32 = 25;

const SPILLED: u64 = 1 << 63;
const TAG_MASK: u64 = ((1 << TAG_BITS) - 1) << SLAB_PTR_BITS;
const SLAB_PTR_MASK: u64 = (1 << SLAB_PTR_BITS) - 1;

const _: () = assert!(1 + TAG_BITS + SLAB_PTR_BITS == 64, "a word is full");
const _: () = assert!(SLAB_PTR_BITS >= 32, "the tag is in the upper half");

/// The bits of a key's hash that the key index stores, to filter candidates before comparing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct Tag(pub(in crate::store) u32);

impl Tag {
    #[inline]
    pub(in crate::store) const fn of_hash(hash: u64) -> Self {
        Self((hash >> (64 - TAG_BITS)) as u32)
    }

    #[inline]
    const fn in_word(self) -> u64 {
        (self.0 as u64) << SLAB_PTR_BITS
    }
}

/// One 64-bit word of the key index, with a key's hash tag and the pointer to its entry. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct IndexEntry(u64);

impl IndexEntry {
    pub(in crate::store) const fn new(tag: Tag, place: u64) -> Self {
        debug_assert!(place != 0 && place <= SLAB_PTR_MASK);
        Self(tag.in_word() | place)
    }

    pub(in crate::store) const fn tag(self) -> Tag {
        Tag(((self.0 & TAG_MASK) >> SLAB_PTR_BITS) as u32)
    }

    pub(in crate::store) const fn place(self) -> u64 {
        self.0 & SLAB_PTR_MASK
    }
}

/// The position of an entry in one hash table of the key index: its cache line, and its offset
/// within that line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct EntryPos {
    pub(in crate::store) line: usize,
    pub(in crate::store) word: usize,
}

/// The cache line at which the lookup of a key with the hash bits `tag` starts, in a hash table of
/// `lines` cache lines that is indexed by the low `bits` bits of the tag.
#[inline]
pub(in crate::store) fn home(tag: Tag, bits: u32, lines: usize) -> usize {
    let low = u64::from(tag.0) & ((1 << bits) - 1);
    ((low * lines as u64) >> bits) as usize
}

/// The smallest value of a key hash's low `bits` bits that maps to the cache line `line` of a hash
/// table with `lines` cache lines. For `line == lines`, one more than the largest value.
pub(in crate::store) fn first_of_line(line: usize, bits: u32, lines: usize) -> u64 {
    ((line as u64) << bits).div_ceil(lines as u64)
}

/// Returns a bitmask of the index entries in a cache line that have this tag (hash bits); tag 0
/// also matches empty entries.
///
/// Branch-free, because an entry's position is unpredictable. Compares only the upper 32 bits, so
/// that the compiler handles four entries at a time.
#[inline(always)]
fn matching(line: &[u64; LINE_WORDS], tag: Tag) -> u32 {
    const UPPER_MASK: u32 = (TAG_MASK >> 32) as u32;
    let wanted = (tag.in_word() >> 32) as u32;
    let mut upper = [0u32; LINE_WORDS];
    for (upper, bits) in upper.iter_mut().zip(line) {
        *upper = (bits >> 32) as u32 & UPPER_MASK;
    }
    let mut mask = 0;
    for (n, upper) in upper.into_iter().enumerate() {
        mask |= if upper == wanted { 1 << n } else { 0 };
    }
    mask
}

/// Finds the index entry with this tag (hash bits) for which `is_match` holds.
#[inline]
pub(in crate::store) fn find(
    lines: &[[u64; LINE_WORDS]],
    bits: u32,
    tag: Tag,
    mut is_match: impl FnMut(u64) -> bool,
) -> Option<EntryPos> {
    let mut line = home(tag, bits, lines.len());
    for _ in 0..lines.len() {
        let words = &lines[line];
        let mut mask = matching(words, tag);
        while mask != 0 {
            let word = mask.trailing_zeros() as usize;
            let place = words[word] & SLAB_PTR_MASK;
            if place != 0 && is_match(place) {
                return Some(EntryPos { line, word });
            }
            mask &= mask - 1;
        }
        if words[0] & SPILLED == 0 {
            return None;
        }
        line = if line + 1 == lines.len() { 0 } else { line + 1 };
    }
    None
}

/// The first index entry with matching hash bits in the cache line where the lookup starts, for
/// prefetching.
#[inline(always)]
pub(in crate::store) fn candidate(lines: &[[u64; LINE_WORDS]], bits: u32, tag: Tag) -> Option<u64> {
    let words = &lines[home(tag, bits, lines.len())];
    let mask = matching(words, tag);
    let place = words[mask.trailing_zeros() as usize % LINE_WORDS] & SLAB_PTR_MASK;
    (mask != 0 && place != 0).then_some(place)
}

/// Inserts an entry into one hash table of the key index, given as its cache lines. The table must
/// not be full.
pub(in crate::store) fn insert(lines: &mut [[u64; LINE_WORDS]], bits: u32, new: IndexEntry) {
    let count = lines.len();
    let mut line = home(new.tag(), bits, count);
    for _ in 0..count {
        let words = &mut lines[line];
        if let Some(free) = words.iter_mut().find(|bits| **bits & !SPILLED == 0) {
            *free |= new.0;
            return;
        }
        words[0] |= SPILLED;
        line = if line + 1 == count { 0 } else { line + 1 };
    }
    unreachable!("a leaf grows before it is full");
}

/// Removes an index entry. Its cache line's overflow flag stays set, because lookups of entries in
/// later lines may depend on it.
pub(in crate::store) fn remove(lines: &mut [[u64; LINE_WORDS]], at: EntryPos) {
    lines[at.line][at.word] &= SPILLED;
}

/// Replaces the slab pointer in an index entry.
pub(in crate::store) fn replace(lines: &mut [[u64; LINE_WORDS]], at: EntryPos, place: u64) {
    let word = &mut lines[at.line][at.word];
    *word = *word & !SLAB_PTR_MASK | place;
}

/// Iterates over the index entries in a cache line.
pub(in crate::store) fn words(line: &[u64; LINE_WORDS]) -> impl Iterator<Item = IndexEntry> {
    line.iter().map(|bits| IndexEntry(bits & !SPILLED)).filter(|word| word.0 != 0)
}

/// Copies the slab pointers of a cache line's index entries to the start of `out`, and returns
/// their number. Branch-free, because the positions of the entries are unpredictable.
#[inline]
pub(in crate::store) fn places(line: &[u64; LINE_WORDS], out: &mut [u64; LINE_WORDS]) -> usize {
    let mut len = 0;
    for word in line {
        out[len % LINE_WORDS] = word & SLAB_PTR_MASK;
        len += usize::from(word & SLAB_PTR_MASK != 0);
    }
    len
}

/// The index entries that hash to the cache line `line`, including those that overflowed into later
/// lines.
pub(in crate::store) fn homed_at(
    lines: &[[u64; LINE_WORDS]],
    bits: u32,
    line: usize,
    mut visit: impl FnMut(IndexEntry),
) {
    let mut at = line;
    for _ in 0..lines.len() {
        for word in words(&lines[at]) {
            if home(word.tag(), bits, lines.len()) == line {
                visit(word);
            }
        }
        if lines[at][0] & SPILLED == 0 {
            return;
        }
        at = if at + 1 == lines.len() { 0 } else { at + 1 };
    }
}

/// The cache lines that can hold index entries with their home in `homes`: these lines, and those
/// into which they have overflowed.
pub(in crate::store) fn lines_holding(
    lines: &[[u64; LINE_WORDS]],
    homes: RangeInclusive<usize>,
) -> impl Iterator<Item = &[u64; LINE_WORDS]> + Clone {
    let (before, after) = lines.split_at(*homes.start());
    let (wrapped, own) = (after.iter().chain(before), homes.end() - homes.start());
    let spilled = wrapped.clone().skip(own).take_while(|line| line[0] & SPILLED != 0).count();
    wrapped.take(own + spilled + 1)
}

/// The number of cache lines for a hash table of the key index with `words` entries. Sizes grow in
/// steps of about an eighth.
pub(in crate::store) fn lines_for(words: usize) -> usize {
    let least = (words + 1).div_ceil(FULL_WORDS).max(1);
    if least <= 16 {
        return least;
    }
    let step = 1 << (least.ilog2() - 3);
    least.next_multiple_of(step).min(MAX_LINES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn home_and_first_of_line_agree() {
        for lines in [1, 2, 3, 7, 96, 256] {
            for bits in [9, 17, TAG_BITS] {
                for line in 0..lines {
                    let first = first_of_line(line, bits, lines) as u32;
                    assert_eq!(home(Tag(first), bits, lines), line);
                    if line > 0 {
                        assert_eq!(home(Tag(first - 1), bits, lines), line - 1);
                    }
                }
            }
        }
    }

    proptest! {
        /// Checks one hash table of the key index against a `Vec` model, with removals and
        /// overflowing cache lines.
        #[test]
        #[ignore = "ci: slow"]
        fn behaves_like_a_list(
            lines in 1..6usize,
            steps in prop::collection::vec((0..3u8, 0..12u32, any::<usize>()), 1..200),
        ) {
            let bits = 4; // few homes, so that lines crowd
            let mut leaf = vec![[0; LINE_WORDS]; lines];
            let mut model: Vec<IndexEntry> = Vec::new();
            for (n, (kind, tag, pick)) in steps.into_iter().enumerate() {
                if kind > 0 && model.len() < lines * LINE_WORDS {
                    let word = IndexEntry::new(Tag(tag), n as u64 + 1);
                    insert(&mut leaf, bits, word);
                    model.push(word);
                } else if !model.is_empty() {
                    let word = model.swap_remove(pick % model.len());
                    let at = find(&leaf, bits, word.tag(), |place| place == word.place());
                    remove(&mut leaf, at.expect("in the model, so in the leaf"));
                }
                for word in &model {
                    prop_assert!(find(&leaf, bits, word.tag(), |p| p == word.place()).is_some());
                }
                let mut seen = Vec::new();
                for line in 0..lines {
                    homed_at(&leaf, bits, line, |word| seen.push(word.place()));
                }
                let mut expect: Vec<_> = model.iter().map(|word| word.place()).collect();
                seen.sort_unstable();
                expect.sort_unstable();
                prop_assert_eq!(seen, expect);
            }
        }
    }
}
