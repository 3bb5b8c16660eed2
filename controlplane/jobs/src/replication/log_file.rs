//! The job log of a standalone node: one file in its data directory.
//!
//! ```text
//! corelane jobs 1 5f0c...        header line: magic, version, random ID
//! length u32 | checksum u32 | [{"create":{...}},{"launch":{...}}]        one record per commit
//! ```
//! Numbers are little-endian, and the checksum is the CRC32C of the payload. A torn record at the
//! end was never acknowledged, and is truncated. Corruption before the end is an error.

mod compaction;
mod stopped;

use std::fmt;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use self::compaction::{Compaction, Snapshot};
use super::attachments;
use super::log::{Log, LogError};
use crate::state::{Change, State};

const LOG_TARGET: &str = "controlplane::jobs::log_file";

const NAME: &str = "log";
const MAGIC: &str = "corelane jobs 1 ";
const MAX_HEADER_BYTES: u64 = 64;
/// Size of a record's header: length and checksum.
const HEAD: usize = 8;
/// The job log is compacted once its size exceeds twice its last compacted size plus this many
/// bytes.
const GROWTH: u64 = 16 << 20;
/// Size of a log from which it is compacted on another thread.
const MIN_BACKGROUND_BYTES: u64 = 2 * GROWTH;
/// The pause after a failed compaction, whose file competes with commits for the last space.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Why the job log cannot be opened.
#[derive(Debug)]
pub enum LogFileError {
    /// An I/O error on this path.
    Io(PathBuf, io::Error),
    /// The file is corrupt, for the given reason.
    Damaged(PathBuf, String),
}

impl fmt::Display for LogFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Damaged(path, reason) => write!(
                f,
                "{}: {reason}; move it away to start without its tasks and runs",
                path.display()
            ),
        }
    }
}

impl std::error::Error for LogFileError {}

/// The append-only job log of a standalone node.
#[derive(Debug)]
pub struct LogFile {
    directory: PathBuf,
    file: File,
    length: u64,
    /// The file's length in bytes after the last compaction.
    base: u64,
    identity: String,
    is_broken: bool,
    compaction: Option<Compaction>,
    compaction_failed: Option<Instant>,
}

impl LogFile {
    /// Whether `directory` has a log.
    pub(crate) fn exists(directory: &Path) -> bool {
        directory.join(NAME).exists()
    }

    /// The size of the log in `directory`.
    pub(crate) fn disk_bytes(directory: &Path) -> u64 {
        directory.join(NAME).metadata().map_or(0, |file| file.len())
    }

