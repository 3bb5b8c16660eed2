//! A queue of body bytes, in memory and then on disk, which lets each side of an exchange go at its
//! own pace.
//!
//! ```text
//!             file                     blocks         tail
//! |----------------------------|-----|-----|-----|---------|  <-- push
//!        ^ position             \- being written -/
//! ```
//!
//! A [`Spool`] knows no protocol. `upload` puts a request body into one, and `body_stream` a
//! response body. The shard only reads file pages that are in the page cache. All other disk I/O
//! is a job for its spool thread (`jobs`), and bytes stay readable while they are being written.

#![forbid(unsafe_code)]

mod file;
mod jobs;
mod storage;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use base::room::{self, Need};
use driver::{ConnKey, Driver, RetainedBuffer, SEND_CHUNK_BYTES};

pub(crate) use jobs::Spools;
pub use storage::{BodyStorage, BodyStorageSettings};
pub(crate) use upload::{SpooledUpload, UploadLimits};

use crate::buffers::{Buffers, LARGE_BUFFER_BYTES};
use crate::error::ProxyError;
use crate::exchange::ExchangeId;
use file::SpoolFile;
use jobs::{Job, Mailbox, ShardSpools};
use storage::SpoolLimit;

/// Size of the blocks in memory, and of a usual write.
const BLOCK_BYTES: usize = 256 << 10;
/// Bytes that a body may keep in memory before it gets a file, while the shard has ample memory.
const MAX_MEMORY_BYTES: usize = 1 << 20;
/// Bytes that a body may keep in memory even if the shard's share is used up.
const MIN_MEMORY_BYTES: usize = 16 << 10;
/// Size of a receive while memory is short. Each one is written at once.
pub(crate) const SMALL_PIECE_BYTES: usize = MIN_MEMORY_BYTES;
/// Size of a read that has to wait for the disk.
const LOAD_BYTES: u64 = 64 << 10;
/// Minimum length of a part of the file that is spliced. Copying is cheaper for less.
const MIN_SPLICE_BYTES: u64 = 32 << 10;
/// Minimum room for splicing. The kernel cannot reclaim a file's pages while a socket refers to them,
/// yet they look like room.
const MIN_SPLICE_ROOM_BYTES: usize = 512 << 20;

/// Which body of an exchange a spool holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// All bytes are kept, so that another rule can get them again.
    Request,
    /// Bytes are dropped once they have been read.
    Response,
}

/// The exchange that a spool belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) exchange: ExchangeId,
    pub(crate) client: IpAddr,
    pub(crate) kind: BodyKind,
}

/// The bytes of one body between its sender and its receiver. Offsets count from the body's start.
#[derive(Debug)]
pub(crate) struct Spool {
    shard: Rc<ShardSpools>,
    mailbox: Rc<Mailbox>,
    client: IpAddr,
    kind: BodyKind,
    max_file_bytes: u64,
    /// The bytes before those in `memory`.
    stored: Option<StoredPart>,
    memory: MemoryPart,
    /// The offset of the next byte to read.
    position: u64,
    has_ended: bool,
    /// Why no more bytes go to the disk. Those that were accepted stay readable. A response tries
    /// again when its client has made room.
    limit: Option<SpoolLimit>,
    has_been_limited: bool,
}

#[derive(Debug)]
struct StoredPart {
    file: Arc<SpoolFile>,
    /// The offset of the file's first byte.
    start: u64,
    /// The part of the file that counts towards the limits. The bytes before it have been freed.
    reserved: Range<u64>,
    is_freeing: bool,
    /// Number of blocks at the front of the memory part that are being written.
    writing_blocks: usize,
    /// Bytes that the spool thread has read from the file, and their offset.
    loaded: Vec<u8>,
    loaded_start: u64,
    is_loading: bool,
    is_unreadable: bool,
}

#[derive(Debug, Default)]
struct MemoryPart {
    /// The offsets of the first byte, and of the byte after the last one.
    start: u64,
    end: u64,
    /// Blocks that no longer change, and can be shared with the spool thread.
    blocks: VecDeque<Arc<Vec<u8>>>,
    tail: Vec<u8>,
}

impl MemoryPart {
    fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// The size of the buffers. A reused one is resident, however few bytes it holds.
    fn capacity(&self) -> usize {
        self.tail.capacity() + self.blocks.iter().map(|block| block.capacity()).sum::<usize>()
    }

