//! A sorted copy-on-write map from names to bytes, for a million small entries.
//!
//! Entries are packed into parts of a few kilobytes, so the overhead per entry is a few bytes.
//! Clones share their parts, and a write copies only one part.
//!
//! ```text
//! part    | length | name | length | value | length | name | length | value | ...
//! starts  ^                                ^
//! parts   | prefix of the part's first name | part | ...
//! ```

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Maximum entries per chunk of the map. Together with the byte limit, it bounds what one write
/// copies.
const MAX_ENTRIES: usize = 128;
const MAX_BYTES: usize = 16 << 10;

/// A sorted copy-on-write map from names to bytes. Entries are packed into chunks, which clones
/// share.
#[derive(Clone, Default)]
pub struct PackedMap {
    /// The map's chunks of packed entries, in name order. No chunk is empty.
    parts: Arc<Vec<IndexedPart>>,
    len: usize,
}

/// A chunk of the map with the prefix of its first name, so that a search dereferences few chunks.
#[derive(Clone)]
struct IndexedPart {
    begin: u128,
    part: Arc<Part>,
}

#[derive(Clone, Default)]
struct Part {
    starts: Vec<u32>,
    bytes: Vec<u8>,
}

impl fmt::Debug for PackedMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl PartialEq for PackedMap {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && (self.is_shared_with(other) || self.iter().eq(other.iter()))
    }
}

impl Eq for PackedMap {}

/// Appends a number as an LEB128 varint.
pub fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number > 0x7f {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Consumes a varint that [`put_number`] wrote.
pub fn take_number(bytes: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    while let Some((byte, rest)) = bytes.split_first() {
        *bytes = rest;
        number |= u64::from(byte & 0x7f).unbounded_shl(shift);
        shift += 7;
        if byte & 0x80 == 0 {
            break;
        }
    }
    number
}

/// Appends a length-prefixed byte string.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Consumes a length-prefixed byte string.
pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let length = take_number(bytes) as usize;
    let (taken, rest) = bytes.split_at(length.min(bytes.len()));
    *bytes = rest;
    taken
}

impl Part {
    fn len(&self) -> usize {
        self.starts.len()
    }

    fn entry(&self, at: usize) -> (&[u8], &[u8]) {
        let mut rest = &self.bytes[self.starts[at] as usize..];
        (take_bytes(&mut rest), take_bytes(&mut rest))
    }

    fn first(&self) -> &[u8] {
        self.entry(0).0
    }

    /// Binary search: the index of `name`, or its insertion point.
    fn find(&self, name: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        // Names often come in order.
        if high > 0 && self.entry(high - 1).0 < name {
            return Err(high);
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.entry(middle).0.cmp(name) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    fn range(&self, at: usize) -> Range<usize> {
        let end = self.starts.get(at + 1).map_or(self.bytes.len(), |end| *end as usize);
        self.starts[at] as usize..end
    }

    /// Replaces a range of the chunk's bytes with `new`, and adjusts the offsets of the entries
    /// from index `at` on.
    fn replace(&mut self, range: Range<usize>, new: &[u8], at: usize) {
        let more = new.len().saturating_sub(range.len());
        if self.bytes.capacity() < self.bytes.len() + more {
            // Doubling would leave a quarter of the memory unused.
            self.bytes.reserve_exact(more + self.bytes.len() / 16);
        }
        for start in &mut self.starts[at..] {
            *start = (*start as usize + new.len() - range.len()) as u32;
        }
        self.bytes.splice(range, new.iter().copied());
    }

    fn is_full(&self) -> bool {
        self.len() > MAX_ENTRIES || (self.bytes.len() > MAX_BYTES && self.len() > 1)
    }

    /// Keeps the entries before `at`, and returns the others.
    fn split_off(&mut self, at: usize) -> Self {
        let begin = self.starts[at];
        let bytes = self.bytes[begin as usize..].to_vec();
        let starts = self.starts[at..].iter().map(|start| start - begin).collect();
        self.bytes.truncate(begin as usize);
        self.starts.truncate(at);
        self.bytes.shrink_to_fit();
        self.starts.shrink_to_fit();
        Self { starts, bytes }
    }
}

/// The first 16 bytes of a name as a number. Comparing these agrees with the order of the names,
/// except for ties.
fn begin(name: &[u8]) -> u128 {
    let mut letters = [0; 16];
    let length = name.len().min(letters.len());
    letters[..length].copy_from_slice(&name[..length]);
    u128::from_be_bytes(letters)
}

impl IndexedPart {
    fn new(part: Part) -> Self {
        Self { begin: begin(part.first()), part: part.into() }
    }

    /// Whether `name` belongs in this chunk of the map or in a later one.
    fn is_up_to(&self, name: &[u8], name_begin: u128) -> bool {
        match self.begin.cmp(&name_begin) {
            Ordering::Equal => self.part.first() <= name,
            order => order.is_lt(),
        }
    }
}

fn name(bytes: &[u8]) -> &str {
    // Cannot fail: names are inserted as `&str`.
    std::str::from_utf8(bytes).unwrap_or_default()
}

impl PackedMap {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Index of the chunk of the map that would contain `name`.
    fn part(&self, name: &[u8]) -> usize {
        let begin = begin(name);
        // Names often come in order.
        if self.parts.last().is_some_and(|last| last.is_up_to(name, begin)) {
            return self.parts.len() - 1;
        }
        self.parts.partition_point(|indexed| indexed.is_up_to(name, begin)).saturating_sub(1)
    }

    /// Returns the value of a name.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let IndexedPart { part, .. } = self.parts.get(self.part(name.as_bytes()))?;
        part.find(name.as_bytes()).ok().map(|at| part.entry(at).1)
    }

    /// All entries by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        Cursor::new(self).map(|(key, value)| (name(key), value))
    }

