//! The stream of one session at the source: committed batches, and the chunks of a full resync.
//!
//! If the stream falls behind the backlog, it ends. It holds back writers only for a burst, and only
//! while the backlog is smaller than configured, for lack of memory.

use std::collections::VecDeque;
use std::sync::Arc;

use store::ScanCursor;

use super::PrimaryView;
use super::wire::encode_words;
use crate::log::Offset;
use crate::message::{Body, Message, ResyncChunk, ResyncStart};

#[derive(Debug)]
struct OutgoingResync {
    id: u64,
    /// Each chunk with the offset at which its keys were read.
    chunks: VecDeque<(Offset, ResyncChunk)>,
    queued_bytes: u64,
    walked_width: u64,
}

/// The bytes that the standby has not confirmed. Batches are shared with the backlog.
#[derive(Debug, Default)]
struct SendBuffer {
    parts: VecDeque<Arc<Vec<u8>>>,
    /// The stream offset of the first part.
    start: u64,
    end: u64,
}

impl SendBuffer {
    fn push(&mut self, body: Body) {
        let (message, mut head) = (Message { epoch: 0, body }, Vec::new());
        message.encode_head(&mut head);
        let length = encode_words(&[(head.len() + message.records().len()) as u64]);
        let records = match message.body {
            Body::Batches(_, block) => block.bytes,
            Body::Chunk(chunk) => Arc::new(chunk.records),
            _ => Arc::default(),
        };
        for part in [Arc::new([length, head].concat()), records] {
            self.end += part.len() as u64;
            self.parts.push_back(part);
        }
    }
}

#[derive(Debug)]
pub(super) struct OutgoingStream {
    pub(super) session: u64,
    /// The last batch in the buffer.
    pub(super) sent: Offset,
    resync: Option<OutgoingResync>,
    buffer: SendBuffer,
}

impl OutgoingStream {
    pub(super) fn resume(session: u64, after: Offset) -> Self {
        Self { session, sent: after, resync: None, buffer: SendBuffer::default() }
    }

    /// Begins with a full resync, whose chunks have this `id`.
    pub(super) fn resync(session: u64, id: u64, view: &PrimaryView<'_>) -> Self {
        let position = view.log.tail();
        let mut stream = Self::resume(session, position.offset);
        stream.buffer.push(Body::Resync(ResyncStart { id, seed: view.seed, position }));
        let chunks = VecDeque::new();
        stream.resync = Some(OutgoingResync { id, chunks, queued_bytes: 0, walked_width: 0 });
        stream
    }

    /// The ID of the walk that the shards must be doing for this stream.
    pub(super) fn walk(&self) -> Option<u64> {
        self.resync.as_ref().filter(|it| it.walked_width < ScanCursor::END.0).map(|it| it.id)
    }

    pub(super) fn wants_chunks(&self, window: u64) -> bool {
        self.walk().is_some() && self.resync.as_ref().is_some_and(|it| it.queued_bytes < window)
    }

    pub(super) fn add_chunk(&mut self, after: Offset, chunk: ResyncChunk) {
        if let Some(resync) = &mut self.resync {
            resync.queued_bytes += chunk.memory();
            resync.walked_width += chunk.width();
            resync.chunks.push_back((after, chunk));
        }
    }

    /// Whether the stream can go on. A full resync of a replica takes the shards' walk from it.
    pub(super) fn is_intact(&self, view: &PrimaryView<'_>) -> bool {
        view.log.can_resume(self.sent) && !(view.is_resyncing && self.walk().is_some())
    }

    /// Drops the bytes before `received`. Returns `false` if that offset is not in the buffer.
    pub(super) fn confirm(&mut self, received: u64) -> bool {
        let buffer = &mut self.buffer;
        if !(buffer.start..=buffer.end).contains(&received) {
            return false;
        }
        while let Some(len) = buffer.parts.front().map(|part| part.len() as u64)
            && buffer.start + len <= received
        {
            buffer.start += len;
            buffer.parts.pop_front();
        }
        true
    }

    /// Buffers up to `max_bytes` after `received`, and returns how many bytes follow that offset.
    pub(super) fn fill(&mut self, view: &PrimaryView<'_>, received: u64, max_bytes: u64) -> u64 {
        let is_committed = |offset: Offset| Some(offset) <= view.committed;
        while self.buffer.end - received < max_bytes && is_committed(self.sent) {
            if let Some(resync) = &mut self.resync
                && resync.chunks.front().is_some_and(|(after, _)| *after <= self.sent)
                && let Some((_, chunk)) = resync.chunks.pop_front()
            {
                resync.queued_bytes -= chunk.memory();
                self.buffer.push(Body::Chunk(chunk));
                continue;
            }
            let next = view.log.block_after(self.sent);
            let Some((previous, block)) = next.filter(|(_, it)| is_committed(it.last())) else {
                break;
            };
            self.sent = block.last();
            self.buffer.push(Body::Batches(previous, block));
        }
        self.buffer.end - received
    }

    /// Appends up to `max_bytes` of the stream from the offset `from`.
    pub(super) fn read(&self, from: u64, max_bytes: u64, out: &mut Vec<u8>) {
        let mut skip = (from - self.buffer.start) as usize;
        let mut left = max_bytes.min(self.buffer.end - from) as usize;
        out.reserve(left);
        for part in &self.buffer.parts {
            let rest = &part[skip.min(part.len())..];
            let taken = &rest[..left.min(rest.len())];
            out.extend_from_slice(taken);
            (skip, left) = (skip.saturating_sub(part.len()), left - taken.len());
        }
    }
}