    fn push(&mut self, buffers: &mut Buffers, mut data: &[u8]) {
        self.end += data.len() as u64;

        while !data.is_empty() {
            let (part, rest) = data.split_at(data.len().min(BLOCK_BYTES - self.tail.len()));
            buffers.fill(&mut self.tail);
            buffers.make_room(&mut self.tail, part.len(), LARGE_BUFFER_BYTES);
            self.tail.extend_from_slice(part);
            data = rest;

            if self.tail.len() == BLOCK_BYTES {
                self.seal();
            }
        }
    }

    fn seal(&mut self) {
        if !self.tail.is_empty() {
            self.blocks.push_back(Arc::new(std::mem::take(&mut self.tail)));
        }
    }

    /// The bytes from `offset` to the end of their block.
    fn bytes_at(&self, offset: u64) -> &[u8] {
        let mut skipped = (offset - self.start) as usize;
        for block in &self.blocks {
            if skipped < block.len() {
                return &block[skipped..];
            }
            skipped -= block.len();
        }
        &self.tail[skipped..]
    }

    fn pop_block(&mut self, buffers: &mut Buffers) {
        let Some(block) = self.blocks.pop_front() else { return };
        self.start += block.len() as u64;

        if let Some(mut bytes) = Arc::into_inner(block) {
            buffers.put(&mut bytes);
        }
    }

    /// Frees the blocks that end before `offset`.
    fn discard_before(&mut self, buffers: &mut Buffers, offset: u64) {
        while self.blocks.front().is_some_and(|block| self.start + block.len() as u64 <= offset) {
            self.pop_block(buffers);
        }

        if offset == self.end {
            self.start = offset;
            buffers.put(&mut self.tail);
        }
    }
}

impl Spool {
    fn new(shard: Rc<ShardSpools>, owner: Owner, max_file_bytes: u64) -> Self {
        Self {
            mailbox: Rc::new(Mailbox::new(owner.exchange, shard.stats.clone())),
            shard,
            client: owner.client,
            kind: owner.kind,
            max_file_bytes,
            stored: None,
            memory: MemoryPart::default(),
            position: 0,
            has_ended: false,
            limit: None,
            has_been_limited: false,
        }
    }

    /// Fills an empty spool with the first bytes of its body, without copying them.
    fn with_start(mut self, bytes: Vec<u8>) -> Self {
        self.memory.end = bytes.len() as u64;
        self.memory.tail = bytes;
        self.memory.seal();
        self
    }

    /// Number of bytes that have been pushed.
    pub(crate) fn len(&self) -> u64 {
        self.memory.end
    }

    /// Number of bytes that have been pushed and not read.
    pub(crate) fn unread(&self) -> u64 {
        self.memory.end - self.position
    }

    /// Whether the sender must pause, because the disk is behind or takes no more. [`Self::push`]
    /// still accepts the bytes that are under way.
    pub(crate) fn is_full(&self) -> bool {
        if self.limit.is_some() {
            return self.unread() > 0;
        }

        let writing = self.memory.blocks.iter().take(self.writing_blocks());
        let writing_bytes: usize = writing.map(|block| block.len()).sum();
        let waiting_bytes = self.memory.len() - writing_bytes;
        writing_bytes > 0 && (waiting_bytes >= BLOCK_BYTES || self.lacks_memory())
    }

