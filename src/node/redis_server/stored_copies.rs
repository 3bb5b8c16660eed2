//! Keeps the copies of a server's keys from contradicting each other: its data directory, the RDB
//! file, and the append-only files.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use shards::settings::AofGuard;
use store::rdb::Dialect;

use super::DataFiles;
use super::append_only::{AofState, AppendOnlyFiles};
use super::dump_history::{DumpHistory, dialect_of, fingerprint, is_same_server};
use super::inventory::{AofUse, Inventory, is_used};
use super::source::{Directory, FileState, Format, Source, choose};

const RESTORED: &str = "a backup is restored";

/// Why a start cannot decide on its keys.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "cannot tell which keys are meant: those in {own}, or those in {other}. To keep the first, \
         move {other} away; to load the second, move {obstacle} away",
        own = own.display(), other = other.display(), obstacle = obstacle.display()
    )]
    Ambiguous { own: PathBuf, other: PathBuf, obstacle: PathBuf },
    #[error(
        "{} has the files of an archive beside newer ones; move it away, and unpack the archive again",
        .0.display()
    )]
    Mixed(PathBuf),
    #[error(
        "{} has no keys, and the data directory that has them is missing from corelane-data; restore \
         that, or remove this directory to start from the RDB file, which may be older",
        .0.display()
    )]
    OnlyGuard(PathBuf),
}