    /// Opens or creates the log in `directory`, and replays it into a state. `random` becomes the
    /// ID of a new log.
    ///
    /// # Errors
    /// If the log is corrupt, or on an I/O error.
    pub fn open(directory: &Path, random: u64) -> Result<(Self, State), LogFileError> {
        let path = directory.join(NAME);
        let io = |error| LogFileError::Io(path.clone(), error);
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io)?;
        let file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let state = State::default();
                let identity = format!("{random:016x}");
                let log = Self::write(directory, &identity, &state).map_err(io)?;
                return Ok((log, state));
            }
            Err(error) => return Err(io(error)),
        };
        let Replayed { identity, state, end: at } = replay(&path, &file)?;
        if (at as u64) < file.metadata().map_err(io)?.len() {
            tracing::warn!(target: LOG_TARGET, "{}: half a record at its end was cut off", path.display());
            file.set_len(at as u64).map_err(io)?;
            file.sync_all().map_err(io)?;
        }
        Ok((Self::new(directory, &identity, file, at as u64), state))
    }

    fn new(directory: &Path, identity: &str, file: File, length: u64) -> Self {
        Self {
            directory: directory.to_owned(),
            file,
            length,
            base: length,
            identity: identity.to_owned(),
            is_broken: false,
            compaction: None,
            compaction_failed: None,
        }
    }

    /// Reads the state in the log of `directory`, which may be open, and changes nothing.
    ///
    /// # Errors
    /// If the log is corrupt, or on an I/O error.
    pub(crate) fn read(directory: &Path) -> Result<State, LogFileError> {
        let path = directory.join(NAME);
        let file = File::open(&path).map_err(|error| LogFileError::Io(path.clone(), error))?;
        Ok(replay(&path, &file)?.state)
    }

    /// Empties a closed log after its jobs have moved to a cluster. The ID stays.
    ///
    /// # Errors
    /// On an I/O error.
    pub(crate) fn forget(directory: &Path, identity: &str) -> io::Result<()> {
        Self::write(directory, identity, &State::default()).map(drop)
    }

    /// The unique ID of this log.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// Atomically replaces the log file with a snapshot of `state`.
    fn write(directory: &Path, identity: &str, state: &State) -> io::Result<Self> {
        let snapshot = Snapshot::write(directory, identity, state, &AtomicBool::new(false))?;
        Ok(Self::new(directory, identity, snapshot.file.commit()?, snapshot.length))
    }

    /// Replaces the log file with the snapshot of `compaction` and the records since its start.
    fn finish_compaction(&mut self, compaction: Compaction) -> io::Result<()> {
        let start = compaction.log_length;
        let snapshot = compaction.finish()?;

        // The log's own handle may be open only for writing.
        let mut log = File::open(self.directory.join(NAME))?;
        log.seek(SeekFrom::Start(start))?;
        let copied = io::copy(&mut log.take(self.length - start), &mut snapshot.file.file())?;

        self.file = snapshot.file.commit()?;
        self.length = snapshot.length + copied;
        self.base = snapshot.length;
        Ok(())
    }

    /// Notes a failed compaction. If that has already replaced the file, later commits would be lost.
    fn fail_compaction(&mut self, error: io::Error) -> LogError {
        self.compaction_failed = Some(Instant::now());

        let inodes = self
            .directory
            .join(NAME)
            .metadata()
            .and_then(|current| Ok((current.ino(), self.file.metadata()?.ino())));
        self.is_broken |= inodes.is_ok_and(|(current, own)| current != own);
        LogError::Later(error)
    }
}

impl Log for LogFile {
    fn propose(&mut self, changes: &[Change]) -> Result<(), LogError> {
        if self.is_broken {
            return Err(LogError::Broken(io::Error::other("the log has failed before")));
        }
        let record = encode(changes).map_err(LogError::Later)?;
        if let Err(error) = self.file.write_all_at(&record, self.length) {
            // Remove a partial record.
            self.is_broken = self.file.set_len(self.length).is_err();
            let kind = if self.is_broken { LogError::Broken } else { LogError::Later };
            return Err(kind(error));
        }
        if let Err(error) = self.file.sync_data() {
            // The kernel may have dropped the dirty pages, so a second sync proves nothing.
            self.is_broken = true;
            return Err(LogError::Broken(error));
        }
        self.length += record.len() as u64;
        Ok(())
    }

    fn shorten(&mut self, state: &State) -> Result<(), LogError> {
        if let Some(compaction) = self.compaction.take_if(|it| it.is_finished()) {
            return self.finish_compaction(compaction).map_err(|error| self.fail_compaction(error));
        }
        if self.length < 2 * self.base + GROWTH || self.compaction.is_some() || self.is_broken {
            return Ok(());
        }
        if self.length < MIN_BACKGROUND_BYTES {
            return self.compact(state);
        }
        if self.compaction_failed.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return Ok(());
        }

        let started = Compaction::start(&self.directory, &self.identity, state, self.length);
        self.compaction = Some(started.map_err(|error| self.fail_compaction(error))?);
        Ok(())
    }

    fn compact(&mut self, state: &State) -> Result<(), LogError> {
        if self.is_broken {
            return Ok(());
        }
        self.compaction = None;
        let written = Self::write(&self.directory, &self.identity, state);
        *self = written.map_err(|error| self.fail_compaction(error))?;
        Ok(())
    }
}

