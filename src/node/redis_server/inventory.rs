//! The inventory of a data directory, which shows whether an archive was unpacked over it.
//!
//! `redis-server.json` lists the journal's segments, the snapshots, and the *marks*: empty files, of
//! which each new version of the list adds one. An archive overwrites the list and leaves the newer
//! marks, so a mark that is not listed means a restore. The list then names the archive's files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use dataplane::storage::directory::{JOURNAL, SNAPSHOTS};
use serde::{Deserialize, Serialize};

use super::files::{if_exists, unused_name, write_synced};

const FILE: &str = "redis-server.json";
const MARK_PREFIX: &str = "redis-server.mark-";
/// Number of marks that stay. Deleting the last one at once could fail a backup that copies it.
const KEPT_MARKS: usize = 4;
/// The file with a data directory's ID and hash seed.
const IDENTITY: &str = "node";

/// The use of the append-only files by the last server with this data directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum AofUse {
    /// It ran with `appendonly no`.
    #[default]
    Off,
    /// The same, beside files of Redis.
    Unread,
    Guarded,
    /// It left a base file with this fingerprint for Redis.
    HandedBack(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Inventory {
    /// The segments and snapshots, as paths below the data directory.
    files: BTreeSet<String>,
    /// The names of the marks, the oldest first.
    marks: Vec<String>,
    pub(super) aof: AofUse,
    /// Whether the keys came from Redis and not from Valkey, if either has written the files.
    pub(super) is_from_redis: Option<bool>,
    /// The `dbfilename` of the last server with this data directory.
    pub(super) dump_name: Option<String>,
    /// Whether that server has written all its keys to `dbfilename` as it stopped.
    pub(super) has_final_dump: bool,
}

impl Inventory {
    /// `None` for a directory that is new, or that only an earlier release has used.
    pub(super) fn read(directory: &Path) -> io::Result<Option<Self>> {
        let text = if_exists(fs::read(directory.join(FILE)))?;
        text.map(|text| serde_json::from_slice(&text).map_err(io::Error::other)).transpose()
    }

    /// Lists the directory's files again, and stores the inventory if that or `edit` has changed it.
    pub(super) fn update(directory: &Path, edit: impl FnOnce(&mut Self)) -> io::Result<()> {
        // In an upgrade, two processes use the directory.
        let lock = File::open(directory)?;
        lock.lock()?;
        let old = Self::read(directory)?;
        let mut new = Self { files: data_files(directory)?, ..old.clone().unwrap_or_default() };
        edit(&mut new);
        if old.as_ref() != Some(&new) || new.is_unpacked(directory)? {
            let mark = format!("{MARK_PREFIX}{:016x}", fastrand::u64(..));
            new.marks.push(mark.clone());
            new.marks.drain(..new.marks.len().saturating_sub(KEPT_MARKS));
            // In this order, a crash leaves no mark that the list lacks.
            new.unlisted_marks(directory)?
                .try_for_each(|name| fs::remove_file(directory.join(name)))?;
            lock.sync_all()?;
            write_synced(&directory.join(FILE), &serde_json::to_vec(&new)?)?;
            File::create(directory.join(mark))?;
            lock.sync_all()?;
        }
        Ok(())
    }

    /// Whether this inventory comes from an archive that was unpacked over the directory.
    pub(super) fn is_unpacked(&self, directory: &Path) -> io::Result<bool> {
        Ok(self.unlisted_marks(directory)?.next().is_some())
    }

    fn unlisted_marks(&self, directory: &Path) -> io::Result<impl Iterator<Item = String>> {
        let names = names(directory)?.into_iter();
        Ok(names.filter(|name| name.starts_with(MARK_PREFIX) && !self.marks.contains(name)))
    }

    /// Whether the directory has files that were deleted before this inventory was taken. An archive
    /// of an earlier release brings them back without a mark.
    pub(super) fn has_older_files(&self, directory: &Path) -> io::Result<bool> {
        let is_older = |file: &String| {
            let dir = Path::new(file).parent();
            self.files.range(file.clone()..).next().is_some_and(|it| Path::new(it).parent() == dir)
        };
        Ok(data_files(directory)?.difference(&self.files).any(is_older))
    }

    /// Moves the files that this inventory does not list to a new directory, and returns it.
    pub(super) fn move_others_aside(&self, directory: &Path) -> io::Result<Option<PathBuf>> {
        let others = &data_files(directory)? - &self.files;
        if others.is_empty() {
            return Ok(None);
        }
        // A link may lead to another disk, to which no file can be renamed.
        let directory = &fs::canonicalize(directory)?;
        let aside = unused_name(&directory.with_added_extension("replaced"));
        fs::create_dir(&aside)?;
        fs::set_permissions(&aside, fs::metadata(directory)?.permissions())?;
        fs::copy(directory.join(IDENTITY), aside.join(IDENTITY))?;
        for dir in [JOURNAL, SNAPSHOTS] {
            fs::create_dir(aside.join(dir))?;
        }
        for file in others {
            fs::rename(directory.join(&file), aside.join(&file))?;
        }
        for dir in [JOURNAL, SNAPSHOTS] {
            File::open(aside.join(dir))?.sync_all()?;
            File::open(directory.join(dir))?.sync_all()?;
        }
        Ok(Some(aside))
    }
}

/// Whether a data directory has a snapshot or a journal segment.
pub(super) fn is_used(directory: &Path) -> io::Result<bool> {
    Ok(!data_files(directory)?.is_empty())
}

fn data_files(directory: &Path) -> io::Result<BTreeSet<String>> {
    let mut files = BTreeSet::new();
    for dir in [JOURNAL, SNAPSHOTS] {
        let complete = names(&directory.join(dir))?.into_iter();
        let complete = complete.filter(|name| name.parse::<u64>().is_ok());
        files.extend(complete.map(|name| format!("{dir}/{name}")));
    }
    Ok(files)
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(dir))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
