//! Reassembles batches from journal frames.
//!
//! Only complete batches are delivered. A batch whose end is missing is discarded.

#![forbid(unsafe_code)]

use std::fmt;

use super::{BatchHead, FrameHead, Position};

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
    /// Header and records so far of a batch that continues in the next frame.
    unfinished: Vec<u8>,
}

impl Replay {
    /// Starts replaying at position `first`.
    pub fn new(first: Position) -> Self {
        Self { next: first, unfinished: Vec::new() }
    }

    /// The position after the last complete batch.
    pub fn next(&self) -> Position {
        self.next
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
        batch: &mut dyn FnMut(Position, &[u8]),
    ) -> Result<(), Gap> {
        let (continues, mut rest) = payload.split_at(head.batch_at as usize);
        if !self.unfinished.is_empty() {
            self.unfinished.extend_from_slice(continues);
            if let Some(records) = whole(&self.unfinished) {
                batch(self.next, records);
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
                self.unfinished.extend_from_slice(rest);
                break;
            };
            batch(self.next, records);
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