    /// Whether senders should deliver no more than [`SMALL_PIECE_BYTES`] at a time. Half of the
    /// shard's memory is left for such pieces, since each body can have one.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.shard.used_memory() >= self.shard.max_memory / 2 || !room::has(Need::Buffer, 0)
    }

    /// Whether a limit or a failure keeps further bytes from the disk.
    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    pub(crate) fn push(&mut self, buffers: &mut Buffers, data: &[u8]) {
        if self.lacks_memory() {
            // A pooled buffer may have far more resident pages than these bytes need.
            self.memory.tail.reserve_exact(data.len());
        }
        self.memory.push(buffers, data);
        self.maintain(buffers);
    }

    /// Records that no more bytes follow, so that the last ones need not stay in memory.
    pub(crate) fn end(&mut self, buffers: &mut Buffers) {
        self.has_ended = true;
        self.maintain(buffers);
    }

    /// Makes the next read begin with the first byte of a request body.
    pub(crate) fn rewind(&mut self) {
        debug_assert_eq!(self.kind, BodyKind::Request, "a response's bytes are gone");
        self.position = 0;
    }

    /// Copies the next bytes, and returns their number. 0 means that none are left, or that the
    /// exchange is woken when they have been read from the disk.
    pub(crate) fn read(
        &mut self,
        buffers: &mut Buffers,
        into: &mut [u8],
    ) -> Result<usize, ProxyError> {
        let len = if self.position < self.memory.start {
            self.read_stored(into)?
        } else {
            copy_prefix(self.memory.bytes_at(self.position), into)
        };

        self.position += len as u64;
        self.maintain(buffers);
        Ok(len)
    }

    fn read_stored(&mut self, into: &mut [u8]) -> Result<usize, ProxyError> {
        let left = self.memory.start - self.position;
        let stored = self.stored.as_mut().filter(|it| !it.is_unreadable);
        let stored = stored.ok_or(ProxyError::SpoolUnreadable)?;

        let skipped = self.position.checked_sub(stored.loaded_start);
        let loaded = skipped.and_then(|skipped| stored.loaded.get(skipped as usize..));
        if let Some(loaded) = loaded.filter(|it| !it.is_empty()) {
            return Ok(copy_prefix(loaded, into));
        }
        stored.loaded = Vec::new();
        if stored.is_loading {
            return Ok(0);
        }

        let offset = self.position - stored.start;
        let len = left.min(into.len() as u64) as usize;
        let file = stored.file.opened().filter(|_| self.shard.reads_page_cache());
        if let Some(len) = file.and_then(|file| file.read_cached(offset, &mut into[..len])) {
            return Ok(len);
        }

        stored.is_loading = true;
        stored.loaded_start = self.position;
        let len = left.min(LOAD_BYTES) as usize;
        self.shard.queue(Job::Read { file: stored.file.clone(), offset, len }, &self.mailbox);
        Ok(0)
    }

    /// Whether [`Self::splice`] is worth a try for the next bytes.
    pub(crate) fn may_splice(&self) -> bool {
        // On XFS, a splice would wait for the write in progress.
        let is_idle = |stored: &StoredPart| {
            stored.writing_blocks == 0 && !stored.is_loading && !stored.is_freeing
        };
        self.position + MIN_SPLICE_BYTES <= self.memory.start
            && self.stored.as_ref().is_some_and(is_idle)
            && room::left(Need::Spare) >= MIN_SPLICE_ROOM_BYTES
    }

    /// Moves the next bytes from the page cache into a pipe for the plain socket `to`. `None` if they
    /// must be copied instead.
    pub(crate) fn splice(
        &mut self,
        buffers: &mut Buffers,
        driver: &mut impl Driver,
        to: ConnKey,
    ) -> Option<RetainedBuffer> {
        let stored = self.stored.as_ref().filter(|_| self.may_splice())?;
        let file = stored.file.opened()?;
        let offset = self.position - stored.start;
        let len = (self.memory.start - self.position).min(SEND_CHUNK_BYTES as u64) as usize;
        if !driver.has_free_pipe() || !file.is_cached(offset, len) {
            return None;
        }

        let piece = driver.splice_file(file.fd(), offset, to, len)?;
        self.position += piece.size() as u64;
        self.maintain(buffers);
        Some(piece)
    }

    /// Takes the results of the spool's jobs. Later results wake `exchange`, whose ID changes when
    /// it is routed again.
    pub(crate) fn poll(&mut self, buffers: &mut Buffers, exchange: ExchangeId) {
        self.mailbox.owner.set(exchange);
        let Some(stored) = &mut self.stored else { return };

        if let Some(loaded) = self.mailbox.loaded.take() {
            stored.is_loading = false;
            stored.is_unreadable = loaded.is_err();
            stored.loaded = loaded.unwrap_or_default();
        }

        if self.mailbox.has_freed.take() {
            stored.is_freeing = false;
            self.limit = None;
        }

        if let Some(written) = self.mailbox.written.take() {
            let blocks = std::mem::take(&mut stored.writing_blocks);
            match written {
                Ok(()) => (0..blocks).for_each(|_| self.memory.pop_block(buffers)),
                Err(limit) => self.stop_at(limit),
            }
        }

        self.maintain(buffers);
    }

    /// Wakes the spool's exchange, whose ID is now `exchange`, in the next turn.
    pub(crate) fn wake_later(&self, exchange: ExchangeId) {
        self.mailbox.owner.set(exchange);
        self.shard.wake(exchange);
    }

    /// Frees what has been read, and writes what exceeds the memory limit.
    fn maintain(&mut self, buffers: &mut Buffers) {
        let is_changing = |stored: &StoredPart| stored.writing_blocks > 0 || stored.is_freeing;
        if !self.stored.as_ref().is_some_and(is_changing) {
            if self.kind == BodyKind::Response && self.position >= self.memory.start {
                // A socket may still refer to pages of the file, so it is never written again.
                self.close_file();
                self.memory.discard_before(buffers, self.position);
                self.limit.take_if(|_| self.position == self.memory.end);
            }

            if self.limit.is_none()
                && self.memory.len() >= self.memory_limit()
                && let Err(limit) = self.start_write()
            {
                self.stop_at(limit);
            }

            if self.kind == BodyKind::Response && self.limit.is_some() {
                self.free_read_part();
            }
        }

        let loaded_bytes = self.stored.as_ref().map_or(0, |stored| stored.loaded.len());
        self.mailbox.set_memory(self.memory.capacity() + loaded_bytes);
    }

    /// The number of bytes in memory at which they are written.
    fn memory_limit(&self) -> usize {
        let is_ample = self.shard.used_memory() < self.shard.max_memory / 4;

        match &self.stored {
            Some(_) if self.has_ended => 1,
            _ if self.lacks_memory() => MIN_MEMORY_BYTES,
            None if is_ample => MAX_MEMORY_BYTES,
            _ => BLOCK_BYTES,
        }
    }

    fn start_write(&mut self) -> Result<(), SpoolLimit> {
        let start = self.stored.as_ref().map_or(self.memory.start, |stored| stored.start);
        let freed_bytes = self.stored.as_ref().map_or(0, |stored| stored.reserved.start);
        let file_len = self.memory.end - start;
        if file_len - freed_bytes > self.max_file_bytes {
            return Err(SpoolLimit::Request);
        }

        let stored = match &mut self.stored {
            Some(stored) => stored,
            empty => empty.insert(StoredPart {
                file: self.shard.create_file(self.client, self.kind)?,
                start,
                reserved: 0..0,
                is_freeing: false,
                writing_blocks: 0,
                loaded: Vec::new(),
                loaded_start: 0,
                is_loading: false,
                is_unreadable: false,
            }),
        };
        self.shard.grow_file(&stored.file, file_len - stored.reserved.end)?;
        stored.reserved.end = file_len;

        self.memory.seal();
        stored.writing_blocks = self.memory.blocks.len();
        let job = Job::Write {
            file: stored.file.clone(),
            offset: self.memory.start - start,
            blocks: self.memory.blocks.iter().cloned().collect(),
        };
        self.shard.queue(job, &self.mailbox);
        Ok(())
    }

    /// Frees the part of the file that has been read, so that the backend of a response at a limit need
    /// not wait until the client has read all of it.
    fn free_read_part(&mut self) {
        let Some(stored) = &mut self.stored else { return };
        let read_bytes = self.position - stored.start;
        let range = stored.reserved.start..read_bytes - read_bytes % file::hole_alignment();
        if range.is_empty() {
            return;
        }

        stored.reserved.start = range.end;
        stored.is_freeing = true;
        self.shard.count_freed(range.end - range.start);
        self.shard.queue(Job::Free { file: stored.file.clone(), range }, &self.mailbox);
    }

    fn writing_blocks(&self) -> usize {
        self.stored.as_ref().map_or(0, |stored| stored.writing_blocks)
    }

    fn stop_at(&mut self, limit: SpoolLimit) {
        self.limit = Some(limit);
        if !std::mem::replace(&mut self.has_been_limited, true) {
            self.shard.count_limit(limit);
        }
    }

    fn close_file(&mut self) {
        if let Some(stored) = self.stored.take() {
            self.shard.count_freed(stored.reserved.end - stored.reserved.start);
            self.shard.queue(Job::Close(stored.file), &self.mailbox);
        }
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.close_file();
    }
}

/// Copies as much of `from` as fits, and returns that length.
fn copy_prefix(from: &[u8], into: &mut [u8]) -> usize {
    let len = from.len().min(into.len());
    into[..len].copy_from_slice(&from[..len]);
    len
}
