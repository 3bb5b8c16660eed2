//! The body of a cached response: a chain of blocks that one shard writes and all shards read.
//!
//! A body of unknown length may outgrow its limit while clients read it. It is then no longer
//! stored, its blocks are freed behind the readers, and the fastest reader sets the pace.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, fence};

use base::ids::ShardId;

use super::block::Block;
use super::memory::Memory;

/// Size of the first block of a body of unknown length. Later blocks double in size, up to a
/// maximum.
const MIN_BLOCK_BYTES: usize = 1 << 10;
const MAX_BLOCK_BYTES: usize = 256 << 10;
/// How many bytes the backend may be ahead of the fastest client that reads a response body, once
/// the body has outgrown the cache's size limit.
const READ_AHEAD_BYTES: u64 = 1 << 20;
/// How many bytes a client may fall behind the fastest one that reads the same response body, once
/// the body has outgrown the cache's size limit. Applies while the cache has free memory.
const MAX_LAG_BYTES: u64 = 32 << 20;

/// A cached response body, referenced from its first block.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) first: Arc<Block>,
    pub(super) progress: Arc<Progress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Filling,
    Complete,
    Failed,
}

/// The write progress of a cached response body, shared between its writer and its readers on all
/// shards.
#[derive(Debug)]
pub(super) struct Progress {
    memory: Arc<Memory>,
    announced_len: Option<u64>,
    phase: AtomicU8,
    is_oversized: AtomicBool,
    written: AtomicU64,
    /// The cache memory of all the body's blocks, in bytes.
    allocated: AtomicUsize,
    /// The read offset of the fastest client that began to read the body before it was complete.
    fastest: AtomicU64,
    pub(super) followers: AtomicUsize,
    /// Bitmask of the shards that are reading the incomplete body. Shard `n` has bit `n % 64`.
    following_shards: AtomicU64,
}

/// Appends to a body. Dropping it before [`Writer::finish`] fails the body.
#[derive(Debug)]
pub(super) struct Writer {
    last: Arc<Block>,
    pub(super) progress: Arc<Progress>,
    max_bytes: u64,
}

impl Body {
    /// Starts writing a cached body. Returns `None` if the body is too long, or the cache has no
    /// room.
    pub(super) fn begin(
        memory: &Arc<Memory>,
        len: Option<u64>,
        max_bytes: u64,
    ) -> Option<(Self, Writer)> {
        let max_bytes = max_bytes.min(memory.max_url_bytes() as u64);
        let capacity =
            len.map_or(Some(MIN_BLOCK_BYTES), |len| (len <= max_bytes).then_some(len as usize))?;
        memory.note_body(capacity);
        Some(Self::with_block(memory, Block::reserve(memory, capacity)?, len, max_bytes))
    }

    /// Starts a body of `len` bytes that only passes through the cache's memory, like one that has
    /// outgrown its limit.
    pub(super) fn unstored(memory: &Arc<Memory>, len: u64) -> (Self, Writer) {
        let first = Block::on_heap(memory.overdraw(MIN_BLOCK_BYTES));
        let (body, writer) = Self::with_block(memory, first, Some(len), 0);
        body.progress.is_oversized.store(true, Relaxed);
        (body, writer)
    }

    fn with_block(
        memory: &Arc<Memory>,
        first: Arc<Block>,
        len: Option<u64>,
        max_bytes: u64,
    ) -> (Self, Writer) {
        let progress = Arc::new(Progress {
            memory: memory.clone(),
            announced_len: len,
            phase: (Phase::Filling as u8).into(),
            is_oversized: false.into(),
            written: 0.into(),
            allocated: first.reserved_bytes().into(),
            fastest: 0.into(),
            followers: 0.into(),
            following_shards: 0.into(),
        });
        let writer = Writer { last: first.clone(), progress: progress.clone(), max_bytes };
        (Self { first, progress }, writer)
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.progress.allocated.load(Relaxed)
    }
}

