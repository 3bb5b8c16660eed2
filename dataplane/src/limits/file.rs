//! The file `quotas`: an append-only log of the buckets of rate limits that survive restarts
//! (docs/internals/storage-format.md).
//!
//! A dedicated thread appends and compacts, so that no rate limit decision waits for the disk.
//! Neither the thread nor the file exists until a bucket is saved.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use atomic_file::{AtomicFile, PRIVATE};
use limit::managed::SavedBucket;
use shards::time::Nanos;

const FILE_NAME: &str = "quotas";
const MAGIC: &[u8] = b"CLQUOTA1";
/// The quota file (the saved rate limit buckets) is compacted once it exceeds twice its last
/// compacted size by this many bytes.
const COMPACTION_SLACK: usize = 1 << 20;
/// Maximum number of writes to the quota file that may be queued for the disk. There are a few per
/// second.
const MAX_WAITING_SAVES: usize = 64;

/// Maximum bytes of rate limit bucket records that are buffered for a retry while writes to the
/// quota file fail.
pub(super) const MAX_UNWRITTEN_BYTES: usize = 64 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One write to the quota file: its Unix time in microseconds, and the encoded bucket records.
type Save = (u64, Vec<u8>);

pub(super) struct Record<'a> {
    pub(super) saved_us: u64,
    pub(super) expires_us: u64,
    pub(super) name: &'a [u8],
    pub(super) state: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn age(&self, now_us: u64) -> Nanos {
        Nanos(now_us.saturating_sub(self.saved_us).saturating_mul(1_000))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&self.saved_us.to_le_bytes());
        out.extend_from_slice(&self.expires_us.to_le_bytes());
        out.extend_from_slice(&(self.name.len() as u16).to_le_bytes());
        out.extend_from_slice(self.name);
        out.extend_from_slice(self.state);
        let (header, body) = out[start..].split_at_mut(8);
        header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    }

    /// Decodes the first record and returns it with the remaining bytes; `None` if it is incomplete
    /// or corrupt.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let (body, after) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let (saved, rest) = body.split_first_chunk()?;
        let (expires, rest) = rest.split_first_chunk()?;
        let (name_len, rest) = rest.split_first_chunk()?;
        let (name, state) = rest.split_at_checked(u16::from_le_bytes(*name_len).into())?;
        let (saved_us, expires_us) = (u64::from_le_bytes(*saved), u64::from_le_bytes(*expires));
        let is_intact = crc32c::crc32c(body) == u32::from_le_bytes(*checksum);
        is_intact.then_some((Self { saved_us, expires_us, name, state }, after))
    }
}

/// Reads the quota file and calls `visit` with the last record of each rate limit bucket, unless
/// the bucket has refilled by `now_us`.
fn read(path: &Path, now_us: u64, visit: impl FnMut(Record<'_>)) -> io::Result<()> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => bytes?,
    };
    let unknown = || io::Error::other("unknown format; remove the file to reset all quotas");
    let records = bytes.strip_prefix(MAGIC).ok_or_else(unknown)?;
    let damaged = visit_latest(records, now_us, visit);
    if damaged > 0 {
        tracing::warn!(file = %path.display(), bytes = damaged, "ignored a damaged end of the file");
    }
    Ok(())
}

