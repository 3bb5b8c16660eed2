//! A hash table from bucket names to values, which grows in small steps.
//!
//! A value keeps its place until it is removed, so queues and walks hold places instead of names.
//! Free places and the buffers of long names are reused: a steady stream of new buckets allocates
//! nothing.

use rapidhash::v3::{RapidSecrets, rapidhash_v3_seeded};
use store::KeyHash;

use crate::MAX_BUCKETS;
use crate::index::Index;

/// Number of places that are allocated together.
const CHUNK: usize = 256;
/// Number of chunks that an empty table keeps, and that it frees in one step.
const FEW_CHUNKS: usize = 8;
/// The longest name that is stored in its place.
const INLINE: usize = 30;

/// The position of a bucket in its shard's table.
pub(in crate::managed) type Place = u32;

#[derive(Debug)]
enum Name {
    Inline(u8, [u8; INLINE]),
    Long(Vec<u8>),
}

impl Name {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }

    fn set(&mut self, name: &[u8]) {
        match self {
            _ if name.len() <= INLINE => {
                let mut bytes = [0; INLINE];
                bytes[..name.len()].copy_from_slice(name);
                *self = Self::Inline(name.len() as u8, bytes);
            }
            // A much larger buffer would escape the memory budget.
            Self::Long(bytes) if (name.len()..2 * name.len()).contains(&bytes.capacity()) => {
                bytes.clear();
                bytes.extend_from_slice(name);
            }
            _ => *self = Self::Long(name.to_vec()),
        }
    }
}

#[derive(Debug)]
struct Cell<V> {
    name: Name,
    value: Option<V>,
}

#[derive(Debug)]
pub(super) struct Table<V> {
    secrets: RapidSecrets,
    index: Index,
    chunks: Vec<Vec<Cell<V>>>,
    /// The number of places, free or not.
    places: Place,
    free: Vec<Place>,
    /// Chunks without buckets that have yet to be freed.
    retired: Vec<Vec<Cell<V>>>,
}

impl<V> Table<V> {
    pub(super) fn new(seed: u64) -> Self {
        let secrets = RapidSecrets::seed(seed);
        let (chunks, free, retired) = Default::default();
        Self { secrets, index: Index::new(), chunks, places: 0, free, retired }
    }

    fn hash(&self, name: &[u8]) -> u64 {
        rapidhash_v3_seeded(name, &self.secrets) >> (u64::BITS - KeyHash::SHORT_BITS)
    }

    pub(super) fn places(&self) -> Place {
        self.places
    }

    pub(super) fn is_empty(&self) -> bool {
        self.free.len() == self.places as usize
    }

    pub(super) fn is_full(&self) -> bool {
        self.places == MAX_BUCKETS && self.free.is_empty()
    }

    /// The name and the value at a place; `None` if it is free.
    pub(super) fn get(&self, place: Place) -> Option<(&[u8], &V)> {
        let cell = self.chunks.get(place as usize / CHUNK)?.get(place as usize % CHUNK)?;
        Some((cell.name.bytes(), cell.value.as_ref()?))
    }

    pub(super) fn get_mut(&mut self, place: Place) -> Option<(&[u8], &mut V)> {
        let cell = self.chunks.get_mut(place as usize / CHUNK)?.get_mut(place as usize % CHUNK)?;
        Some((cell.name.bytes(), cell.value.as_mut()?))
    }

    fn cell(&mut self, place: Place) -> &mut Cell<V> {
        &mut self.chunks[place as usize / CHUNK][place as usize % CHUNK]
    }

    pub(super) fn find(&self, name: &[u8]) -> Option<Place> {
        self.index.find(self.hash(name), |place| self.get(place).is_some_and(|it| it.0 == name))
    }

    /// Adds a name that is not in the table yet. Returns `None` if the table is full.
    pub(super) fn insert(&mut self, name: &[u8], value: V) -> Option<Place> {
        let place = self.free.pop().or_else(|| self.grow())?;
        let cell = self.cell(place);
        cell.name.set(name);
        cell.value = Some(value);
        self.index.insert(self.hash(name), place);
        Some(place)
    }

    fn grow(&mut self) -> Option<Place> {
        if self.is_full() {
            return None;
        }
        if (self.places as usize).is_multiple_of(CHUNK) {
            self.chunks.push(Vec::with_capacity(CHUNK));
        }
        self.chunks.last_mut()?.push(Cell { name: Name::Inline(0, [0; INLINE]), value: None });
        self.places += 1;
        Some(self.places - 1)
    }

    /// Takes one step in returning the memory of a table that was large, and has become empty.
    pub(super) fn shrink(&mut self) {
        if self.is_empty() && self.chunks.len() > FEW_CHUNKS {
            self.retired.append(&mut self.chunks);
            (self.index, self.places, self.free) = (Index::new(), 0, Vec::new());
        }
        self.retired.truncate(self.retired.len().saturating_sub(FEW_CHUNKS));
    }

    pub(super) fn is_shrinking(&self) -> bool {
        !self.retired.is_empty()
    }

    pub(super) fn remove(&mut self, place: Place) {
        if let Some(hash) = self.get(place).map(|(name, _)| self.hash(name)) {
            self.index.remove(hash, place);
            self.cell(place).value = None;
            self.free.push(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use base::rng::Rng;

    use super::*;

    #[test]
    fn an_emptied_table_frees_its_chunks_in_steps() {
        let mut table = Table::new(1);
        let insert = |key: usize| table.insert(&key.to_le_bytes(), ()).unwrap();
        let places = Vec::from_iter((0..2 * FEW_CHUNKS * CHUNK).map(insert));
        places.into_iter().for_each(|place| table.remove(place));
        table.shrink();
        assert!(table.is_shrinking() && table.insert(b"new", ()) == Some(0));
        table.shrink();
        assert!(!table.is_shrinking() && table.find(b"new") == Some(0));
    }

    #[test]
    fn behaves_like_a_map_and_reuses_its_places() {
        const NAMES: usize = 700;
        let (mut rng, mut table, mut model) = (Rng::new(1), Table::new(2), HashMap::new());
        for step in 0..20_000 {
            let key = rng.below(NAMES);
            let name = format!("{key:0width$}", width = key % 120).into_bytes();
            let found = table.find(&name).map(|place| (place, *table.get(place).unwrap().1));
            assert_eq!(found, model.get(&name).copied());
            if let Some((place, _)) = model.remove(&name) {
                table.remove(place);
                assert!(table.get(place).is_none());
            } else {
                model.insert(name.clone(), (table.insert(&name, step).unwrap(), step));
            }
            assert_eq!(table.is_empty(), model.is_empty());
        }
        assert!((CHUNK..=NAMES).contains(&(table.places() as usize)));
    }
}
