//! Scans the frames of a segment, and distinguishes a torn tail from corruption.
//!
//! Each frame names the last frame that was durable when it was written. If no later frame names a
//! missing or broken one as durable, that is a torn tail, which was never acknowledged. Otherwise
//! durable data has been lost.
//!
//! ```text
//! | 7 | 8 | ? | 10 synced 8 |    torn tail: 9 and 10 were in flight at a power loss
//! | 7 | 8 | ? | 10 synced 9 |    corruption: 9 had been durable
//! ```

#![forbid(unsafe_code)]

use super::{BLOCK_BYTES, FRAME_HEAD_BYTES, FrameHead, Salt};

/// The reason why a scan of a log segment found no further frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanEnd {
    /// No durable data follows the last frame.
    End {
        /// Offset of the first byte after the segment's last valid frame.
        at: usize,
        /// Whether partly written frames follow.
        torn: bool,
    },
    /// A frame that had been durable is unreadable.
    Damaged {
        /// Offset of the unreadable frame.
        at: usize,
        /// Offset of the next valid frame.
        valid_at: usize,
    },
}

/// Result of one [`SegmentScan::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scanned<'a> {
    /// A valid frame's header and payload.
    Frame(FrameHead, &'a [u8]),
    /// The segment has no more frames, for the given reason.
    End(ScanEnd),
}

/// A scan over the frames of one segment, excluding its header block.
#[derive(Clone, Debug)]
pub struct SegmentScan<'a> {
    bytes: &'a [u8],
    at: usize,
    salt: Salt,
    next: u64,
    /// Number of the first frame of the next segment, if any. Frames of this segment with that or a
    /// higher number are invalid.
    end: Option<u64>,
}

impl<'a> SegmentScan<'a> {
    /// Scans from frame number `first`. `end` is the first frame of the next segment, if there is
    /// one.
    pub fn new(bytes: &'a [u8], salt: Salt, first: u64, end: Option<u64>) -> Self {
        Self { bytes, at: 0, salt, next: first, end }
    }

    /// The number of the next frame.
    pub fn next_frame(&self) -> u64 {
        self.next
    }

    /// Returns the next frame, or the reason why there is none.
    pub fn step(&mut self) -> Scanned<'a> {
        if self.end == Some(self.next) {
            return Scanned::End(ScanEnd::End { at: self.at, torn: false });
        }
        match frame(&self.bytes[self.at..], self.salt) {
            Some((head, payload)) if head.sequence == self.next => {
                self.at = self.bytes.len().min(self.at + head.frame_bytes());
                self.next += 1;
                Scanned::Frame(head, payload)
            }
            _ => Scanned::End(self.ending()),
        }
    }

    /// Skips to the next valid frame. Returns `false` if there is none.
    pub fn skip_damage(&mut self) -> bool {
        let later = self.later().next();
        if let Some((at, head)) = later {
            (self.at, self.next) = (at, head.sequence);
        }
        later.is_some()
    }

    /// Classifies a missing frame as the end of the log or as corruption.
    fn ending(&self) -> ScanEnd {
        // A segment is fully synced before the next one starts.
        let needed = |head: &FrameHead| self.end.is_some() || head.synced >= self.next;
        if let Some((valid_at, _)) = self.later().find(|(_, head)| needed(head)) {
            return ScanEnd::Damaged { at: self.at, valid_at };
        }
        if self.end.is_some() {
            return ScanEnd::Damaged { at: self.at, valid_at: self.bytes.len() };
        }
        let rest = &self.bytes[self.at..];
        ScanEnd::End { at: self.at, torn: rest.iter().any(|byte| *byte != 0) }
    }

    /// Iterates over the remaining valid frames whose numbers exceed the expected one.
    fn later(&self) -> impl Iterator<Item = (usize, FrameHead)> {
        let (bytes, salt) = (self.bytes, self.salt);
        let later = self.next + 1..self.end.unwrap_or(u64::MAX);
        (self.at..bytes.len()).step_by(BLOCK_BYTES).filter_map(move |at| {
            let (head, _) = FrameHead::open(&bytes[at..], salt)?;
            let sound = later.contains(&head.sequence) && frame(&bytes[at..], salt).is_some();
            sound.then_some((at, head))
        })
    }
}

/// Decodes and verifies the frame at the start of `bytes`.
fn frame(bytes: &[u8], salt: Salt) -> Option<(FrameHead, &[u8])> {
    let (head, sum) = FrameHead::open(bytes, salt)?;
    let payload = bytes[FRAME_HEAD_BYTES..].get(..head.len as usize)?;
    (salt.sum(payload) == sum).then_some((head, payload))
}
