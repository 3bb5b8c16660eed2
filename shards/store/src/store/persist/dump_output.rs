//! Puts the entries of a dump in order, and writes large values in parts.
//!
//! An RDB entry cannot be interrupted. While a large value is being written, other entries therefore
//! wait in a second buffer.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use base::ids::DbId;

use super::dump::DumpError;
use super::rdb::{Encoder, ValueCursor, put_part};
use crate::store::StoredEntry;

/// Approximate size of the part of a value that one step encodes.
const PART_BYTES: usize = 64 << 10;
/// Maximum size of a chunk. The old values of changed keys can add up to much more.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A key that the scan has passed, and whose value is still read from the store.
#[derive(Clone, Debug)]
pub(super) struct LargeKey {
    /// The number that the key's database had when the dump started.
    pub(super) origin: DbId,
    pub(super) name: Box<[u8]>,
}

/// The encoded and the postponed entries of a dump.
#[derive(Debug, Default)]
pub(super) struct DumpOutput {
    /// Complete entries, which follow `ready` and the large value that is being written.
    pub(super) entries: Encoder,
    /// The next bytes of the file, of which the first `sent` have been taken.
    ready: Vec<u8>,
    sent: usize,
    large_keys: VecDeque<LargeKey>,
    /// The progress of the first large key, once its entry has begun.
    position: Option<ValueCursor>,
}

impl DumpOutput {
    /// Bytes of memory in the buffers.
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.ready.len()
    }

    pub(super) fn has_ready_bytes(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether the last chunk may have ended within an entry.
    pub(super) fn is_partial(&self) -> bool {
        self.has_ready_bytes() || self.position.is_some()
    }

    /// The postponed keys, in the order in which they are written.
    pub(super) fn large_keys(&self) -> &VecDeque<LargeKey> {
        &self.large_keys
    }

    /// Encodes an entry, or postpones it if its value is large.
    pub(super) fn add(&mut self, origin: DbId, entry: &StoredEntry<'_>) {
        if !self.entries.add_small(origin, entry, PART_BYTES) {
            self.large_keys.push_back(LargeKey { origin, name: entry.key.bytes().into() });
        }
    }

    /// Makes the complete entries the next bytes of the file. No large value may be unfinished.
    pub(super) fn flush_entries(&mut self) {
        debug_assert!(!self.is_partial(), "an entry is never interrupted");

        self.ready = self.entries.take();
    }

    /// Encodes the next part of the first large key, whose stored entry is `entry`. All ready bytes
    /// must have been taken.
    pub(super) fn write_part(&mut self, origin: DbId, entry: &StoredEntry<'_>) {
        if self.position.is_none() {
            self.entries.begin(origin, entry);
            self.flush_entries();
        }

        let from = self.position.take().unwrap_or_default();
        self.position = put_part(&mut self.ready, entry, self.entries.dialect, from, PART_BYTES);

        if self.position.is_none() {
            self.large_keys.pop_front();
        }
    }

    /// Encodes all that remains of the large key at `index`, before its value changes. Returns
    /// `false` if that takes more than about `max_bytes`; the file then cannot be completed.
    ///
    /// # Errors
    /// If the key has been removed without notice, so that the file cannot be completed.
    pub(super) fn finish_key(
        &mut self,
        index: usize,
        entry: Option<StoredEntry<'_>>,
        max_bytes: usize,
    ) -> Result<bool, DumpError> {
        let key = self.large_keys.remove(index).ok_or(DumpError::Aborted)?;
        let entry = entry.ok_or(DumpError::Aborted)?;

        Ok(match self.position.take_if(|_| index == 0) {
            Some(from) => {
                put_part(&mut self.ready, &entry, self.entries.dialect, from, max_bytes).is_none()
            }
            None => self.entries.add_small(key.origin, &entry, max_bytes),
        })
    }

    /// Takes the next bytes of the file.
    pub(super) fn take_chunk(&mut self) -> Vec<u8> {
        if self.sent == 0 && self.ready.len() <= MAX_CHUNK_BYTES {
            return std::mem::take(&mut self.ready);
        }

        let end = self.ready.len().min(self.sent + MAX_CHUNK_BYTES);
        let chunk = self.ready[self.sent..end].to_vec();
        self.sent = end;

        if end == self.ready.len() {
            self.ready = Vec::new();
            self.sent = 0;
        }
        chunk
    }
}