impl CopyError {
    fn ambiguous(own: &Path, other: PathBuf) -> Self {
        Self::Ambiguous { own: own.into(), other, obstacle: own.into() }
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> CopyError {
    move |error| CopyError::Io { path: path.to_owned(), error }
}

/// The files from which a start loads its keys, in order.
pub(super) struct FilesToLoad {
    pub(super) format: Format,
    pub(super) paths: Vec<PathBuf>,
}

#[derive(Clone, Debug)]
pub(super) struct StoredCopies {
    /// The data directory; `None` for a server without a journal.
    directory: Option<PathBuf>,
    pub(super) dump: DumpHistory,
    aof: AppendOnlyFiles,
}

impl StoredCopies {
    pub(super) fn new(files: &DataFiles, directory: Option<&Path>) -> Self {
        let dump = DumpHistory::new(&files.dump, directory);
        Self { directory: directory.map(Into::into), dump, aof: files.aof.clone() }
    }

    /// Returns the files that replace the keys of the data directory, if any. Otherwise makes that
    /// directory ready to load.
    pub(super) fn select(&self, appendonly: bool) -> Result<Option<FilesToLoad>, CopyError> {
        let dump_path = self.dump.path();
        let dump = FilesToLoad { format: Format::Dump, paths: vec![dump_path.into()] };
        let Some(dir) = self.directory.as_deref() else {
            return Ok(dump_path.try_exists().map_err(at(dump_path))?.then_some(dump));
        };
        let (state, inventory) = directory_state(dir).map_err(at(dir))?;
        if state == Directory::EarlierRelease {
            if self.dump.state().is_ok_and(|it| it == FileState::Foreign) {
                // The next save replaces the file.
                let kept = self.dump.keep_original().ok().flatten();
                let (kept, dump) =
                    (kept.as_deref().unwrap_or(dump_path).display(), dump_path.display());
                tracing::warn!(
                    "{dump} has been replaced, and is not read; to restore it, stop the server, move {} away, and copy {kept} there",
                    dir.display()
                );
            }
            return Ok(None);
        }
        let (aof, paths) = match appendonly {
            true => self.aof_state(dir, state, &inventory).map_err(at(&self.aof.manifest))?,
            false => (FileState::Missing, Vec::new()),
        };
        // A first start that was interrupted has left an inventory.
        if aof == FileState::Own && state == Directory::Unused && self.lacks_inventory() {
            let aof = self.aof.location();
            let Some(owner) = self.living_owner(dir) else { return Err(CopyError::OnlyGuard(aof)) };
            tracing::warn!(
                "{} belongs to another server, whose keys stay in {} and are not loaded",
                aof.display(),
                owner.display()
            );
        }
        let dump_state = match self.dump.state().map_err(at(dump_path))? {
            FileState::Missing
                if inventory.has_final_dump && inventory.dump_name == self.dump_name() =>
            {
                FileState::Removed
            }
            FileState::Foreign if inventory.has_final_dump && state == Directory::Used => {
                // Removing a backup that fails to load must bring the previous keys back.
                Inventory::update(dir, |it| it.has_final_dump = false).map_err(at(dir))?;
                FileState::Foreign
            }
            dump_state => dump_state,
        };
        match choose(state, appendonly, aof, dump_state) {
            Source::Files(Format::Dump) => Ok(Some(dump)),
            Source::Files(format) => match self.earlier_successor(dir) {
                Some(other) if state == Directory::Unused => {
                    Err(CopyError::ambiguous(&other, self.aof.location()))
                }
                _ => Ok(Some(FilesToLoad { format, paths })),
            },
            Source::Ambiguous(Format::Dump) => Err(CopyError::Ambiguous {
                own: dir.into(),
                other: dump_path.into(),
                obstacle: self.aof.location(),
            }),
            Source::Ambiguous(Format::AppendOnly) => Err(CopyError::ambiguous(
                dir,
                self.other_owner(dir).unwrap_or_else(|| self.aof.location()),
            )),
            Source::None => Err(CopyError::Mixed(dir.into())),
            Source::Archive => move_aside(&inventory, dir, RESTORED).map(|()| None),
            Source::Empty => {
                let cause =
                    format!("{} was removed, so the server starts empty", dump_path.display());
                move_aside(&Inventory::default(), dir, &cause).map(|()| None)
            }
            Source::Directory => {
                if dump_state == FileState::Own && !appendonly && self.dump.is_touched() {
                    tracing::warn!(
                        "{} has the content of the last save, so the keys in {dir} stay, with any later writes; to go back to that save, stop the server, and move {dir} away",
                        dump_path.display(),
                        dir = dir.display()
                    );
                }
                Ok(None)
            }
        }
    }

    /// The state of the append-only files for the data directory `dir`, and the files to load.
    fn aof_state(
        &self,
        dir: &Path,
        state: Directory,
        inventory: &Inventory,
    ) -> io::Result<(FileState, Vec<PathBuf>)> {
        let is_used = state != Directory::Unused;
        let is_owner = self.aof.owner().is_some_and(|name| dir.ends_with(name));
        Ok(match self.aof.state()? {
            AofState::Missing => (FileState::Missing, Vec::new()),
            AofState::Files(files) if is_used && inventory.aof == AofUse::Unread => {
                (FileState::Unrelated, files)
            }
            AofState::Files(files) => (FileState::Foreign, files),
            // Servers that have all run with `appendonly yes` share the manifest, and keep their keys.
            _ if is_used && inventory.aof == AofUse::Off && self.other_owner(dir).is_some() => {
                (FileState::Unrelated, Vec::new())
            }
            AofState::HandedBack(base)
                if !is_used
                    || is_owner && inventory.aof != AofUse::HandedBack(fingerprint(&base)?) =>
            {
                (FileState::Foreign, vec![base])
            }
            AofState::Guard | AofState::HandedBack(_) => (FileState::Own, Vec::new()),
        })
    }

    /// The data directory that the guard names, if it exists. A server that is starting has an
    /// inventory before it has a journal.
    fn living_owner(&self, dir: &Path) -> Option<PathBuf> {
        let owner = dir.with_file_name(self.aof.owner()?);
        let has_inventory = !matches!(Inventory::read(&owner), Ok(None));
        (has_inventory || is_used(&owner).unwrap_or(true)).then_some(owner)
    }

    /// The data directory of another `dbfilename` that has taken the place of the append-only files.
    fn other_owner(&self, dir: &Path) -> Option<PathBuf> {
        let own = dir.file_name()?.to_string_lossy();
        let other = dir.with_file_name(self.aof.owner().filter(|it| !is_same_server(it, &own))?);
        is_used(&other).ok()?.then_some(other)
    }

    /// A data directory of an earlier release that may have continued the append-only files under
    /// another `dbfilename`. Such a release left the files as they were.
    fn earlier_successor(&self, dir: &Path) -> Option<PathBuf> {
        let dump_name = self.dump.path().file_name()?.to_str()?;
        let aof_names = dir.file_name()?.to_str()?.strip_prefix(dump_name)?;
        let has_same_aof = |other: &Path| {
            let name = other.file_name().and_then(|it| it.to_str()?.strip_suffix(aof_names));
            name.is_some_and(|name| !name.contains(".aof") && !name.contains(".replaced"))
        };
        let others = dir.parent()?.read_dir().ok()?.flatten().map(|entry| entry.path());
        others.filter(|other| has_same_aof(other)).find(|other| {
            directory_state(other).is_ok_and(|(state, _)| state == Directory::EarlierRelease)
        })
    }

    /// Empties the data directory for the keys of `files`. Its own ones move to another directory.
    pub(super) fn make_room(&self, files: &FilesToLoad) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        move_aside(&Inventory::default(), dir, RESTORED)?;
        // Without an inventory, an interrupted start would look like one of an earlier release.
        let dialect = dialect_of(&files.paths[0]);
        let updated = Inventory::update(dir, |it| {
            it.aof = AofUse::Off;
            it.is_from_redis = dialect.map(|it| it == Dialect::Redis).or(it.is_from_redis);
        });
        updated.map_err(at(dir))
    }

    /// Records that the data directory has the newest keys. Call this before a client can write.
    pub(super) fn take_over(&self, appendonly: bool) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        if !is_used(dir).map_err(at(dir))? {
            Inventory::update(dir, |_| ()).map_err(at(dir))?;
        }
        self.dump.adopt().map_err(at(self.dump.path()))?;
        let is_owner = self.aof.owner().is_some_and(|name| dir.ends_with(name));
        if appendonly || is_owner && matches!(self.aof.state(), Ok(AofState::HandedBack(_))) {
            self.guard_aof(dir)?;
        }
        let aof = match appendonly {
            true => AofUse::Guarded,
            false if self.unread_aof().is_some() => AofUse::Unread,
            false => AofUse::Off,
        };
        let updated = Inventory::update(dir, |it| {
            it.aof = aof;
            it.dump_name = self.dump_name();
            it.has_final_dump = false;
        });
        updated.map_err(at(dir))
    }

