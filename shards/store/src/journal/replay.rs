//! Reassembles batches from journal frames.
//!
//! Only complete batches are delivered. A batch whose end is missing is discarded.

#![forbid(unsafe_code)]

use std::fmt;

use super::{BatchHead, FrameHead, Position};

/// Maximum length of a batch that is buffered while it spans frames.
const MAX_BUFFERED_BYTES: u64 = 2 << 20;

/// A complete batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replayed<'a> {
    /// The batch's records.
    Records(&'a [u8]),
    /// The batch was too long to be buffered, so the caller must read its frames again.
    Long {
        /// Length of the batch's records.
        len: u64,
    },
}

/// Error for missing or out-of-order batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The journal position that the next batch should have had.
    pub expected: Position,
    /// The journal position that was found instead of the expected one.
    pub found: Position,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected batch {}, found {}", self.expected.0, self.found.0)
    }
}

impl std::error::Error for Gap {}

/// Reassembles batches that span frames, and checks that their positions are consecutive.
#[derive(Debug)]
pub struct Replay {
    /// Position of the next batch to deliver.
    next: Position,
    unfinished: Unfinished,
}

/// A batch that continues in the next frame.
#[derive(Debug, Default)]
struct Unfinished {
    /// The header and the records so far. Of a long batch, only the beginning.
    buffer: Vec<u8>,
    received: u64,
}

impl Unfinished {
    fn is_empty(&self) -> bool {
        self.received == 0
    }

    fn clear(&mut self) {
        self.buffer.clear();
        self.received = 0;
    }

    fn extend(&mut self, bytes: &[u8]) {
        self.received += bytes.len() as u64;
        if self.long_len().is_none() {
            self.buffer.extend_from_slice(bytes);
        }
    }

    /// The length of the records, if they are too long to be buffered.
    fn long_len(&self) -> Option<u64> {
        let BatchHead(len) = BatchHead::decode(*self.buffer.first_chunk()?)?;
        (len > MAX_BUFFERED_BYTES).then_some(len)
    }

    fn complete(&self) -> Option<Replayed<'_>> {
        let Some(len) = self.long_len() else { return whole(&self.buffer).map(Replayed::Records) };

        (self.received >= BatchHead::BYTES as u64 + len).then_some(Replayed::Long { len })
    }
}

impl Replay {
    /// Starts replaying at position `first`.
    pub fn new(first: Position) -> Self {
        Self { next: first, unfinished: Unfinished::default() }
    }

    /// The position after the last complete batch.
    pub fn next(&self) -> Position {
        self.next
    }

    /// The bytes so far of the batch that continues in the next frame, including its header.
    pub fn unfinished_bytes(&self) -> u64 {
        self.unfinished.received
    }

    /// Starts a segment whose first new batch is `first`. An unfinished batch continues there, or
    /// is discarded if `first` reuses its position.
    ///
    /// # Errors
    /// Fails if batches before `first` are missing.
    pub fn begin_segment(&mut self, first: Position) -> Result<(), Gap> {
        if !self.unfinished.is_empty() && first == self.next.next() {
            return Ok(());
        }
        self.expect(first)?;
        self.unfinished.clear();
        Ok(())
    }

    /// Calls `batch` for each batch that ends in this frame.
    ///
    /// # Errors
    /// Fails if the frame does not continue the previous one.
    pub fn frame(
        &mut self,
        head: &FrameHead,
        payload: &[u8],
        batch: &mut dyn FnMut(Position, Replayed<'_>),
    ) -> Result<(), Gap> {
        let (continues, mut rest) = payload.split_at(head.batch_at as usize);
        if !self.unfinished.is_empty() {
            self.unfinished.extend(continues);
            if let Some(complete) = self.unfinished.complete() {
                batch(self.next, complete);
                self.next = self.next.next();
                self.unfinished.clear();
            }
        }
        if rest.is_empty() {
            return Ok(());
        }
        self.expect(head.position)?;
        while !rest.is_empty() {
            let Some(records) = whole(rest) else {
                self.unfinished.extend(rest);
                break;
            };
            batch(self.next, Replayed::Records(records));
            self.next = self.next.next();
            rest = &rest[BatchHead::BYTES + records.len()..];
        }
        Ok(())
    }

    fn expect(&self, found: Position) -> Result<(), Gap> {
        if found == self.next { Ok(()) } else { Err(Gap { expected: self.next, found }) }
    }

    /// Resumes at `next`, the first batch after a damaged range. Used for salvage.
    pub fn skip_to(&mut self, next: Position) {
        self.next = next;
        self.unfinished.clear();
    }
}

/// Returns the records of the first journal batch in `bytes`, if that batch is complete.
fn whole(bytes: &[u8]) -> Option<&[u8]> {
    let (head, rest) = bytes.split_first_chunk()?;
    let len = usize::try_from(BatchHead::decode(*head)?.0).ok()?;
    rest.get(..len)
}
