//! A sorted copy-on-write map.
//!
//! Entries are split into shared chunks, and a write copies only its own chunk. Changing one of ten
//! thousand documents, or finding that change, therefore touches only a few dozen entries.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

/// Maximum entries per chunk of the map. A write copies one chunk, and a pointer to each other
/// chunk.
const MAX_ENTRIES: usize = 128;

type Part<K, V> = Arc<Vec<(K, V)>>;

/// A sorted copy-on-write map whose clones share their unchanged chunks of entries.
#[derive(Clone, Debug)]
pub(crate) struct SharedMap<K, V> {
    /// The map's chunks of entries, in key order. No chunk is empty.
    parts: Arc<Vec<Part<K, V>>>,
    len: usize,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { parts: Arc::default(), len: 0 }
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

impl<K: Ord, V> SharedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the index of the map's chunk that holds `key`, and the key's index or insertion
    /// point within it.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let after = self.parts.partition_point(|part| part[0].0.borrow() <= key);
        let at = after.saturating_sub(1);
        let found = self
            .parts
            .get(at)
            .map_or(Err(0), |part| part.binary_search_by(|(one, _)| one.borrow().cmp(key)));
        (at, found)
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (part, found) = self.find(key);
        found.ok().map(|at| &self.parts[part][at].1)
    }

    /// All entries by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.parts.iter().flat_map(|part| part.iter()).map(|(key, value)| (key, value))
    }

    /// Calls `see(key, new, old)` for each key of either map. Skips chunks that both maps share,
    /// since they are equal.
    pub(crate) fn compare<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a K, Option<&'a V>, Option<&'a V>),
    ) {
        let (mut own, mut old) = (Cursor(&self.parts, 0), Cursor(&before.parts, 0));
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
    /// Inserts a value, and returns the previous one.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (at_part, found) = self.find(&key);
        let parts = Arc::make_mut(&mut self.parts);
        if parts.is_empty() {
            parts.push(Arc::default());
        }
        let is_last = at_part + 1 == parts.len();
        let part = Arc::make_mut(&mut parts[at_part]);
        let at = match found {
            Ok(at) => return Some(std::mem::replace(&mut part[at].1, value)),
            Err(at) => at,
        };
        part.insert(at, (key, value));
        self.len += 1;
        if part.len() > MAX_ENTRIES {
            // For sorted inserts, split at the end so that the parts stay full.
            let is_at_end = is_last && at + 1 == part.len();
            let rest = part.split_off(if is_at_end { at } else { part.len() / 2 });
            parts.insert(at_part + 1, Arc::new(rest));
        }
        None
    }

    /// Removes a key, and returns its value.
    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (at_part, found) = self.find(key);
        let at = found.ok()?;
        let parts = Arc::make_mut(&mut self.parts);
        let part = Arc::make_mut(&mut parts[at_part]);
        let (_, value) = part.remove(at);
        if part.is_empty() {
            parts.remove(at_part);
        }
        self.len -= 1;
        Some(value)
    }
}

/// An iteration position in the map: the remaining chunks, and an index into the first.
struct Cursor<'a, K, V>(&'a [Part<K, V>], usize);

impl<'a, K, V> Cursor<'a, K, V> {
    fn entry(&self) -> Option<&'a (K, V)> {
        self.0.first().map(|part| &part[self.1])
    }

    fn next(&mut self) -> Option<&'a (K, V)> {
        let entry = self.entry()?;
        self.1 += 1;
        if self.1 == self.0[0].len() {
            *self = Self(&self.0[1..], 0);
        }
        Some(entry)
    }

    /// Whether both cursors are at the start of a chunk that their maps share.
    fn is_where(&self, other: &Self) -> bool {
        let both = self.0.first().zip(other.0.first());
        (self.1, other.1) == (0, 0) && both.is_some_and(|(one, it)| Arc::ptr_eq(one, it))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Random operations match a `BTreeMap`, and do not affect earlier clones.
    #[test]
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
            assert!(map.iter().eq(model.iter()) && map.len() == model.len());
            assert!((0..2_000).all(|key| map.get(&key) == model.get(&key)));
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
    fn a_change_copies_one_part() {
        let mut map = SharedMap::default();
        (0..10_000).for_each(|key| _ = map.insert(key, 0));
        assert_eq!(map.parts.len(), 10_000_usize.div_ceil(MAX_ENTRIES), "in order they are full");
        let mut copy = map.clone();
        copy.insert(5_000, 1);
        let shared = copy.parts.iter().zip(&*map.parts).filter(|(one, it)| Arc::ptr_eq(one, it));
        assert_eq!(shared.count(), map.parts.len() - 1);
    }
}