    fn dump_name(&self) -> Option<String> {
        self.dump.path().file_name().map(|it| it.to_string_lossy().into_owned())
    }

    /// Records that the RDB file has all keys, and that the server takes no further write.
    pub(super) fn record_final_dump(&self) -> Result<(), CopyError> {
        let Some(dir) = self.directory.as_ref().filter(|_| !self.lacks_inventory()) else {
            return Ok(());
        };
        Inventory::update(dir, |it| it.has_final_dump = true).map_err(at(dir))
    }

    fn guard_aof(&self, dir: &Path) -> Result<(), CopyError> {
        // CONFIG SET calls this on a shard, beside the dump thread.
        static WRITER: Mutex<()> = Mutex::new(());
        let _writer = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(kept) = self.aof.guard(dir).map_err(at(&self.aof.manifest))? {
            tracing::info!("the append-only files of Redis stay in {}", kept.display());
        }
        Ok(())
    }

    /// Whether the next start will keep the data directory's keys without looking at other copies.
    pub(super) fn lacks_inventory(&self) -> bool {
        self.directory.as_ref().is_none_or(|dir| matches!(Inventory::read(dir), Ok(None)))
    }

    /// The place of append-only files that Redis has written, if there are any.
    pub(super) fn unread_aof(&self) -> Option<PathBuf> {
        matches!(self.aof.state(), Ok(AofState::Files(_)) | Err(_)).then(|| self.aof.location())
    }

    /// Lists the journal's new files and snapshots in the inventory.
    pub(super) fn update_inventory(&self) -> Result<(), CopyError> {
        let Some(dir) = self.directory.as_ref().filter(|_| !self.lacks_inventory()) else {
            return Ok(());
        };
        Inventory::update(dir, |_| ()).map_err(at(dir))
    }

    /// Leaves append-only files for Redis. `write_base` must create an RDB file with all keys.
    /// If it `is_newer` than the data directory, Corelane's next start loads it, too.
    pub(super) fn hand_back(
        &self,
        is_newer: bool,
        write_base: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        let write_and_record = |base: &Path| {
            write_base(base)?;
            let aof =
                if is_newer { AofUse::Guarded } else { AofUse::HandedBack(fingerprint(base)?) };
            Inventory::update(dir, |it| it.aof = aof)
        };
        self.aof.hand_back(dir, write_and_record).map_err(at(&self.aof.manifest))
    }

    /// The dialect in which to write the RDB file: that of the files that were read.
    pub(super) fn dialect(&self) -> Dialect {
        let inventory = self.directory.as_deref().and_then(|dir| Inventory::read(dir).ok()?);
        match inventory.and_then(|it| it.is_from_redis) {
            Some(true) => Dialect::Redis,
            Some(false) => Dialect::Valkey,
            None => self.dump.dialect().unwrap_or_default(),
        }
    }
}

impl AofGuard for StoredCopies {
    fn install(&self) -> Result<(), Box<dyn Error>> {
        let Some(dir) = &self.directory else { return Ok(()) };
        self.guard_aof(dir)?;
        Ok(Inventory::update(dir, |it| it.aof = AofUse::Guarded).map_err(at(dir))?)
    }
}

fn directory_state(dir: &Path) -> io::Result<(Directory, Inventory)> {
    let inventory = Inventory::read(dir)?;
    let state = match &inventory {
        _ if !is_used(dir)? => Directory::Unused,
        None => Directory::EarlierRelease,
        Some(inventory) if inventory.is_unpacked(dir)? => Directory::Unpacked,
        Some(inventory) if inventory.has_older_files(dir)? => Directory::Mixed,
        Some(_) => Directory::Used,
    };
    Ok((state, inventory.unwrap_or_default()))
}

fn move_aside(kept: &Inventory, dir: &Path, cause: &str) -> Result<(), CopyError> {
    let aside = kept.move_others_aside(dir).map_err(at(dir))?;
    aside.inspect(|it| tracing::warn!("{cause}; the previous keys stay in {}", it.display()));
    Ok(())
}
