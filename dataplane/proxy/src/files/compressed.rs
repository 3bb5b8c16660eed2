//! Keeps the output of the Compression filter for static files, so that it encodes each only once.
//!
//! A copy is served only for content with the same checksum as its source. The version alone would
//! miss writes through `mmap`.

use std::sync::Arc;

use base::room::{self, Need};
use base::time::Nanos;
use routing::config::extension_filters::Encoding;
use zlib_rs::crc32::crc32;

use super::bounded_map::{BoundedMap, Cached};
use super::open_file::Version;
use super::{Asset, Content};

/// Maximum size of a file whose compressed copies are kept.
pub(super) const MAX_SOURCE_BYTES: u64 = 4 << 20;
/// Divisor of the memory for copies that gives the additional memory for unfinished ones. A
/// single one may be larger.
const RECORDING_DIVISOR: usize = 4;

/// The compressed copies of one shard, by the hash of their file's cache key.
#[derive(Debug)]
pub(crate) struct CompressedFiles {
    files: BoundedMap<CompressedVariants>,
    /// The total size of the sources of all [`Recording`]s.
    recording_bytes: usize,
    /// The time of the latest file lookup.
    pub(super) now: Nanos,
    /// Number of responses that were served from a copy.
    pub(crate) hits: u64,
}

/// The compressed copies of one file.
#[derive(Debug)]
struct CompressedVariants {
    version: Version,
    checksum: u32,
    bodies: Vec<(Encoding, Arc<[u8]>)>,
}

/// Collects the output of an encoder while it compresses a whole file.
#[derive(Debug)]
pub(crate) struct Recording {
    hash: u64,
    version: Version,
    encoding: Encoding,
    /// The checksum of the input so far.
    checksum: u32,
    output: Vec<u8>,
    is_complete: bool,
}

impl Cached for CompressedVariants {
    fn heap_bytes(&self) -> usize {
        self.bodies.iter().map(|copy| size_of_val(copy) + copy.1.len()).sum()
    }

    fn is_in_use(&self) -> bool {
        self.bodies.iter().any(|(_, body)| Arc::strong_count(body) > 1)
    }
}

impl CompressedVariants {
    fn body(&self, encoding: Encoding) -> Option<&Arc<[u8]>> {
        self.bodies.iter().find(|(own, _)| *own == encoding).map(|(_, body)| body)
    }
}

impl Recording {
    /// Records one step of the encoder.
    pub(crate) fn push(&mut self, input: &[u8], output: &[u8], is_last: bool) {
        self.checksum = crc32(self.checksum, input);
        self.output.extend_from_slice(output);
        self.is_complete = is_last;
    }
}

impl CompressedFiles {
    pub(super) fn new(max_bytes: usize) -> Self {
        let files = BoundedMap::new(max_bytes / (RECORDING_DIVISOR + 1) * RECORDING_DIVISOR);
        Self { files, recording_bytes: 0, now: Nanos(0), hits: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.files.bytes() + self.recording_bytes
    }

    /// The size of the file from which the copies of `hash` were made.
    pub(super) fn source_len(&mut self, hash: u64) -> Option<u64> {
        self.files.get(hash).map(|slot| slot.value.version.len)
    }

    /// Returns the compressed copy of a file's current content.
    pub(crate) fn get(&mut self, asset: &Asset, encoding: Encoding) -> Option<Arc<[u8]>> {
        let slot = self.files.get(asset.hash)?;
        let body = slot.value.body(encoding)?.clone();

        let checksum = match &asset.identity.content {
            Content::Memory(bytes) => crc32(0, bytes),
            Content::File(_) => asset.identity.checksum?,
        };
        if slot.value.version != asset.identity.version || slot.value.checksum != checksum {
            self.files.remove(asset.hash);
            return None;
        }

        slot.last_used = self.now;
        self.hits += 1;
        Some(body)
    }

    /// Begins a copy, unless it exists or memory is short. Pass it to [`Self::finish`] in any case.
    pub(crate) fn begin(&mut self, asset: &Asset, encoding: Encoding) -> Option<Recording> {
        let version = asset.identity.version;
        let exists = self.files.get(asset.hash).is_some_and(|slot| {
            slot.value.version == version && slot.value.body(encoding).is_some()
        });
        if exists || version.len > MAX_SOURCE_BYTES {
            return None;
        }

        let recording_bytes = self.recording_bytes + version.len as usize;
        let divisor = if self.recording_bytes == 0 { 1 } else { RECORDING_DIVISOR };
        if recording_bytes > self.files.max_bytes() / divisor
            || !room::has(Need::Buffer, recording_bytes)
        {
            return None;
        }

        self.recording_bytes = recording_bytes;
        Some(Recording {
            hash: asset.hash,
            version,
            encoding,
            checksum: 0,
            output: Vec::new(),
            is_complete: false,
        })
    }

    /// Keeps the copy if the encoder has reached the end of the file.
    pub(crate) fn finish(&mut self, recording: Recording) {
        let Recording { hash, version, encoding, checksum, output, is_complete } = recording;
        self.recording_bytes -= version.len as usize;
        if !is_complete {
            return;
        }

        let old = self.files.remove(hash);
        let old = old.filter(|old| old.version == version && old.checksum == checksum);
        let mut copies =
            old.unwrap_or(CompressedVariants { version, checksum, bodies: Vec::new() });
        if copies.body(encoding).is_none() {
            copies.bodies.push((encoding, output.into()));
        }
        self.files.insert(hash, copies, self.now);
    }

    pub(super) fn sweep(&mut self, now: Nanos) {
        self.files.sweep(now);
    }
}
