//! The job log of a stopped node: reads it despite damage, and replaces it.

use std::fs::{DirBuilder, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use atomic_file::readable::{self, Readable};
use rustix::io::Errno;

use super::{
    HEAD, LogFile, LogFileError, MAX_HEADER_BYTES, NAME, decode, identity, payload, replay,
};
use crate::state::State;

/// The start of the header line in every version of the format.
const ANY_VERSION: &[u8] = b"corelane jobs ";

impl LogFile {
    /// Applies all intact records of the log in `directory`, if there is one. Adds a line to `damage`
    /// for each range that it skips.
    pub(crate) fn read_despite_damage(
        directory: &Path,
        damage: &mut Vec<String>,
    ) -> Result<Option<State>, LogFileError> {
        let path = directory.join(NAME);
        let failed = |error| LogFileError::Io(path.clone(), error);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(failed)?,
        };

        // An invalid end may be a torn write, but also any number of acknowledged records.
        let length = file.metadata().map_err(failed)?.len();
        let damaged_end = |at: usize| format!("{} is damaged from byte {at} on", path.display());

        match replay(&path, &file) {
            Ok(replayed) => {
                if (replayed.end as u64) < length {
                    damage.push(damaged_end(replayed.end));
                }
                return Ok(Some(replayed.state));
            }
            Err(LogFileError::Io(_, error)) if Errno::from_io_error(&error) == Some(Errno::IO) => {}
            Err(error @ LogFileError::Io(..)) => return Err(error),
            Err(LogFileError::Damaged(..)) => {}
        }

        let Readable { bytes, error } = readable::read(&path).map_err(failed)?;
        damage.extend(error.map(|error| failed(error).to_string()));

        let newer = || {
            let reason = "a newer version of corelane has written it; install that version";
            LogFileError::Io(path.clone(), io::Error::other(reason))
        };

        let header = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
        let mut at = match identity(header) {
            Some(_) => header.len(),
            None if has_other_version(header) => return Err(newer()),
            None => 0,
        };

        let mut state = State::default();
        loop {
            let next = (at..bytes.len()).find_map(|at| Some((at, record_at(&bytes[at..])?)));
            if at == 0 || next.is_some_and(|(start, _)| start > at) {
                damage.push(format!("{} is damaged at byte {at}", path.display()));
            } else if next.is_none() && at < bytes.len() {
                damage.push(damaged_end(at));
            }
            let Some((start, content)) = next else { return Ok(Some(state)) };

            // The checksum is correct, so content that does not decode is of a newer release.
            decode(content).map_err(|_| newer())?.into_iter().for_each(|it| state.apply(it));
            at = start + HEAD + content.len();
        }
    }

    /// Replaces or creates the log in `directory`. A readable ID stays; otherwise it is `random`.
    pub(crate) fn replace_stopped(directory: &Path, state: &State, random: u64) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;

        let identity = stored_identity(&directory.join(NAME));
        let identity = identity.unwrap_or_else(|| format!("{random:016x}"));
        Self::write(directory, &identity, state).map(drop)
    }
}

fn has_other_version(header: &[u8]) -> bool {
    matches!(header.strip_prefix(ANY_VERSION), Some([b'2'..=b'9', b' ', ..]))
}

/// Like [`payload`], but rejects most offsets without computing a checksum.
fn record_at(bytes: &[u8]) -> Option<&[u8]> {
    matches!(bytes.get(HEAD..HEAD + 2), Some(b"[{" | b"[]")).then(|| payload(bytes))?
}

fn stored_identity(path: &Path) -> Option<String> {
    let mut line = Vec::new();
    let mut input = BufReader::new(File::open(path).ok()?.take(MAX_HEADER_BYTES));
    input.read_until(b'\n', &mut line).ok()?;
    identity(&line)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::replication::log::Log;
    use crate::state::Change;

    #[test]
    fn damage_loses_only_its_own_record() {
        let dir = std::env::temp_dir().join(format!("corelane-log-skip-{}", std::process::id()));
        let since = "2027-01-01T00:00:00Z".parse().unwrap();
        let (mut log, _) = LogFile::open(&dir, 1).unwrap();

        let mut starts = Vec::new();
        for job in ["a", "b", "c"] {
            starts.push(log.length as usize);
            log.propose(&[Change::Schedule { job: job.into(), since, expression: 7 }]).unwrap();
        }
        let intact = fs::read(dir.join(NAME)).unwrap();

        for (wrong, expected) in [(0, "abc"), (starts[0], "bc"), (starts[1] + 20, "ac")] {
            let mut bytes = intact.clone();
            bytes[wrong] ^= 0x10;
            fs::write(dir.join(NAME), bytes).unwrap();

            let mut damage = Vec::new();
            let state = LogFile::read_despite_damage(&dir, &mut damage).unwrap().unwrap();
            assert_eq!(state.jobs().collect::<String>(), expected);
            assert_eq!(damage.len(), 1, "{damage:?}");
        }
        fs::remove_dir_all(dir).unwrap();
    }
}
