//! Runs a node's steps of `corelane cluster verify` from a thread that may block.
//!
//! The shards only encode their keys. This thread decodes and hashes them, and sets the pace.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use driver::Waker;
use replication::verification::SlotDigests;
use shards::room::{self, Need};
use store::DumpChunk;
use store::journal::SlotRange;
use store::rdb::{Envelope, RdbError, RdbReader};

use super::CacheHandle;
use super::verification::{MarkedChunk, Request, Response, VerifyError};

/// How long a copy may lag behind the primary.
const MARKER_TIMEOUT: Duration = Duration::from_secs(10);
const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout of waiting for the marker and of reading the keys together.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(35);
/// The pause after each step of a shard. A step has about 100 keys, or 64 KiB of a large value.
const STEP_PAUSE: Duration = Duration::from_micros(400);
/// The memory of a value while it is decoded, as a multiple of its bytes in the dump.
const DECODING_FACTOR: usize = 2;

/// One verification of a range of slots on this node.
#[derive(Clone, Copy, Debug)]
pub struct Verifier<'a> {
    /// The ID that all copies use for this verification.
    pub id: u64,
    /// The node's shards.
    pub shards: &'a [Arc<CacheHandle>],
    /// The wakers of `shards`.
    pub wakers: &'a [Waker],
}

impl Verifier<'_> {
    /// Makes the shards wait for the marker. Without `copies_large_values`, the change of a large value
    /// fails [`Self::collect`].
    ///
    /// # Errors
    /// If another verification is running, or the cache is not replicated.
    pub fn prepare(&self, copies_large_values: bool) -> Result<(), VerifyError> {
        self.ask_all(&Request::Prepare { copies_large_values })
    }

    /// On the primary, requests the marker. It has the first of `slots`, and may end before the last.
    ///
    /// # Errors
    /// If the node takes no writes.
    pub fn mark(&self, slots: SlotRange) -> Result<(), VerifyError> {
        self.ask_all(&Request::Mark(slots))
    }

    /// Waits for the marker, digests the keys as of its position, and ends the verification.
    ///
    /// # Errors
    /// If any of the marker's slots has not been read completely.
    pub fn collect(&self) -> Result<SlotDigests, VerifyError> {
        let digests = self.read_dumps();
        self.end();
        digests
    }

    /// Ends the verification. A shard that does not respond ends it by itself later.
    pub fn end(&self) {
        for shard in 0..self.shards.len() {
            let _ = self.ask(shard, Request::End);
        }
    }

    fn ask(&self, shard: usize, request: Request) -> Response {
        self.shards[shard].verify(self.id, request, &self.wakers[shard])
    }

    fn ask_all(&self, request: &Request) -> Result<(), VerifyError> {
        (0..self.shards.len()).try_for_each(|shard| self.ask(shard, request.clone()).map(drop))
    }

    fn read_dumps(&self) -> Result<SlotDigests, VerifyError> {
        let deadline = Instant::now() + COLLECT_TIMEOUT;
        let (mut shard, mut first) = self.next_dump()?;
        let mut digests = SlotDigests::new(first.marker.clone());
        let mut unread_slots = digests.sums.len();

        loop {
            unread_slots = unread_slots.saturating_sub(first.own_slots);

            let held_bytes = Cell::new(0);
            let file = DumpFile::new(*self, shard, &first.chunk, deadline, &held_bytes);
            add_entries(file, &mut digests).map_err(|error| match error {
                RdbError::Io(error) => error.downcast().unwrap_or(VerifyError::Undecodable),
                _ => VerifyError::Undecodable,
            })?;

            if unread_slots == 0 {
                return Ok(digests);
            }
            (shard, first) = self.next_dump()?;
        }
    }

    /// Waits until a shard has begun its dump, and returns that shard with its first chunk.
    fn next_dump(&self) -> Result<(usize, MarkedChunk), VerifyError> {
        let deadline = Instant::now() + MARKER_TIMEOUT;

        while Instant::now() < deadline {
            for shard in 0..self.shards.len() {
                if let Some(first) = self.ask(shard, Request::Read)? {
                    return Ok((shard, first));
                }
            }
            sleep(MARKER_POLL_INTERVAL);
        }
        Err(VerifyError::Behind)
    }
}

fn add_entries(file: DumpFile<'_>, digests: &mut SlotDigests) -> Result<(), RdbError> {
    let held_bytes = file.held_bytes;
    let mut reader = RdbReader::new(file)?;

    loop {
        let entry = reader.next_entry_by_items(|item| {
            digests.add_items(&item);
            held_bytes.set(0);
        })?;
        let Some(entry) = entry else { return Ok(()) };

        digests.add(&entry);
        held_bytes.set(0);
    }
}

/// One shard's dump as an RDB file. Reading it fetches the chunks.
struct DumpFile<'a> {
    verifier: Verifier<'a>,
    shard: usize,
    deadline: Instant,
    /// `None` after the last chunk.
    envelope: Option<Envelope>,
    unread: Cursor<Vec<u8>>,
    /// The bytes that have been fetched since the reader has last finished an item or an entry.
    held_bytes: &'a Cell<usize>,
}

impl<'a> DumpFile<'a> {
    fn new(
        verifier: Verifier<'a>,
        shard: usize,
        first: &DumpChunk,
        deadline: Instant,
        held_bytes: &'a Cell<usize>,
    ) -> Self {
        let mut header = Vec::new();
        let envelope = Some(Envelope::begin(true, &mut header));

        let mut file =
            Self { verifier, shard, deadline, envelope, unread: Cursor::new(header), held_bytes };
        file.append(first);
        file
    }

    fn append(&mut self, chunk: &DumpChunk) {
        if let Some(envelope) = &mut self.envelope {
            envelope.append(&chunk.bytes, self.unread.get_mut());
        }
        if let Some(envelope) = self.envelope.take_if(|_| chunk.is_last) {
            envelope.finish(self.unread.get_mut());
        }
    }

    fn fetch(&mut self) -> Result<(), VerifyError> {
        if Instant::now() >= self.deadline {
            return Err(VerifyError::Timeout);
        }
        sleep(STEP_PAUSE);

        let next = self.verifier.ask(self.shard, Request::Read)?;
        let next = next.ok_or(VerifyError::Interrupted)?;

        self.held_bytes.set(self.held_bytes.get() + next.chunk.bytes.len());
        if !room::has(Need::Work, DECODING_FACTOR * self.held_bytes.get()) {
            return Err(VerifyError::NoRoom);
        }

        self.unread.get_mut().clear();
        self.unread.set_position(0);
        self.append(&next.chunk);
        Ok(())
    }
}

impl Read for DumpFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.unread.read(buffer)?;
            if count > 0 || buffer.is_empty() || self.envelope.is_none() {
                return Ok(count);
            }
            self.fetch().map_err(io::Error::other)?;
        }
    }
}
