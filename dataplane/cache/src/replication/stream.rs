//! Merges the shards' batches and chunks of keys into the replication stream.

use replication::ResyncChunk;
use store::journal::{BatchHead, FragmentBuffer, FragmentPlace, Merger, Position};
use store::{DumpChunk, DumpError};

use super::port::StreamBuffer;

/// Maximum capacity of a buffer that is reused, and the size of a full block of batches.
pub(super) const KEPT_BUFFER_BYTES: usize = 256 << 10;

/// An item that the shards have produced for the replication thread. Items are merged in
/// replication stream order.
pub(super) enum Output {
    /// Batches of writes, each encoded as its length followed by its records, and the number of
    /// batches.
    Batches(Vec<u8>, u64),
    Chunk(ResyncChunk),
    /// A chunk of a backup, with the number of its dump.
    Dump(u64, Result<DumpChunk, DumpError>),
    /// PUBLISH messages, which are not part of the replication stream.
    Published(Vec<u8>),
}

impl FragmentBuffer for StreamBuffer {
    #[inline]
    fn place(&self, index: usize) -> Option<FragmentPlace> {
        let (position, _) = *self.marks.get(index)?;
        Some(FragmentPlace { position, fragments: self.fragments[index] })
    }
}

/// The offset of the fragment `index` in the bytes of `buffer`.
fn start_of(buffer: &StreamBuffer, index: usize) -> usize {
    index.checked_sub(1).map_or(0, |before| buffer.marks[before].1)
}

/// The records of the fragment `index`.
fn records_of(buffer: &StreamBuffer, index: usize) -> &[u8] {
    &buffer.bytes[start_of(buffer, index) + BatchHead::BYTES..buffer.marks[index].1]
}

/// The result of [`Stream::merge`].
pub(super) struct Merged {
    pub(super) outputs: Vec<Output>,
    /// The position of the first batch that is not in `outputs`.
    pub(super) next: Position,
    /// Whether batches were dropped because they precede the stream.
    pub(super) has_discarded: bool,
}

/// The buffers of all shards that have not entered the replication stream.
pub(super) struct Stream {
    merger: Merger<StreamBuffer>,
    /// Number of buffers in `merger` that have a chunk or a part of a dump instead of batches.
    chunks: usize,
}

impl Stream {
    pub(super) fn new(shards: usize) -> Self {
        Self { merger: Merger::new(shards), chunks: 0 }
    }

    /// Adds a shard's next buffer, which has either batches, a chunk or a part of a dump.
    pub(super) fn push(&mut self, shard: usize, buffer: Box<StreamBuffer>) {
        let is_chunk = buffer.chunk.is_some() || buffer.dump.is_some();
        debug_assert_eq!(is_chunk, buffer.marks.is_empty(), "a chunk has a buffer of its own");

        self.chunks += usize::from(is_chunk);
        self.merger.push(shard, buffer);
    }

    /// The position after the newest batch that has arrived and is not merged.
    pub(super) fn end(&self) -> Position {
        let last_marks = self.merger.unread().filter_map(|(buffer, _)| buffer.marks.last());
        last_marks.map(|(position, _)| position.next()).max().unwrap_or(Position(0))
    }

    /// Merges the complete batches from `next` to before `end`, and drops those before `next`. A
    /// chunk precedes the first batch after its position.
    pub(super) fn merge(&mut self, next: Position, end: Position) -> Merged {
        let mut merged = Merged { outputs: Vec::new(), next, has_discarded: false };
        let unread = self.merger.unread();
        let mut pending_bytes: usize =
            unread.map(|(buffer, index)| buffer.bytes.len() - start_of(buffer, index)).sum();

        self.take_overdue(&mut merged);
        while merged.next < end && self.merger.select(merged.next) {
            let size = self.copy_selected(pending_bytes, &mut merged.outputs);
            pending_bytes = pending_bytes.saturating_sub(size);

            self.merger.advance();
            merged.next = merged.next.next();
            if self.chunks > 0 {
                self.take_overdue(&mut merged);
            }
        }

        for output in &mut merged.outputs {
            // The backlog counts the lengths of its blocks.
            if let Output::Batches(bytes, _) = output {
                bytes.shrink_to_fit();
            }
        }
        merged
    }

    /// Takes a buffer whose batches are all merged or dropped, with its shard.
    pub(super) fn pop_finished(&mut self) -> Option<(usize, Box<StreamBuffer>)> {
        self.merger.pop_finished()
    }

    /// Takes the chunks that precede the next batch, and drops the batches before it.
    fn take_overdue(&mut self, merged: &mut Merged) {
        let next = merged.next;
        let is_due =
            |buffer: &StreamBuffer| buffer.chunk.as_ref().is_none_or(|(end, _)| *end < next);

        for shard in 0..self.merger.lanes() {
            loop {
                merged.has_discarded |= self.merger.discard_before(shard, next);
                let Some(mut buffer) = self.merger.take_empty_if(shard, is_due) else { break };

                self.chunks -= 1;
                merged.outputs.extend(buffer.chunk.take().map(|(_, chunk)| Output::Chunk(chunk)));
                if let Some((number, chunk)) = buffer.dump.take() {
                    merged.outputs.push(Output::Dump(number, chunk));
                }
            }
        }
    }