/// The complete records of a log.
struct Replayed {
    identity: String,
    state: State,
    /// The offset after the last complete record.
    end: usize,
}

/// Replays `file`, which is the log at `path`. Only one record is in memory at a time, since the log
/// can be twice as large as its state.
fn replay(path: &Path, file: &File) -> Result<Replayed, LogFileError> {
    let io = |error| LogFileError::Io(path.to_owned(), error);
    let damaged = |reason: String| LogFileError::Damaged(path.to_owned(), reason);
    let mut input = BufReader::new(file);

    let mut bytes = Vec::new();
    input.by_ref().take(MAX_HEADER_BYTES).read_until(b'\n', &mut bytes).map_err(io)?;
    let identity = identity(&bytes)
        .ok_or_else(|| damaged("it is no log of jobs that this version can read".into()))?;

    let mut state = State::default();
    let mut at = bytes.len();
    loop {
        read_record(&mut input, &mut bytes).map_err(io)?;
        let Some(content) = payload(&bytes) else { break };

        let changes = decode(content).map_err(|error| damaged(format!("at byte {at}: {error}")))?;
        changes.into_iter().for_each(|change| state.apply(change));
        at += bytes.len();
    }

    // Only the last record may be torn. A reader beside the writer may find it complete by now.
    input.read_to_end(&mut bytes).map_err(io)?;
    let is_valid_at = |start: usize| payload(&bytes[start..]).is_some();
    if !is_valid_at(0) && (1..bytes.len()).any(is_valid_at) {
        return Err(damaged(format!("damaged at byte {at}")));
    }
    Ok(Replayed { identity, state, end: at })
}

fn decode(content: &[u8]) -> io::Result<Vec<Change>> {
    let (json, rows) = attachments::split(content);
    let mut changes: Vec<Change> = serde_json::from_slice(json)?;

    attachments::attach(&mut changes, rows).map_err(|it| io::Error::other(it.to_string()))?;
    Ok(changes)
}

/// Replaces `record` with as much of the next record as the file has.
fn read_record(input: &mut impl Read, record: &mut Vec<u8>) -> io::Result<()> {
    record.clear();
    input.by_ref().take(HEAD as u64).read_to_end(record)?;

    if let Some(length) = record.first_chunk().copied().map(u32::from_le_bytes) {
        input.by_ref().take(length.into()).read_to_end(record)?;
    }
    Ok(())
}

fn encode(changes: &[Change]) -> io::Result<Vec<u8>> {
    let mut record = vec![0; HEAD];
    serde_json::to_writer(&mut record, changes)?;
    attachments::append(&mut record, attachments::rows_of(changes))?;
    let content = &record[HEAD..];
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    let checksum = crc32c::crc32c(content);
    record[..4].copy_from_slice(&length.to_le_bytes());
    record[4..HEAD].copy_from_slice(&checksum.to_le_bytes());
    Ok(record)
}

/// The log's ID in its header line.
fn identity(line: &[u8]) -> Option<String> {
    Some(std::str::from_utf8(line).ok()?.strip_prefix(MAGIC)?.strip_suffix('\n')?.to_owned())
}