    /// The entries whose names sort after `name`.
    pub fn iter_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a> {
        let mut cursor = Cursor { parts: &self.parts[self.part(name.as_bytes())..], at: 0 };
        while cursor.entry().is_some_and(|(key, _)| key <= name.as_bytes()) {
            cursor.next();
        }
        cursor.map(|(key, value)| (self::name(key), value))
    }

    /// Inserts or replaces a value.
    pub fn insert(&mut self, name: &str, value: &[u8]) {
        let mut new = Vec::with_capacity(name.len() + value.len() + 4);
        put_bytes(name.as_bytes(), &mut new);
        put_bytes(value, &mut new);
        let at_part = self.part(name.as_bytes());
        let parts = Arc::make_mut(&mut self.parts);
        if parts.is_empty() {
            parts.push(IndexedPart { begin: 0, part: Arc::default() });
        }
        let is_last = at_part + 1 == parts.len();
        let indexed = &mut parts[at_part];
        let part = Arc::make_mut(&mut indexed.part);
        match part.find(name.as_bytes()) {
            Ok(at) => part.replace(part.range(at), &new, at + 1),
            Err(at) => {
                let begin = part.starts.get(at).map_or(part.bytes.len(), |start| *start as usize);
                part.replace(begin..begin, &new, at);
                if part.starts.len() == part.starts.capacity() {
                    part.starts.reserve_exact(8);
                }
                part.starts.insert(at, begin as u32);
                self.len += 1;
                if at == 0 {
                    indexed.begin = self::begin(name.as_bytes());
                }
            }
        }
        if part.is_full() {
            // For sorted inserts, split at the end so that the parts stay full.
            let is_at_end = is_last && part.entry(part.len() - 1).0 == name.as_bytes();
            let middle = if is_at_end { part.len() - 1 } else { part.len() / 2 };
            let rest = part.split_off(middle);
            parts.insert(at_part + 1, IndexedPart::new(rest));
        }
    }

    /// Removes a name, and returns whether it was present.
    pub fn remove(&mut self, name: &str) -> bool {
        let at_part = self.part(name.as_bytes());
        let found = self.parts.get(at_part).map(|indexed| indexed.part.find(name.as_bytes()));
        let Some(Ok(at)) = found else { return false };
        let parts = Arc::make_mut(&mut self.parts);
        let indexed = &mut parts[at_part];
        if indexed.part.len() == 1 {
            parts.remove(at_part);
        } else {
            let part = Arc::make_mut(&mut indexed.part);
            part.replace(part.range(at), &[], at + 1);
            part.starts.remove(at);
            indexed.begin = begin(part.first());
        }
        self.len -= 1;
        true
    }

    fn is_shared_with(&self, other: &Self) -> bool {
        let mut pairs = self.parts.iter().zip(&*other.parts);
        self.parts.len() == other.parts.len()
            && pairs.all(|(own, it)| Arc::ptr_eq(&own.part, &it.part))
    }

    /// Replaces this map's storage with a shared reference to that of `equal`, which has the same
    /// contents, to save memory.
    pub fn share(&mut self, equal: &Self) {
        debug_assert_eq!(self.len, equal.len, "it is equal");
        let parts = Arc::make_mut(&mut self.parts);
        if parts.len() != equal.parts.len() {
            parts.clone_from(&equal.parts);
            return;
        }
        // Keep the list itself unshared, so that the next write need not copy it.
        for (own, theirs) in parts.iter_mut().zip(&*equal.parts) {
            if !Arc::ptr_eq(&own.part, &theirs.part) {
                own.clone_from(theirs);
            }
        }
    }

    /// Calls `see(name, new, old)` for each entry that differs from `before`. Skips chunks that
    /// both maps share.
    pub(crate) fn compare<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a str, Option<&'a [u8]>, Option<&'a [u8]>),
    ) {
        let (mut own, mut old) = (Cursor::new(self), Cursor::new(before));
        loop {
            while own.skips_with(&old) {
                own.skip_part();
                old.skip_part();
            }
            let order = match (own.entry(), old.entry()) {
                (None, None) => return,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((one, _)), Some((other, _))) => one.cmp(other),
            };
            let now = if order.is_le() { own.next() } else { None };
            let then = if order.is_ge() { old.next() } else { None };
            let Some((key, _)) = now.or(then) else { return };
            if now.map(|it| it.1) != then.map(|it| it.1) {
                see(name(key), now.map(|it| it.1), then.map(|it| it.1));
            }
        }
    }
}