    /// Appends the selected batch to `outputs`, and returns its size. `pending_bytes` is at least the
    /// size of this batch and the following ones.
    fn copy_selected(&mut self, pending_bytes: usize, outputs: &mut Vec<Output>) -> usize {
        // A long value is not copied again, which would delay the heartbeats.
        if let Some(buffer) = self.merger.only_buffer_mut()
            && buffer.is_whole_block()
        {
            let size = buffer.bytes.len();
            outputs.push(Output::Batches(std::mem::take(&mut buffer.bytes), 1));
            return size;
        }

        let fragments = self.merger.selected().map(|(buffer, index)| records_of(buffer, index));
        let len: usize = fragments.clone().map(<[u8]>::len).sum();
        let size = BatchHead::BYTES + len;

        if !matches!(outputs.last(), Some(Output::Batches(it, _)) if it.capacity() - it.len() >= size)
        {
            let capacity = KEPT_BUFFER_BYTES.min(pending_bytes).max(size);
            outputs.push(Output::Batches(Vec::with_capacity(capacity), 0));
        }
        if let Some(Output::Batches(bytes, batches)) = outputs.last_mut() {
            bytes.extend_from_slice(&BatchHead(len as u64).encode());
            fragments.for_each(|records| bytes.extend_from_slice(records));
            *batches += 1;
        }
        size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(records: &[u8]) -> Vec<u8> {
        [&BatchHead(records.len() as u64).encode()[..], records].concat()
    }

    /// A buffer with one fragment, of a batch that has `fragments`.
    fn fragment(position: u64, fragments: u16, records: &[u8]) -> Box<StreamBuffer> {
        let bytes = encoded(records);
        let marks = vec![(Position(position), bytes.len())];
        Box::new(StreamBuffer { bytes, marks, fragments: vec![fragments], ..Default::default() })
    }

    fn chunk(end: u64) -> Box<StreamBuffer> {
        let chunk = ResyncChunk { resync: 1, shard: 0, range: None, records: b"chunk".to_vec() };
        Box::new(StreamBuffer { chunk: Some((Position(end), chunk)), ..Default::default() })
    }

    fn contents(merged: &Merged) -> Vec<Vec<u8>> {
        let content = |output: &Output| match output {
            Output::Batches(bytes, _) => bytes.clone(),
            Output::Chunk(chunk) => chunk.records.clone(),
            Output::Dump(..) | Output::Published(_) => panic!("none was sent"),
        };
        merged.outputs.iter().map(content).collect()
    }

    #[test]
    fn a_chunk_follows_the_batch_at_its_position() {
        let mut stream = Stream::new(2);
        stream.push(0, chunk(1));
        stream.push(0, fragment(2, 2, b"b"));
        stream.push(0, fragment(3, 1, b""));
        stream.push(1, fragment(1, 1, b"a"));
        stream.push(1, fragment(2, 2, b"c"));

        let merged = stream.merge(Position(1), stream.end());

        let after = [encoded(b"bc"), encoded(b"")].concat();
        assert_eq!(contents(&merged), [encoded(b"a"), b"chunk".to_vec(), after]);
        assert_eq!(merged.next, Position(4));
        assert!(!merged.has_discarded);
        assert_eq!(std::iter::from_fn(|| stream.pop_finished()).count(), 4);
    }

    #[test]
    fn the_stream_waits_for_a_missing_fragment_and_ends_where_it_is_told() {
        let mut stream = Stream::new(2);
        stream.push(1, fragment(1, 2, b"b"));
        stream.push(1, fragment(2, 1, b"c"));
        assert!(stream.merge(Position(1), stream.end()).outputs.is_empty());

        stream.push(0, fragment(1, 2, b"a"));

        assert_eq!(contents(&stream.merge(Position(1), Position(2))), [encoded(b"ab")]);
        assert_eq!(contents(&stream.merge(Position(2), stream.end())), [encoded(b"c")]);
    }

    #[test]
    fn batches_before_the_stream_are_dropped_and_chunks_are_not() {
        let mut stream = Stream::new(1);
        let long = vec![7; KEPT_BUFFER_BYTES];
        for buffer in [fragment(1, 1, b"a"), chunk(1), fragment(2, 1, b"b"), fragment(3, 1, &long)]
        {
            stream.push(0, buffer);
        }

        let merged = stream.merge(Position(3), stream.end());

        assert!(contents(&merged) == [b"chunk".to_vec(), encoded(&long)]);
        assert!(merged.has_discarded);
    }
}
