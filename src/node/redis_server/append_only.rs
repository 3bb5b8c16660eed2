//! The append-only files of Redis, which Corelane reads once and does not extend.
//!
//! Outdated ones would make Redis serve old keys, and without any, Redis 7 starts empty. So while
//! the journal has the keys, a *guard* takes their place: a manifest that stops Redis with an error.
//! A save at shutdown replaces the guard with files that are current.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dataplane::storage::text_file;
use store::rdb::aof::parse_manifest;

use super::files::{if_exists, link_or_copy, unused_name, write_synced};
use crate::node::startup::data_dir;

/// The start of the first line of Corelane's manifests. The name of the data directory follows.
const SIGNATURE: &str = "# Corelane keeps the keys in corelane-data/";
/// The rest of a guard. Redis' error names the missing file.
const GUARD: &str = "file corelane-has-newer-keys--start-it-and-run-SHUTDOWN-SAVE seq 1 type b\n";
/// The guard for Redis before version 7, whose error does not quote it.
const SINGLE_GUARD: &[u8] = b"Corelane has newer keys: start it, and run SHUTDOWN SAVE.\n";

/// The content at the paths of the append-only files.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AofState {
    Missing,
    Guard,
    /// The base file that a shutdown has left for Redis, which has not started since.
    HandedBack(PathBuf),
    /// The files of Redis, in the order in which to load them.
    Files(Vec<PathBuf>),
}

/// The absolute paths of the append-only files.
#[derive(Clone, Debug)]
pub(super) struct AppendOnlyFiles {
    /// The manifest of the files of Redis 7 and later.
    pub(super) manifest: PathBuf,
    /// The single file of earlier versions.
    pub(super) single: PathBuf,
    /// Whether the last file may end within a command (`aof-load-truncated`).
    pub(super) allows_truncation: bool,
}

impl AppendOnlyFiles {
    /// The name of the data directory that has taken the place of these files.
    pub(super) fn owner(&self) -> Option<String> {
        let text = fs::read_to_string(&self.manifest).ok()?;
        let name = text.lines().next()?.strip_prefix(SIGNATURE)?;
        (Path::new(name).file_name() == Some(name.as_ref())).then(|| name.into())
    }

    pub(super) fn state(&self) -> io::Result<AofState> {
        let manifest = if_exists(text_file::read(&self.manifest))?;
        let is_own = manifest.as_ref().is_some_and(|it| it.starts_with(SIGNATURE.as_bytes()));
        let is_guard = manifest.as_ref().is_some_and(|it| it.ends_with(GUARD.as_bytes()));
        let files = manifest.as_deref().map(|text| self.listed_files(text)).transpose()?;
        Ok(match files {
            // Redis writes a manifest of its own when it opens the files.
            Some(files) if !is_own => AofState::Files(files),
            _ if self.has_single_file()? => AofState::Files(vec![self.single.clone()]),
            None => AofState::Missing,
            Some(_) if is_guard => AofState::Guard,
            Some(files) if files == [self.own_base()] => AofState::HandedBack(self.own_base()),
            Some(files) => AofState::Files(files),
        })
    }

    fn listed_files(&self, manifest: &[u8]) -> io::Result<Vec<PathBuf>> {
        let names = parse_manifest(manifest).map_err(io::Error::other)?;
        if names.is_empty() {
            return Err(io::Error::other("the manifest names no file"));
        }
        Ok(names.iter().map(|name| self.manifest.with_file_name(OsStr::from_bytes(name))).collect())
    }

    fn has_single_file(&self) -> io::Result<bool> {
        let (Some(file), mut head) = (if_exists(File::open(&self.single))?, Vec::new()) else {
            return Ok(false);
        };
        file.take(SINGLE_GUARD.len() as u64).read_to_end(&mut head)?;
        Ok(head != SINGLE_GUARD)
    }

    /// The directory or the single file, for messages.
    pub(super) fn location(&self) -> PathBuf {
        let dir = self.manifest.parent().filter(|_| self.manifest.exists());
        dir.unwrap_or(&self.single).into()
    }

    fn own_base(&self) -> PathBuf {
        self.manifest.with_extension("corelane.base.rdb")
    }

    /// Replaces the files with a guard for the data directory `directory`. Those of Redis stay under
    /// another name, which is returned.
    pub(super) fn guard(&self, directory: &Path) -> io::Result<Option<PathBuf>> {
        let is_owner = self.owner().is_some_and(|name| directory.ends_with(name));
        let has_single_file = self.has_single_file()?;
        let mut originals = match self.state() {
            Ok(AofState::Guard) if is_owner => return Ok(None),
            Ok(AofState::Files(files)) if files != [self.single.clone()] => {
                [files, vec![self.manifest.clone()]].concat()
            }
            Ok(_) => Vec::new(),
            // The files of a damaged manifest stay where they are.
            Err(_) => vec![self.manifest.clone()],
        };
        originals.extend(has_single_file.then(|| self.single.clone()));
        let name = self.single.file_name().unwrap_or_default();
        let kept = self.single.with_file_name(data_dir::DEFAULT).join(name);
        let kept = unused_name(&kept.with_added_extension("original"));
        for file in &originals {
            // The kept files have the layout of `dir`, so Redis can start from them.
            let place = file.strip_prefix(self.single.parent().unwrap_or(file)).unwrap_or(file);
            if_exists(link_or_copy(file, &kept.join(place)))?;
        }
        if has_single_file {
            write_synced(&self.single, SINGLE_GUARD)?;
        }
        self.write_manifest(directory, GUARD)?;
        let is_replaced = |file: &&PathBuf| [&self.manifest, &self.single].contains(file);
        for file in originals.iter().chain([&self.own_base()]).filter(|it| !is_replaced(it)) {
            if_exists(fs::remove_file(file))?;
        }
        Ok((!originals.is_empty()).then_some(kept))
    }

    /// Replaces the guard with files for Redis. `write_base` must create an RDB file with all keys.
    pub(super) fn hand_back(
        &self,
        directory: &Path,
        write_base: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        self.guard(directory)?;
        let base = self.own_base();
        if_exists(fs::remove_file(&base))?;
        write_base(&base)?;
        let name = store::config_text::quoted(base.file_name().unwrap_or_default().as_bytes());
        self.write_manifest(directory, &format!("file {name} seq 1 type b\n"))
    }

    fn write_manifest(&self, directory: &Path, files: &str) -> io::Result<()> {
        let owner = directory.file_name().unwrap_or_default().display();
        write_synced(&self.manifest, format!("{SIGNATURE}{owner}\n{files}").as_bytes())
    }
}