impl Progress {
    #[inline]
    pub(super) fn phase(&self) -> Phase {
        [Phase::Filling, Phase::Complete, Phase::Failed][usize::from(self.phase.load(Acquire))]
    }

    /// The length of the whole body, if it is known yet.
    #[inline]
    pub(super) fn len(&self) -> Option<u64> {
        self.announced_len
            .or_else(|| (self.phase() == Phase::Complete).then(|| self.written.load(Relaxed)))
    }

    /// The number of bytes that have arrived.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    pub(super) fn is_oversized(&self) -> bool {
        self.is_oversized.load(Relaxed)
    }

    /// Whether the body is complete, or can still complete within its size limit.
    #[inline]
    pub(super) fn is_storable(&self) -> bool {
        self.phase() != Phase::Failed && !self.is_oversized()
    }

    /// Asks the body's writer to wake `shard` after each write. All earlier writes are visible
    /// after this call.
    pub(super) fn subscribe(&self, shard: ShardId) {
        self.following_shards.fetch_or(1 << (shard.0 % 64), SeqCst);
        fence(SeqCst);
    }

    /// The shards that must be woken after a write to the cached body. `count` is the node's number
    /// of shards.
    pub(super) fn subscribers(&self, count: u16) -> impl Iterator<Item = ShardId> + use<> {
        fence(SeqCst);
        let mask = self.following_shards.load(SeqCst);
        (0..count).filter(move |shard| mask >> (shard % 64) & 1 == 1).map(ShardId)
    }

    pub(super) fn report_offset(&self, offset: u64) {
        self.fastest.fetch_max(offset, Relaxed);
    }

    /// Whether a reader at `offset` lags so far behind that it keeps too much of an oversized,
    /// uncacheable body in memory.
    pub(super) fn has_left_behind(&self, offset: u64) -> bool {
        let max_lag = if self.memory.is_overdrawn() { 2 * READ_AHEAD_BYTES } else { MAX_LAG_BYTES };
        self.is_oversized() && self.fastest.load(Relaxed) > offset + max_lag
    }

    /// Whether the backend must pause until a client that reads the still incomplete body has
    /// caught up.
    pub(super) fn is_ahead(&self) -> bool {
        self.is_oversized()
            && self.written.load(Relaxed) > self.fastest.load(Relaxed) + READ_AHEAD_BYTES
    }
}

impl Writer {
    /// Appends to the cached body, even if that exceeds the cache's size limit for one response.
    pub(super) fn write(&mut self, mut data: &[u8]) {
        let Progress { memory, written, is_oversized, allocated, .. } = &*self.progress;
        let len = data.len() as u64;
        if written.fetch_add(len, Relaxed) + len > self.max_bytes {
            is_oversized.store(true, Relaxed);
        }
        loop {
            data = &data[self.last.append(data)..];
            if data.is_empty() {
                return;
            }
            let capacity = (2 * self.last.capacity()).clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES);
            let reservation = memory.reserve(capacity).unwrap_or_else(|| {
                is_oversized.store(true, Relaxed);
                memory.overdraw(capacity)
            });
            let total = allocated.fetch_add(capacity, Relaxed) + capacity;
            memory.note_body(total.min(self.max_bytes as usize));
            self.last = self.last.next.get_or_init(|| Block::on_heap(reservation)).clone();
        }
    }

    pub(super) fn is_too_long(&self) -> bool {
        self.progress.written.load(Relaxed) > self.max_bytes
    }

    /// Marks the body as complete, unless its length differs from the declared length.
    pub(super) fn finish(self) {
        let Progress { announced_len, written, phase, .. } = &*self.progress;
        if announced_len.is_none_or(|len| len == written.load(Relaxed)) {
            phase.store(Phase::Complete as u8, Release);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.progress.phase() == Phase::Filling {
            self.progress.phase.store(Phase::Failed as u8, Release);
        }
    }
}
