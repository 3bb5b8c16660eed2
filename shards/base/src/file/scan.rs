//! Finds the frames of a segment, and tells its torn end from damage.
//!
//! Each frame says which one was the last on the disk when it was written. So where a frame is
//! missing or broken, either nothing after it was written later than its sync: then it is the
//! torn end of the journal, which nobody was told is safe. Or a later frame knows it to have been
//! on the disk: then something was lost that counted.
//!
//! ```text
//! | 7 | 8 | ? | 10 synced 8 |    the end is behind 8: 9 and 10 were under way in a power cut
//! | 7 | 8 | ? | 10 synced 9 |    damage: 9 had been on the disk
//! ```

#![forbid(unsafe_code)]

use super::{BLOCK_BYTES, FRAME_HEAD_BYTES, FrameHead, Salt};

/// How the frames of a segment end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanEnd {
    /// Nothing was written behind the last frame, or nothing that counted.
    End {
        /// The first byte that is free.
        at: usize,
        /// Frames that were under way when the node ended.
        torn: bool,
    },
    /// A frame that had been on the disk cannot be read.
    Damaged {
        /// Where it begins.
        at: usize,
        /// Where the next sound one begins.
        sound_at: usize,
    },
}

/// What comes next in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scanned<'a> {
    /// A frame.
    Frame(FrameHead, &'a [u8]),
    /// No more frames.
    End(ScanEnd),
}

/// A look through the bytes of one segment, without its header's block.
#[derive(Clone, Debug)]
pub struct Scan<'a> {
    bytes: &'a [u8],
    at: usize,
    salt: Salt,
    next: u64,
    /// The first frame of the following segment: those from there on are void.
    end: Option<u64>,
}

impl<'a> Scan<'a> {
    /// Looks for the frames from `first` on, up to the one with which the following segment
    /// begins, if there is one.
    pub fn new(bytes: &'a [u8], salt: Salt, first: u64, end: Option<u64>) -> Self {
        Self { bytes, at: 0, salt, next: first, end }
    }

    /// The number of the next frame.
    pub fn next_frame(&self) -> u64 {
        self.next
    }

    /// The next frame, or how they end.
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

    /// Goes on behind damage; `false` where no sound frame follows.
    pub fn skip_damage(&mut self) -> bool {
        let later = self.later().next();
        if let Some((at, head)) = later {
            (self.at, self.next) = (at, head.sequence);
        }
        later.is_some()
    }

    /// Why there is no frame here.
    fn ending(&self) -> ScanEnd {
        // What comes before another segment had been synced when that was begun.
        let needed = |head: &FrameHead| self.end.is_some() || head.synced >= self.next;
        if let Some((sound_at, _)) = self.later().find(|(_, head)| needed(head)) {
            return ScanEnd::Damaged { at: self.at, sound_at };
        }
        if self.end.is_some() {
            return ScanEnd::Damaged { at: self.at, sound_at: self.bytes.len() };
        }
        let rest = &self.bytes[self.at..];
        ScanEnd::End { at: self.at, torn: rest.iter().any(|byte| *byte != 0) }
    }

    /// Sound frames from here on with a later number than the next one's.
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

/// The whole frame at the front of some bytes.
fn frame(bytes: &[u8], salt: Salt) -> Option<(FrameHead, &[u8])> {
    let (head, sum) = FrameHead::open(bytes, salt)?;
    let payload = bytes[FRAME_HEAD_BYTES..].get(..head.len as usize)?;
    (salt.sum(payload) == sum).then_some((head, payload))
}