/// Decodes a quota log, and visits the last record of each bucket unless that record is expired or
/// empty. Returns the number of trailing bytes that do not decode.
pub(super) fn visit_latest(mut rest: &[u8], now_us: u64, visit: impl FnMut(Record<'_>)) -> usize {
    let mut latest = HashMap::new();
    while let Some((record, after)) = Record::decode(rest) {
        latest.insert(record.name, record);
        rest = after;
    }
    latest
        .into_values()
        .filter(|it| it.expires_us > now_us && !it.state.is_empty())
        .for_each(visit);
    rest.len()
}

pub(super) fn encode_bucket(bucket: SavedBucket<'_>, saved_us: u64, out: &mut Vec<u8>) {
    let SavedBucket { name, lifetime, state } = bucket;
    let expires_us = saved_us.saturating_add(lifetime.0 / 1_000);
    Record { saved_us, expires_us, name, state }.encode(out);
}

pub(super) struct QuotaFile {
    path: PathBuf,
    writer: Option<(mpsc::SyncSender<Save>, JoinHandle<bool>)>,
    /// Whether a save was dropped before it reached the writer.
    has_dropped: bool,
}

impl QuotaFile {
    /// Opens the quota file, and passes the name, state and age of each saved bucket to `restore`.
    pub(super) fn open(
        data_dir: &Path,
        now_us: u64,
        mut restore: impl FnMut(&[u8], &[u8], Nanos),
    ) -> io::Result<Self> {
        let path = data_dir.join(FILE_NAME);
        read(&path, now_us, |record| restore(record.name, record.state, record.age(now_us)))
            .map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
        Ok(Self { path, writer: None, has_dropped: false })
    }

    pub(super) fn save(&mut self, records: Vec<u8>, saved_us: u64) {
        if self.writer.is_none() {
            let (path, (sender, saves)) =
                (self.path.clone(), mpsc::sync_channel(MAX_WAITING_SAVES));
            let thread = std::thread::Builder::new().name("quotas".into());
            self.writer = thread.spawn(move || write(&path, &saves)).ok().map(|it| (sender, it));
        }
        if self
            .writer
            .as_ref()
            .is_none_or(|(sender, _)| sender.try_send((saved_us, records)).is_err())
        {
            self.has_dropped = true;
            tracing::warn!("the disk is too slow; some usage of quotas is not saved");
        }
    }

    /// Closes the quota file, and waits for the writer. Returns whether all saves are on disk.
    pub(super) fn close(self) -> bool {
        let is_written = self.writer.is_none_or(|(sender, thread)| {
            drop(sender);
            thread.join().unwrap_or(false) // a panic has been reported already
        });

        is_written && !self.has_dropped
    }
}

/// Appends `saves` until their channel closes. Returns whether all of them are on disk.
fn write(path: &Path, saves: &mpsc::Receiver<Save>) -> bool {
    // The file, and the bytes that may be appended before the next compaction.
    let mut open: Option<(File, usize)> = None;
    let mut was_failing = false;
    let mut has_dropped = false;
    // Records stay here until they are on the disk.
    let (mut now_us, mut records, mut is_closing) = (0, Vec::new(), false);
    while !is_closing {
        match saves.recv_timeout(if was_failing { RETRY_INTERVAL } else { Duration::MAX }) {
            Ok((saved_us, more)) if records.len() < MAX_UNWRITTEN_BYTES => {
                now_us = saved_us;
                records.extend(more);
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => is_closing = true,
            Ok(_) => has_dropped = true,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
        if records.is_empty() {
            continue;
        }
        // A compaction also removes the partial record that a crash or an error may have left.
        let file =
            open.take().filter(|(_, room)| *room > 0).map_or_else(|| compact(path, now_us), Ok);
        let appended = file.and_then(|(mut file, room)| {
            file.write_all(&records)?;
            file.sync_data()?;
            Ok((file, room.saturating_sub(records.len())))
        });
        if let (Err(error), false) = (&appended, was_failing) {
            tracing::error!(file = %path.display(), %error, "quotas cannot be saved");
        }
        was_failing = appended.is_err();
        open = appended.ok();
        if !was_failing {
            records = Vec::new();
        }
    }

    records.is_empty() && !has_dropped
}

fn compact(path: &Path, now_us: u64) -> io::Result<(File, usize)> {
    let mut bytes = MAGIC.to_vec();
    read(path, now_us, |record| record.encode(&mut bytes))?;
    let new = AtomicFile::create(path, PRIVATE)?;
    new.file().write_all(&bytes)?;
    Ok((new.commit()?, bytes.len() + COMPACTION_SLACK))
}
