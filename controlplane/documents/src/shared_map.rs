//! A sorted copy-on-write map, for up to millions of small entries.
//!
//! Entries are split into shared chunks, and a write copies only its own chunk. Changing one of ten
//! thousand documents, or finding that change, therefore touches only a few dozen entries.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

/// Maximum entries per chunk. A write copies one chunk, and a pointer to each other chunk.
const MAX_CHUNK_LEN: usize = 64;
/// Number of entries by which a chunk grows. Doubling would waste a quarter of the memory.
const GROWTH: usize = MAX_CHUNK_LEN / 8;

#[derive(Clone)]
struct Chunk<K, V> {
    /// A lower bound of the keys, so that a search reads the entries of only one chunk.
    bound: K,
    entries: Arc<Vec<(K, V)>>,
}

/// A sorted copy-on-write map whose clones share their unchanged chunks of entries.
#[derive(Clone)]
pub struct SharedMap<K, V> {
    /// The chunks in key order. None is empty.
    chunks: Arc<Vec<Chunk<K, V>>>,
    len: usize,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { chunks: Arc::default(), len: 0 }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut is_equal = self.len == other.len;
        if is_equal {
            self.compare(other, |_, now, then| is_equal &= now == then);
        }
        is_equal
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The index of the chunk to which a key belongs, and the result of the search in that chunk.
    fn locate<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(usize, Result<usize, usize>)>
    where
        K: Borrow<Q>,
    {
        let index = self.chunks.partition_point(|it| it.bound.borrow() <= key).saturating_sub(1);
        let entries = &self.chunks.get(index)?.entries;
        Some((index, entries.binary_search_by(|entry| entry.0.borrow().cmp(key))))
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.locate(key)?;
        Some(&self.chunks[chunk].entries[at.ok()?].1)
    }

    /// The entry with the lowest key.
    pub fn first(&self) -> Option<&(K, V)> {
        self.chunks.first()?.entries.first()
    }

    /// The entry with the highest key below `key`.
    pub fn last_before(&self, key: &K) -> Option<&(K, V)> {
        let (chunk, Ok(at) | Err(at)) = self.locate(key)?;
        let in_chunk = self.chunks[chunk].entries[..at].last();
        in_chunk.or_else(|| self.chunks[..chunk].last()?.entries.last())
    }

    /// All entries by key.
    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.entries.iter())
    }

    /// All entries by key. Each chunk that no clone shares is freed once it has been read.
    pub fn into_entries(self) -> impl Iterator<Item = (K, V)>
    where
        K: Clone,
        V: Clone,
    {
        let chunks = Arc::unwrap_or_clone(self.chunks).into_iter();
        chunks.flat_map(|chunk| Arc::unwrap_or_clone(chunk.entries))
    }

    /// The entries from `key` on.
    pub fn iter_from<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a (K, V)> + use<'a, K, V> {
        let (chunk, Ok(at) | Err(at)) = self.locate(key).unwrap_or((0, Ok(0)));
        self.chunks[chunk..].iter().flat_map(|chunk| chunk.entries.iter()).skip(at)
    }

    /// Calls `see(key, new, old)` for each key of either map. Skips chunks that both maps share,
    /// since they are equal.
    pub fn compare<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a K, Option<&'a V>, Option<&'a V>),
    ) {
        let (mut own, mut old) = (Cursor(&self.chunks, 0), Cursor(&before.chunks, 0));
        loop {
            while own.is_where(&old) {
                (own, old) = (Cursor(&own.0[1..], 0), Cursor(&old.0[1..], 0));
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
            see(key, now.map(|it| &it.1), then.map(|it| &it.1));
        }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    fn entries_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[chunk].entries)
    }

    /// The value of a key, in a chunk that no clone shares.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, at) = self.locate(key)?;
        let at = at.ok()?;
        Some(&mut self.entries_mut(chunk)[at].1)
    }

    /// Inserts a value, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.locate(&key) {
            Some((chunk, Ok(at))) => {
                return Some(std::mem::replace(&mut self.entries_mut(chunk)[at].1, value));
            }
            Some((chunk, Err(at))) if at < MAX_CHUNK_LEN => self.insert_at(chunk, at, key, value),
            // Ascending keys leave full chunks behind.
            full => {
                let index = full.map_or(0, |(chunk, _)| chunk + 1);
                let chunk = Chunk { bound: key.clone(), entries: Arc::new(vec![(key, value)]) };
                Arc::make_mut(&mut self.chunks).insert(index, chunk);
            }
        }

        self.len += 1;
        None
    }

    fn insert_at(&mut self, index: usize, at: usize, key: K, value: V) {
        let chunks = Arc::make_mut(&mut self.chunks);
        let chunk = &mut chunks[index];
        if key < chunk.bound {
            chunk.bound = key.clone();
        }

        let entries = Arc::make_mut(&mut chunk.entries);
        if entries.len() == entries.capacity() {
            entries.reserve_exact(GROWTH);
        }
        entries.insert(at, (key, value));

        if entries.len() > MAX_CHUNK_LEN {
            let upper = entries.split_off(MAX_CHUNK_LEN / 2);
            entries.shrink_to_fit();
            chunks.insert(index + 1, Chunk { bound: upper[0].0.clone(), entries: upper.into() });
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.locate(key)?;
        let at = at.ok()?;
        let entries = self.entries_mut(chunk);
        let (_, value) = entries.remove(at);

        if entries.is_empty() {
            Arc::make_mut(&mut self.chunks).remove(chunk);
        } else if 4 * entries.len() < entries.capacity() {
            entries.shrink_to_fit();
        }

        self.len -= 1;
        Some(value)
    }
}

