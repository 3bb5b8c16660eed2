//! Scans a journal segment through a window, so that recovery needs little memory beside the keys.
//!
//! The results are those of a [`SegmentScan`] over the whole file, which explains how a torn tail
//! differs from corruption. All offsets exclude the header block.

use std::io;
use std::path::Path;

use store::journal::{
    BLOCK_BYTES, FRAME_HEAD_BYTES, FrameHead, Salt, ScanEnd, Scanned, SegmentScan,
};

use crate::bulk::{BlockReader, Bulk};
use crate::disk::Disk;

/// The part of a segment that is in memory: at most one frame and one read.
struct Window<'a, D: Disk> {
    bulk: &'a Bulk<D>,
    path: &'a Path,
    reader: BlockReader<D>,
    /// Offset of the first of `bytes`.
    start: usize,
    bytes: Vec<u8>,
}

impl<'a, D: Disk> Window<'a, D> {
    fn open(bulk: &'a Bulk<D>, path: &'a Path, start: usize) -> io::Result<Self> {
        let mut reader = bulk.reader_from(path, (BLOCK_BYTES + start) as u64)?;
        reader.share_disk();

        Ok(Self { bulk, path, reader, start, bytes: Vec::new() })
    }

    /// The `len` bytes from offset `at`, or fewer at the end of the file.
    fn read(&mut self, at: usize, len: usize) -> io::Result<&[u8]> {
        if at < self.start {
            *self = Self::open(self.bulk, self.path, at)?;
        }

        while self.start + self.bytes.len() < at + len {
            let Some(piece) = self.reader.next_piece()? else { break };

            let passed = (at - self.start).min(self.bytes.len());
            self.bytes.drain(..passed);
            self.start += passed;
            self.bytes.extend_from_slice(piece);
        }

        let rest = self.bytes.get(at - self.start..).unwrap_or_default();
        Ok(&rest[..len.min(rest.len())])
    }
}

/// A scan over the frames of one segment file.
pub(super) struct FileScan<'a, D: Disk> {
    window: Window<'a, D>,
    len: usize,
    at: usize,
    salt: Salt,
    next: u64,
    /// Number of the first frame of the next segment, if any.
    end: Option<u64>,
}

impl<'a, D: Disk> FileScan<'a, D> {
    /// Scans from frame number `first`. `end` is the first frame of the next segment, if any.
    pub(super) fn open(
        bulk: &'a Bulk<D>,
        path: &'a Path,
        salt: Salt,
        first: u64,
        end: Option<u64>,
    ) -> io::Result<Self> {
        let window = Window::open(bulk, path, 0)?;
        let len = (window.reader.len() as usize).saturating_sub(BLOCK_BYTES);

        Ok(Self { window, len, at: 0, salt, next: first, end })
    }

    /// The number of the next frame.
    pub(super) fn next_frame(&self) -> u64 {
        self.next
    }

    /// The offset of the next frame.
    pub(super) fn offset(&self) -> usize {
        self.at
    }

    /// Returns the next frame, or the reason why there is none.
    pub(super) fn step(&mut self) -> io::Result<Scanned<'_>> {
        let at = self.at;
        if self.end == Some(self.next) {
            return Ok(Scanned::End(ScanEnd::End { at, torn: false }));
        }

        let Some(head) = self.valid_frame(at)?.filter(|head| head.sequence == self.next) else {
            return self.ending().map(Scanned::End);
        };
        self.at = self.len.min(at + head.frame_bytes());
        self.next += 1;

