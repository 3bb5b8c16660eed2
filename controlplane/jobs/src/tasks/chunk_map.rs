//! A sorted map for millions of small entries. Clones share their chunks, and a write copies one.

use std::fmt;
use std::sync::Arc;

const MAX_CHUNK_LEN: usize = 64;

type Chunk<K, V> = Arc<Vec<(K, V)>>;

#[derive(Clone)]
pub(super) struct ChunkMap<K, V> {
    /// The chunks in key order, each with a lower bound of its keys. None is empty.
    chunks: Vec<(K, Chunk<K, V>)>,
    len: usize,
}

impl<K, V> Default for ChunkMap<K, V> {
    fn default() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V: Clone> ChunkMap<K, V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The index of the chunk to which a key belongs, and the result of the search in it.
    fn locate(&self, key: K) -> Option<(usize, Result<usize, usize>)> {
        let chunk = self.chunks.partition_point(|(bound, _)| *bound <= key).saturating_sub(1);
        Some((chunk, self.chunks.get(chunk)?.1.binary_search_by_key(&key, |entry| entry.0)))
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        let (chunk, at) = self.locate(key)?;
        Some(&self.chunks[chunk].1[at.ok()?].1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (chunk, at) = self.locate(key)?;
        let at = at.ok()?;
        Some(&mut Arc::make_mut(&mut self.chunks[chunk].1)[at].1)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        let (chunk, at) = match self.locate(key) {
            Some((chunk, Ok(at))) => return Arc::make_mut(&mut self.chunks[chunk].1)[at].1 = value,
            Some((chunk, Err(at))) if at < MAX_CHUNK_LEN => (chunk, at),
            // Ascending keys leave full chunks behind.
            last => {
                self.len += 1;
                let chunk = last.map_or(0, |(chunk, _)| chunk + 1);
                return self.chunks.insert(chunk, (key, Arc::new(vec![(key, value)])));
            }
        };
        self.len += 1;
        let (bound, entries) = &mut self.chunks[chunk];
        let entries = Arc::make_mut(entries);
        *bound = key.min(*bound);
        if entries.len() == entries.capacity() {
            entries.reserve_exact(MAX_CHUNK_LEN / 8);
        }
        entries.insert(at, (key, value));
        if entries.len() > MAX_CHUNK_LEN {
            let upper = entries.split_off(MAX_CHUNK_LEN / 2);
            entries.shrink_to_fit();
            self.chunks.insert(chunk + 1, (upper[0].0, Arc::new(upper)));
        }
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (chunk, at) = self.locate(key)?;
        let at = at.ok()?;
        let entries = Arc::make_mut(&mut self.chunks[chunk].1);
        let (_, value) = entries.remove(at);
        self.len -= 1;
        if entries.is_empty() {
            self.chunks.remove(chunk);
        } else if 4 * entries.len() < entries.capacity() {
            entries.shrink_to_fit();
        }
        Some(value)
    }

    pub(super) fn first(&self) -> Option<&(K, V)> {
        self.iter().next()
    }

    /// The entry with the highest key below `key`.
    pub(super) fn last_before(&self, key: K) -> Option<&(K, V)> {
        let (chunk, Ok(at) | Err(at)) = self.locate(key)?;
        self.chunks[chunk].1[..at].last().or_else(|| self.chunks[..chunk].last()?.1.last())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|(_, entries)| entries.iter())
    }
}

impl<K: Copy + Ord, V: Clone + PartialEq> PartialEq for ChunkMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Copy + Ord, V: Clone + Eq> Eq for ChunkMap<K, V> {}

impl<K: Copy + Ord + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for ChunkMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_behaves_like_a_b_tree_and_clones_stay_unchanged() {
        let rng = &mut fastrand::Rng::with_seed(1);
        let (mut map, mut model) = (ChunkMap::default(), BTreeMap::new());
        for round in 0..30u32 {
            let (clone, before) = (map.clone(), model.clone());
            for step in 0..1_000 {
                let key = if round % 3 == 0 { round * 100 + step } else { rng.u32(..4_000) };
                if rng.u32(..30) < round {
                    assert_eq!(map.remove(key), model.remove(&key));
                } else {
                    map.insert(key, step);
                    model.insert(key, step);
                }
                let key = rng.u32(..4_000);
                assert_eq!(map.get(key), model.get(&key));
                assert_eq!(
                    map.last_before(key).map(|it| &it.0),
                    model.range(..key).next_back().map(|it| it.0)
                );
            }
            assert_eq!(map.len(), model.len());
            assert!(clone.iter().copied().eq(before));
        }
    }
}