/// The payload of the record at the start of `bytes`, if it is complete and valid.
fn payload(bytes: &[u8]) -> Option<&[u8]> {
    let (head, rest) = bytes.split_at_checked(HEAD)?;
    let number =
        |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let content =
        rest.get(..number(0) as usize).filter(|content| content.first() == Some(&b'['))?;
    (crc32c::crc32c(content) == number(4)).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RunId;

    fn dir(name: &str) -> PathBuf {
        let dir = std::env::temp_dir().join(format!("corelane-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        dir
    }

    fn batches() -> Vec<Vec<Change>> {
        let since = "2027-01-01T00:00:00Z".parse().unwrap();
        let cause = crate::Cause::Schedule;
        let job: documents::schedule::JobName = "backup".into();
        let create = |run| {
            let (run, job, part, after) = (RunId(run), job.clone(), None, None);
            Change::Create { run, job, scheduled: since, cause, open: false, part, after }
        };
        vec![
            vec![Change::Schedule { job: job.clone(), since, expression: 7 }, create(1)],
            vec![Change::Cancel(RunId(1), "[ü]".into())],
            vec![create(2), Change::Forget(RunId(1))],
        ]
    }

    /// The expected states after zero, one, two and three batches of changes.
    fn states() -> Vec<State> {
        let mut states = vec![State::default()];
        for batch in batches() {
            let mut next = states.last().unwrap().clone();
            batch.into_iter().for_each(|change| next.apply(change));
            states.push(next);
        }
        states
    }

    #[test]
    #[ignore = "ci: slow"]
    fn complete_batches_survive_a_crash_at_any_byte() {
        let dir = dir("log-torn");
        let (mut log, state) = LogFile::open(&dir, 1).unwrap();
        assert_eq!(state, State::default());
        let mut ends = vec![log.length as usize];
        for batch in batches() {
            log.propose(&batch).unwrap();
            ends.push(log.length as usize);
        }
        let bytes = std::fs::read(dir.join(NAME)).unwrap();
        for cut in ends[0]..=bytes.len() {
            std::fs::write(dir.join(NAME), &bytes[..cut]).unwrap();
            let whole = ends.iter().filter(|end| **end <= cut).count() - 1;
            let (mut log, state) = LogFile::open(&dir, 2).unwrap();
            assert_eq!((&state, log.identity()), (&states()[whole], "0000000000000001"), "{cut}");
            log.propose(&[Change::Forget(RunId(9))]).unwrap();
            assert_eq!(LogFile::open(&dir, 2).unwrap().1, state, "it goes on after {cut}");
        }
        for wrong in ends[0]..ends[2] {
            let mut bytes = bytes.clone();
            bytes[wrong] ^= 0x10;
            std::fs::write(dir.join(NAME), &bytes).unwrap();
            let opened = LogFile::open(&dir, 2);
            assert!(
                matches!(opened, Err(LogFileError::Damaged(..))),
                "byte {wrong} is acknowledged"
            );
        }
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_compaction_in_the_background_keeps_the_later_records() {
        let dir = dir("log-background");
        let (mut log, _) = LogFile::open(&dir, 1).unwrap();
        let (batches, states) = (batches(), states());
        log.propose(&batches[0]).unwrap();

        let compaction = Compaction::start(&dir, log.identity(), &states[1], log.length).unwrap();
        log.propose(&batches[1]).unwrap();
        log.finish_compaction(compaction).unwrap();
        log.propose(&batches[2]).unwrap();

        drop(Compaction::start(&dir, log.identity(), &states[0], log.length).unwrap());
        assert_eq!(LogFile::open(&dir, 2).unwrap().1, states[3]);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    #[ignore = "ci: slow"]
    fn compaction_preserves_the_state() {
        let dir = dir("log-long");
        let (mut log, mut state) = LogFile::open(&dir, 1).unwrap();
        let text = "x".repeat(1 << 20);
        for batch in batches() {
            batch.iter().for_each(|change| state.apply(change.clone()));
            log.propose(&batch).unwrap();
        }
        for _ in 0..17 {
            log.propose(&[Change::Cancel(RunId(9), text.clone())]).unwrap();
            log.shorten(&state).unwrap();
        }
        assert!(log.length < 2 << 20, "{} bytes", log.length);
        log.propose(&[Change::Pause("backup".into())]).unwrap();
        state.apply(Change::Pause("backup".into()));
        assert_eq!(LogFile::open(&dir, 2).unwrap().1, state);
        std::fs::remove_dir_all(dir).unwrap();
    }
}