        let frame = self.window.read(at, head.frame_bytes())?;
        Ok(Scanned::Frame(head, &frame[FRAME_HEAD_BYTES..][..head.len as usize]))
    }

    /// Skips to the next valid frame. Returns `false` if there is none.
    pub(super) fn skip_damage(&mut self) -> io::Result<bool> {
        for at in (self.at..self.len).step_by(BLOCK_BYTES) {
            if let Some(head) = self.later_frame(at)? {
                self.at = at;
                self.next = head.sequence;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Classifies a missing frame as the end of the log or as corruption.
    fn ending(&mut self) -> io::Result<ScanEnd> {
        // A segment is fully synced before the next one starts.
        let is_closed = self.end.is_some();
        let mut torn = false;

        for at in (self.at..self.len).step_by(BLOCK_BYTES) {
            torn = torn || self.window.read(at, BLOCK_BYTES)?.iter().any(|byte| *byte != 0);

            if self.later_frame(at)?.is_some_and(|head| is_closed || head.synced >= self.next) {
                return Ok(ScanEnd::Damaged { at: self.at, valid_at: at });
            }
        }

        if is_closed {
            return Ok(ScanEnd::Damaged { at: self.at, valid_at: self.len });
        }
        Ok(ScanEnd::End { at: self.at, torn })
    }

    /// The header of the frame at `at`, if that is valid and its number exceeds the expected one.
    fn later_frame(&mut self, at: usize) -> io::Result<Option<FrameHead>> {
        let later = self.next + 1..self.end.unwrap_or(u64::MAX);
        Ok(self.valid_frame(at)?.filter(|head| later.contains(&head.sequence)))
    }

    /// The header of the frame at `at`, if both of its checksums match.
    fn valid_frame(&mut self, at: usize) -> io::Result<Option<FrameHead>> {
        let block = self.window.read(at, BLOCK_BYTES)?;
        let Some((head, _)) = FrameHead::open(block, self.salt) else { return Ok(None) };

        let frame = self.window.read(at, head.frame_bytes())?;
        let scanned = SegmentScan::new(frame, self.salt, head.sequence, None).step();
        Ok(matches!(scanned, Scanned::Frame(..)).then_some(head))
    }
}

#[cfg(test)]
mod tests {
    use store::journal::{MAX_FRAME_BYTES, Position};

    use super::*;
    use crate::sim::SimDisk;

    const FRAMES: u64 = 6;
    const PAYLOAD_BYTES: u32 = 700_000;

    /// Frames that straddle the reads, and then zeroes. Each names the one `lag` before it as synced.
    fn frames(salt: Salt, lag: u64) -> Vec<u8> {
        let mut bytes = Vec::new();

        for sequence in 1..=FRAMES {
            let synced = sequence.saturating_sub(lag);
            let position = Position(sequence);
            let head = FrameHead { len: PAYLOAD_BYTES, sequence, synced, position, batch_at: 0 };

            let mut frame = vec![sequence as u8; head.frame_bytes()];
            head.seal(&mut frame, salt);
            bytes.extend_from_slice(&frame);
        }

        bytes.extend_from_slice(&[0; 2 * BLOCK_BYTES]);
        bytes
    }

    fn assert_same_results(content: &[u8], salt: Salt, end: Option<u64>) {
        let bulk = Bulk::plain(SimDisk::new(1));
        let path = Path::new("/data/file");
        let mut writer = bulk.writer(path).unwrap();
        writer.write(&[0; BLOCK_BYTES]).unwrap();
        writer.write(content).unwrap();
        writer.finish().unwrap();

        let mut whole = SegmentScan::new(content, salt, 1, end);
        let mut scan = FileScan::open(&bulk, path, salt, 1, end).unwrap();
        let mut has_more = true;

        while has_more {
            let expected = whole.step();
            assert!(scan.step().unwrap() == expected, "at frame {}", whole.next_frame());
            assert!(scan.window.bytes.len() <= 2 * MAX_FRAME_BYTES);

            if let Scanned::End(_) = expected {
                has_more = whole.skip_damage();
                assert_eq!(scan.skip_damage().unwrap(), has_more);
            }
            assert_eq!(scan.next_frame(), whole.next_frame());
        }
    }

    #[test]
    fn a_window_finds_the_same_frames_and_damage_as_a_scan_of_the_whole_file() {
        let salt = Salt::new(7);

        for (lag, end) in [(1, None), (4, None), (FRAMES, None), (1, Some(FRAMES))] {
            let mut content = frames(salt, lag);
            assert_same_results(&content, salt, end);
            assert_same_results(&content[..300 * BLOCK_BYTES], salt, end);

            content[PAYLOAD_BYTES as usize * 3 / 2] ^= 1;
            assert_same_results(&content, salt, end);
        }
    }
}