/// An iteration position in a [`PackedMap`].
struct Cursor<'a> {
    parts: &'a [IndexedPart],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn new(map: &'a PackedMap) -> Self {
        Self { parts: &map.parts, at: 0 }
    }

    fn entry(&self) -> Option<(&'a [u8], &'a [u8])> {
        self.parts.first().map(|indexed| indexed.part.entry(self.at))
    }

    /// Whether both cursors are at the start of a chunk that their maps share, so that it can be
    /// skipped.
    fn skips_with(&self, other: &Self) -> bool {
        let both = self.parts.first().zip(other.parts.first());
        (self.at, other.at) == (0, 0)
            && both.is_some_and(|(one, it)| Arc::ptr_eq(&one.part, &it.part))
    }

    fn skip_part(&mut self) {
        (self.parts, self.at) = (&self.parts[1..], 0);
    }
}

impl<'a> Iterator for Cursor<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.entry()?;
        self.at += 1;
        if self.at == self.parts[0].part.len() {
            self.skip_part();
        }
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use super::*;

    /// Random operations match a `BTreeMap`, and do not affect earlier clones.
    #[test]
    #[ignore = "ci: slow"]
    fn behaves_like_a_btree_map() {
        let mut rng = fastrand::Rng::with_seed(7);
        let (mut map, mut model) = (PackedMap::default(), BTreeMap::<String, Vec<u8>>::new());
        let mut copies = Vec::new();
        for step in 0..40_000 {
            let name = format!("job-{}", rng.u32(..3_000));
            if rng.u8(..10) < 6 {
                let value =
                    vec![rng.u8(..); rng.usize(..if step % 100 == 0 { 20_000 } else { 90 })];
                map.insert(&name, &value);
                model.insert(name, value);
            } else {
                assert_eq!(map.remove(&name), model.remove(&name).is_some());
            }
            if step % 8_000 == 0 {
                copies.push((map.clone(), model.clone()));
            }
        }
        copies.push((map, model));
        let all = |model: &BTreeMap<String, Vec<u8>>| {
            model.iter().map(|(name, value)| (name.clone(), value.clone())).collect::<Vec<_>>()
        };
        for (map, model) in &copies {
            let seen = map.iter().map(|(name, value)| (name.to_owned(), value.to_vec()));
            assert_eq!(seen.collect::<Vec<_>>(), all(model));
            assert_eq!(map.len(), model.len());
            for n in 0..3_000 {
                let name = format!("job-{n}");
                assert_eq!(map.get(&name), model.get(&name).map(|value| &value[..]));
                let next =
                    model.range::<str, _>((Bound::Excluded(&*name), Bound::Unbounded)).next();
                let seen = map.iter_after(&name).next().map(|(name, _)| name);
                assert_eq!(seen, next.map(|(name, _)| &**name));
            }
        }
        for (map, model) in &copies {
            for (before, old) in &copies {
                let mut differ = Vec::new();
                map.compare(before, |name, now, then| {
                    assert_eq!(now, model.get(name).map(|value| &value[..]));
                    assert_eq!(then, old.get(name).map(|value| &value[..]));
                    differ.push(name.to_owned());
                });
                let names =
                    model.keys().chain(old.keys()).collect::<std::collections::BTreeSet<_>>();
                let expected = names.into_iter().filter(|name| model.get(*name) != old.get(*name));
                assert!(differ.iter().eq(expected));
                assert_eq!(map == before, differ.is_empty());
            }
        }
    }

    #[test]
    fn clones_share_unchanged_data() {
        let mut map = PackedMap::default();
        (0..10_000).for_each(|n| map.insert(&format!("{n:05}"), b"value"));
        assert!(map.parts.len() <= 10_000 / MAX_ENTRIES + 1, "names in order fill the parts");
        let mut copy = map.clone();
        copy.insert("05000", b"other");
        let shared =
            copy.parts.iter().zip(&*map.parts).filter(|(one, it)| Arc::ptr_eq(&one.part, &it.part));
        assert_eq!(shared.count(), map.parts.len() - 1);
        map.insert("05000", b"other");
        map.share(&copy);
        assert!(map.is_shared_with(&copy));
    }

    /// Long common prefixes defeat the prefix index, so lookups must compare whole names.
    #[test]
    fn names_with_long_common_prefixes() {
        let name = |n: u32| format!("{}{n}", "a-long-beginning-".repeat((n % 3) as usize));
        let mut map = PackedMap::default();
        let mut names: Vec<_> = (0..3_000).map(name).collect();
        names.iter().for_each(|name| map.insert(name, name.as_bytes()));
        names.sort_unstable();
        assert!(map.iter().map(|(name, _)| name).eq(names.iter()));
        for (n, name) in names.iter().enumerate() {
            assert_eq!(map.get(name), Some(name.as_bytes()));
            assert!(n % 2 > 0 || map.remove(name));
        }
        assert!(map.iter().map(|(name, _)| name).eq(names.iter().skip(1).step_by(2)));
    }
}
