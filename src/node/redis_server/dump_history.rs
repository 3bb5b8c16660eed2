//! Recognises the RDB file (`dbfilename`) by its content, and keeps a copy of one that another
//! program has written before a save replaces it.
//!
//! `corelane-data/NAME.known` has a line `FINGERPRINT OWNER` for the file that Corelane last loaded
//! or wrote. The owner is the name of the data directory with its keys. Earlier releases write no owner.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use atomic_file::AtomicFile;
use sha2::{Digest, Sha256};
use store::rdb::Dialect;

use super::files::{if_exists, link_or_copy, write_synced};
use super::source::FileState;
use crate::node::startup::data_dir;

/// The owner of a file that a server without a journal has written.
const NO_DIRECTORY: &str = "/";

/// The RDB file of one server.
#[derive(Clone, Debug)]
pub(super) struct DumpHistory {
    path: PathBuf,
    owner: String,
}

impl DumpHistory {
    pub(super) fn new(path: &Path, directory: Option<&Path>) -> Self {
        let name = directory.and_then(Path::file_name).map(|name| name.to_string_lossy());
        Self { path: path.to_owned(), owner: name.unwrap_or(NO_DIRECTORY.into()).into() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// `corelane-data/NAME.extension`, in the directory of the RDB file.
    fn companion(&self, extension: &str) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default();
        self.path.with_file_name(data_dir::DEFAULT).join(name).with_added_extension(extension)
    }

    /// The owner that was recorded with a fingerprint; empty if an earlier release recorded it.
    fn owner_of(&self, fingerprint: &str) -> io::Result<Option<String>> {
        let known = if_exists(fs::read_to_string(self.companion("known")))?.unwrap_or_default();
        let mut lines = known.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
        Ok(lines.find(|(known, _)| *known == fingerprint).map(|(_, owner)| owner.into()))
    }

    pub(super) fn state(&self) -> io::Result<FileState> {
        let Some(current) = if_exists(fingerprint(&self.path))? else {
            return Ok(FileState::Missing);
        };
        let is_own = |owner: String| owner.is_empty() || is_same_server(&owner, &self.owner);
        Ok(if self.owner_of(&current)?.is_some_and(is_own) {
            FileState::Own
        } else {
            FileState::Foreign
        })
    }

    /// Whether the RDB file was written or created after Corelane recorded it. A restore of the same
    /// content looks like a `touch` or a copied volume, so this only justifies a warning.
    pub(super) fn is_touched(&self) -> bool {
        let (Ok(dump), Ok(known)) = (self.path.metadata(), self.companion("known").metadata())
        else {
            return false;
        };
        let Ok(recorded) = known.modified() else { return false };
        let recorded = known.created().map_or(recorded, |created| created.max(recorded));
        [dump.modified(), dump.created()].into_iter().flatten().any(|time| time > recorded)
    }

    /// Records the RDB file as this server's, so that no later start takes it for a backup.
    pub(super) fn adopt(&self) -> io::Result<()> {
        let _lock = self.lock()?;
        if self.state()? == FileState::Foreign {
            self.keep_original()?;
            self.claim(&[&self.path])?;
        }
        Ok(())
    }

    /// Replaces the RDB file with `new`, which is at `temporary`.
    pub(super) fn replace(&self, new: AtomicFile, temporary: &Path) -> io::Result<()> {
        let _lock = self.lock()?;
        if let Some(copy) = self.keep_original()? {
            tracing::info!("the previous {} stays as {}", self.path.display(), copy.display());
        }
        // A crash can leave either file.
        self.claim(&[&self.path, temporary])?;
        new.commit()?;
        self.claim(&[&self.path])
    }

    /// Makes the next start load the RDB file, as if another program had written it.
    pub(super) fn disown(&self) -> io::Result<()> {
        let _lock = self.lock()?;
        self.claim(&[])
    }

    /// Excludes servers on other ports, which share the RDB file.
    fn lock(&self) -> io::Result<File> {
        let dir = self.path.with_file_name(data_dir::DEFAULT);
        fs::create_dir_all(&dir)?;
        let dir = File::open(dir)?;
        dir.lock().map(|()| dir)
    }

    /// Records `files` as this server's, in the place of all earlier ones.
    fn claim(&self, files: &[&Path]) -> io::Result<()> {
        let mut text = String::new();
        for file in files {
            text.extend(if_exists(fingerprint(file))?.map(|it| format!("{it} {}\n", self.owner)));
        }
        write_synced(&self.companion("known"), text.as_bytes())
    }

    /// Keeps the RDB file under a second name, unless it is missing or Corelane has loaded or
    /// written it. Returns that name.
    pub(super) fn keep_original(&self) -> io::Result<Option<PathBuf>> {
        let Some(current) = if_exists(fingerprint(&self.path))? else { return Ok(None) };
        if self.owner_of(&current)?.is_some() {
            return Ok(None);
        }
        let first = self.companion("original");
        let is_taken = if_exists(fingerprint(&first))?.is_some_and(|other| other != current);
        let copy = if is_taken { self.companion(&current) } else { first };
        if !copy.exists() {
            link_or_copy(&self.path, &copy)?;
        }
        Ok(Some(copy))
    }

    /// The dialect of the RDB file, or else of the first one that was kept.
    pub(super) fn dialect(&self) -> Option<Dialect> {
        dialect_of(&self.path).or_else(|| dialect_of(&self.companion("original")))
    }
}

/// Whether two data directories differ at most in their port. Such servers share the RDB file, and
/// each has its own journal.
pub(super) fn is_same_server(directory: &str, other: &str) -> bool {
    without_port(directory) == without_port(other)
}

fn without_port(directory: &str) -> &str {
    let name = directory.rsplit_once('.').filter(|(_, port)| port.parse::<u16>().is_ok());
    name.map_or(directory, |(name, _)| name)
}

/// Identifies the content of an RDB file by its length and its checksum.
pub(super) fn fingerprint(dump: &Path) -> io::Result<String> {
    let (file, mut checksum) = (File::open(dump)?, [0; 8]);
    let len = file.metadata()?.len();
    file.read_exact_at(&mut checksum[..len.min(8) as usize], len.saturating_sub(8))?;
    // `rdbchecksum no` writes zeros.
    if checksum == [0; 8] {
        let (mut input, mut digest) = (BufReader::new(file), Sha256::new());
        let mut chunk = Vec::new();
        while input.by_ref().take(1 << 20).read_to_end(&mut chunk)? > 0 {
            digest.update(&chunk);
            chunk.clear();
        }
        checksum.copy_from_slice(&digest.finalize()[..8]);
    }
    Ok(format!("{len}-{:016x}", u64::from_le_bytes(checksum)))
}

/// The dialect of the server that has written the RDB data at the start of `file`.
pub(super) fn dialect_of(file: &Path) -> Option<Dialect> {
    let mut head = Vec::new();
    File::open(file).ok()?.take(64).read_to_end(&mut head).ok()?;
    Dialect::of_writer(&head)
}
