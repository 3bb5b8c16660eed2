//! Reads the log of a stopped node, and skips its damaged parts. A running node never does that,
//! since it would vote without entries that it has acknowledged.

use std::io;
use std::path::Path;

use atomic_file::readable::{self, Readable};
use base::file::{
    BLOCK_BYTES, FileHeader, FileKind, FrameHead, HeaderError, NodeId, Salt, ScanEnd, Scanned,
    SegmentScan,
};

use super::{Record, next_record};

/// The readable part of a log.
#[derive(Debug, Default)]
pub(crate) struct ReadableLog {
    pub(crate) records: Vec<Record>,
    /// One line for each part that was skipped.
    pub(crate) damage: Vec<String>,
    /// One line for each file that had an I/O error.
    pub(crate) failures: Vec<String>,
}

struct Segment {
    name: String,
    bytes: Vec<u8>,
    salt: Salt,
    first_frame: u64,
}

impl ReadableLog {
    /// Reads the log in `dir`. `owner` is the ID of the data directory, if it is known.
    ///
    /// # Errors
    /// If `dir` cannot be listed, or a newer release has written the log.
    pub(crate) fn read(dir: &Path, owner: Option<u64>) -> io::Result<Self> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let name = entry?.file_name();
            names.extend(
                name.to_str().and_then(|it| Some((it.parse::<u64>().ok()?, it.to_owned()))),
            );
        }
        names.sort_unstable();

        let mut log = Self::default();
        let mut segments = Vec::new();
        for (_, name) in names {
            segments.extend(log.open_segment(&dir.join(name), owner)?);
        }

        for (index, segment) in segments.iter().enumerate() {
            let end = segments.get(index + 1).map(|next| next.first_frame);
            log.read_segment(segment, end)?;
        }
        Ok(log)
    }

    /// The readable blocks of a file of the group; `None` if it cannot be opened.
    pub(crate) fn read_file(&mut self, path: &Path) -> Option<Vec<u8>> {
        let mut fail = |error| self.failures.push(format!("{}: {error}", path.display()));

        let Readable { bytes, error } = readable::read(path).map_err(&mut fail).ok()?;
        error.into_iter().for_each(fail);
        Some(bytes)
    }

    fn open_segment(&mut self, path: &Path, owner: Option<u64>) -> io::Result<Option<Segment>> {
        let name = path.display().to_string();
        let Some(bytes) = self.read_file(path) else { return Ok(None) };

        let head = match FileHeader::decode(&bytes, FileKind::Raft) {
            Ok(header) if owner.is_some_and(|owner| header.node != NodeId(owner)) => {
                self.damage.push(format!("{name} is of another data directory"));
                None
            }
            Ok(header) => Some((Salt::new(header.salt), header.first_frame)),
            Err(error @ HeaderError::Version(_)) => return Err(io::Error::other(error)),
            Err(error) => {
                self.damage.push(format!("{name} {error}"));
                bytes.get(BLOCK_BYTES..).and_then(head_from_first_frame)
            }
        };
        Ok(head.map(|(salt, first_frame)| Segment { name, bytes, salt, first_frame }))
    }

    fn read_segment(&mut self, segment: &Segment, end: Option<u64>) -> io::Result<()> {
        let frames = segment.bytes.get(BLOCK_BYTES..).unwrap_or_default();
        let mut scan = SegmentScan::new(frames, segment.salt, segment.first_frame, end);
        let mut pending = Vec::new();
        let mut is_after_damage = false;

        loop {
            match scan.step() {
                Scanned::Frame(head, mut payload) => {
                    if head.batch_at == 0 || is_after_damage {
                        pending.clear();
                        payload = payload.get(head.batch_at as usize..).unwrap_or_default();
                        is_after_damage &= payload.is_empty();
                    }
                    pending.extend_from_slice(payload);

                    let mut rest = &pending[..];
                    while let Some(record) = next_record(&mut rest).map_err(io::Error::other)? {
                        self.records.push(record);
                    }
                    let used = pending.len() - rest.len();
                    pending.drain(..used);
                }
                Scanned::End(ScanEnd::End { .. }) => return Ok(()),
                Scanned::End(ScanEnd::Damaged { at, .. }) => {
                    let at = BLOCK_BYTES + at;
                    self.damage.push(format!("{} is damaged at byte {at}", segment.name));

                    is_after_damage = true;
                    if !scan.skip_damage() {
                        return Ok(());
                    }
                }
            }
        }
    }
}

/// Derives the salt and the first frame number of a segment whose header is damaged.
fn head_from_first_frame(frames: &[u8]) -> Option<(Salt, u64)> {
    let salt = FrameHead::salt(frames)?;
    let (head, _) = FrameHead::open(frames, salt)?;

    // The checksum of the payload verifies the salt.
    let first = SegmentScan::new(frames, salt, head.sequence, None).step();
    matches!(first, Scanned::Frame(..)).then_some((salt, head.sequence))
}
