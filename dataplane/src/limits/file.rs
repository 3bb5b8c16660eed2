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
use shards::time::{Nanos, Now};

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

/// A smaller difference between the two clocks may be a preemption between their readings.
const MIN_STEP_US: i64 = 5_000_000;

/// One write to the quota file.
struct Save {
    /// The Unix time in microseconds.
    now_us: u64,
    /// The sum of the wall clock's steps since the file was opened.
    stepped_us: i64,
    records: Vec<u8>,
}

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

    /// The record with its times moved by `step_us`, but not past `now_us`. One from before the clock
    /// went wrong would otherwise land in the future.
    fn shifted(self, step_us: i64, now_us: u64) -> Self {
        let step_us = step_us.min(now_us as i64 - self.saved_us as i64);
        let saved_us = self.saved_us.saturating_add_signed(step_us);
        Self { saved_us, expires_us: self.expires_us.saturating_add_signed(step_us), ..self }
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
    /// The clocks at the last search for a step.
    checked: Now,
    /// The sum of the wall clock's steps since the file was opened.
    stepped_us: i64,
}

impl QuotaFile {
    /// Opens the quota file, and passes the name, state and age of each saved bucket to `restore`.
    pub(super) fn open(
        data_dir: &Path,
        now: Now,
        mut restore: impl FnMut(&[u8], &[u8], Nanos),
    ) -> io::Result<Self> {
        let path = data_dir.join(FILE_NAME);
        let now_us = now.wall_us;
        read(&path, now_us, |record| restore(record.name, record.state, record.age(now_us)))
            .map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
        Ok(Self { path, writer: None, has_dropped: false, checked: now, stepped_us: 0 })
    }

    /// Moves the saved times along with a step of the wall clock. Otherwise the next start would take
    /// the step for time in which the buckets have refilled.
    pub(super) fn follow_clock(&mut self, now: Now) {
        let last = std::mem::replace(&mut self.checked, now);
        let expected_us = last.wall_us + now.mono.since(last.mono).0 / 1_000;
        let step_us = now.wall_us as i64 - expected_us as i64;
        if step_us.abs() < MIN_STEP_US {
            return;
        }

        self.stepped_us += step_us;
        if self.writer.is_some() || self.path.exists() {
            self.save(Vec::new(), now.wall_us);
        }
    }

    pub(super) fn save(&mut self, records: Vec<u8>, now_us: u64) {
        if self.writer.is_none() {
            let (path, (sender, saves)) =
                (self.path.clone(), mpsc::sync_channel(MAX_WAITING_SAVES));
            let thread = std::thread::Builder::new().name("quotas".into());
            self.writer = thread.spawn(move || write(&path, &saves)).ok().map(|it| (sender, it));
        }

        let save = Save { now_us, stepped_us: self.stepped_us, records };
        if self.writer.as_ref().is_none_or(|(sender, _)| sender.try_send(save).is_err()) {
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
    // The steps of the clock that `records` and the file have followed.
    let mut stepped_us = 0;
    let mut file_stepped_us = 0;

    while !is_closing {
        match saves.recv_timeout(if was_failing { RETRY_INTERVAL } else { Duration::MAX }) {
            Ok(save) if records.len() < MAX_UNWRITTEN_BYTES => {
                if save.stepped_us != stepped_us {
                    records = shift(&records, save.stepped_us - stepped_us, save.now_us);
                    stepped_us = save.stepped_us;
                    open = None;
                }
                now_us = save.now_us;
                records.extend(save.records);
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => is_closing = true,
            Ok(_) => has_dropped = true,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
        if records.is_empty() && file_stepped_us == stepped_us {
            continue;
        }
        // A compaction also removes the partial record that a crash or an error may have left.
        let file = open.take().filter(|(_, room)| *room > 0).map_or_else(
            || {
                compact(path, now_us, stepped_us - file_stepped_us)
                    .inspect(|_| file_stepped_us = stepped_us)
            },
            Ok,
        );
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

fn shift(records: &[u8], step_us: i64, now_us: u64) -> Vec<u8> {
    let mut shifted = Vec::new();
    let mut rest = records;
    while let Some((record, after)) = Record::decode(rest) {
        record.shifted(step_us, now_us).encode(&mut shifted);
        rest = after;
    }
    shifted
}

/// Rewrites the file, whose times lack a step of the clock by `step_us`.
fn compact(path: &Path, now_us: u64, step_us: i64) -> io::Result<(File, usize)> {
    let mut bytes = MAGIC.to_vec();
    let before_step_us = now_us.saturating_add_signed(-step_us);
    read(path, before_step_us, |record| record.shifted(step_us, now_us).encode(&mut bytes))?;

    let new = AtomicFile::create(path, PRIVATE)?;
    new.file().write_all(&bytes)?;
    Ok((new.commit()?, bytes.len() + COMPACTION_SLACK))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: u64 = 3_600_000_000;

    #[test]
    fn a_step_of_the_clock_refills_no_saved_bucket() {
        let dir = std::env::temp_dir().join(format!("corelane-quota-step-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let at = |uptime: u64, wall: u64| Now {
            mono: Nanos(uptime * HOUR_US * 1_000),
            wall_us: wall * HOUR_US,
        };

        for stepped in [30_000, 10_000] {
            let start = at(0, 20_000);
            let bucket = SavedBucket { name: b"day", lifetime: at(24, 0).mono, state: b"used" };
            let mut records = Vec::new();
            encode_bucket(bucket, start.wall_us, &mut records);

            let mut file = QuotaFile::open(&dir, start, |_, _, _| ()).unwrap();
            file.save(records, start.wall_us);
            file.follow_clock(at(1, stepped));
            assert!(file.close());

            let mut ages = Vec::new();
            QuotaFile::open(&dir, at(0, stepped + 2), |_, _, age| ages.push(age)).unwrap();
            assert_eq!(ages, [at(3, 0).mono]);
        }
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_correction_of_a_slow_clock_moves_no_record_into_the_future() {
        let saved_us = 20_000 * HOUR_US;
        let now_us = saved_us + HOUR_US;
        let record = Record { saved_us, expires_us: saved_us + HOUR_US, name: b"", state: b"" };

        let shifted = record.shifted(10_000 * HOUR_US as i64, now_us);
        assert_eq!(shifted.saved_us, now_us);
        assert_eq!(shifted.expires_us, now_us + HOUR_US);
    }
}