/// An iteration position in the map: the remaining chunks, and an index into the first.
struct Cursor<'a, K, V>(&'a [Chunk<K, V>], usize);

impl<'a, K, V> Cursor<'a, K, V> {
    fn entry(&self) -> Option<&'a (K, V)> {
        self.0.first().map(|chunk| &chunk.entries[self.1])
    }

    fn next(&mut self) -> Option<&'a (K, V)> {
        let entry = self.entry()?;
        self.1 += 1;
        if self.1 == self.0[0].entries.len() {
            *self = Self(&self.0[1..], 0);
        }
        Some(entry)
    }

    /// Whether both cursors are at the start of a chunk that their maps share.
    fn is_where(&self, other: &Self) -> bool {
        let both = self.0.first().zip(other.0.first());
        (self.1, other.1) == (0, 0)
            && both.is_some_and(|(one, it)| Arc::ptr_eq(&one.entries, &it.entries))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Random operations match a `BTreeMap`, and do not affect earlier clones.
    #[test]
    #[ignore = "ci: slow"]
    fn behaves_like_a_btree_map() {
        let mut rng = fastrand::Rng::with_seed(7);
        let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
        let mut copies = vec![(map.clone(), model.clone())];
        for step in 0..20_000 {
            let key = rng.u32(..2_000);
            // Inserts dominate at first, removals at the end.
            if rng.u32(..20_000) > step {
                let value = rng.u8(..4);
                assert_eq!(map.insert(key, value), model.insert(key, value));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            if step % 4_000 == 0 {
                copies.push((map.clone(), model.clone()));
            }
        }
        copies.push((map, model));
        for (map, model) in &copies {
            assert!(map.iter().copied().eq(model.clone()) && map.len() == model.len());
            assert!((0..2_000).all(|key| map.get(&key) == model.get(&key)));
            for key in 0..2_000 {
                let below = model.range(..key).next_back().map(|it| it.0);
                assert_eq!(map.last_before(&key).map(|it| &it.0), below);
                let from = model.range(key..).take(70).map(|it| it.0);
                assert!(map.iter_from(&key).take(70).map(|it| &it.0).eq(from));
            }
            for (before, old) in &copies {
                let mut differ = Vec::new();
                map.compare(before, |key, now, then| {
                    assert_eq!((now, then), (model.get(key), old.get(key)));
                    differ.extend((now != then).then_some(*key));
                });
                let expected = (0..2_000).filter(|key| model.get(key) != old.get(key));
                assert!(differ.iter().copied().eq(expected));
                assert_eq!(map == before, differ.is_empty());
            }
        }
    }

    #[test]
    fn a_change_copies_one_chunk() {
        let mut map = SharedMap::default();
        (0..10_000).for_each(|key| _ = map.insert(key, 0));
        assert_eq!(
            map.chunks.len(),
            10_000_usize.div_ceil(MAX_CHUNK_LEN),
            "in order they are full"
        );
        let mut copy = map.clone();
        copy.insert(5_000, 1);
        let shared = copy
            .chunks
            .iter()
            .zip(&*map.chunks)
            .filter(|(one, it)| Arc::ptr_eq(&one.entries, &it.entries));
        assert_eq!(shared.count(), map.chunks.len() - 1);
    }

    /// The memory of a waiting task depends on this.
    #[test]
    fn chunks_have_little_spare_capacity() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut map = SharedMap::default();
        (0..20_000).for_each(|_| _ = map.insert(rng.u64(..), ()));

        let capacity: usize = map.chunks.iter().map(|chunk| chunk.entries.capacity()).sum();
        assert!(capacity < map.len() + map.len() / 8, "{capacity}");
    }
}
