//! Recognises the RDB file (`dbfilename`) by its content, and keeps a copy of one that another
//! program has written before a save replaces it.
//!
//! `corelane-data/NAME.known` has a line `FINGERPRINT OWNER` for the file that Corelane last loaded
//! or wrote. The owner is the name of the data directory with its keys. Earlier releases write no owner.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use shards::rdb::Dialect;

use super::files::{if_exists, link_or_copy, write_synced};
use crate::node::startup::data_dir;

/// The owner of a file that a server without a journal has written.
const NO_DIRECTORY: &str = "/";

/// Where the keys of an RDB file come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// There is no such file.
    Missing,
    /// This server has loaded or written it, so its data directory is at least as new.
    Own,
    /// An earlier release has loaded or written it.
    EarlierRelease,
    /// Redis, a backup, or a server with another data directory.
    Foreign,
}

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

    /// The recorded owner of the RDB data in `file`: `Some(None)` if an earlier release recorded it.
    fn owner_of(&self, print: &str) -> io::Result<Option<Option<String>>> {
        let known = if_exists(fs::read_to_string(self.companion("known")))?.unwrap_or_default();
        let mut lines = known.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
        let owner = lines.find(|(known, _)| *known == print).map(|(_, owner)| owner);
        Ok(owner.map(|owner| (!owner.is_empty()).then(|| owner.into())))
    }

    /// The origin of `file`, which is the RDB file or a copy of it.
    pub(super) fn origin_of(&self, file: &Path) -> io::Result<Origin> {
        let Some(print) = if_exists(fingerprint(file))? else { return Ok(Origin::Missing) };
        Ok(match self.owner_of(&print)? {
            Some(Some(owner)) if without_port(&owner) == without_port(&self.owner) => Origin::Own,
            Some(None) => Origin::EarlierRelease,
            _ => Origin::Foreign,
        })
    }

    /// Records `files` as this server's, in the place of all earlier ones.
    pub(super) fn claim(&self, files: &[&Path]) -> io::Result<()> {
        let mut text = String::new();
        for file in files {
            text.extend(if_exists(fingerprint(file))?.map(|it| format!("{it} {}\n", self.owner)));
        }
        write_synced(&self.companion("known"), text.as_bytes())
    }

    /// Keeps the RDB file under a second name, unless it is missing or Corelane has loaded or
    /// written it. Returns that name.
    pub(super) fn keep_original(&self) -> io::Result<Option<PathBuf>> {
        let Some(print) = if_exists(fingerprint(&self.path))? else { return Ok(None) };
        if self.owner_of(&print)?.is_some() {
            return Ok(None);
        }
        let first = self.companion("original");
        let is_taken = if_exists(fingerprint(&first))?.is_some_and(|other| other != print);
        let copy = if is_taken { self.companion(&print) } else { first };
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

/// Servers that differ only in their port share the RDB file, and each has its own journal.
fn without_port(directory: &str) -> &str {
    let name = directory.rsplit_once('.').filter(|(_, port)| port.parse::<u16>().is_ok());
    name.map_or(directory, |(name, _)| name)
}

/// Identifies the content of an RDB file by its length and its checksum.
fn fingerprint(dump: &Path) -> io::Result<String> {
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
