//! Keeps the copies of a server's keys from contradicting each other: its data directory, the RDB
//! file, and the append-only files.

use std::io;
use std::path::{Path, PathBuf};

use shards::rdb::Dialect;

use super::DataFiles;
use super::append_only::{AppendOnlyFiles, Found};
use super::dump_history::{DumpHistory, Origin, dialect_of};
use super::inventory::{Inventory, is_unpacked, is_used};
use super::source::{Directory, FileState, Format, Source, choose};

/// Why a start cannot decide on its keys.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "cannot tell which keys are meant: those in {}, or those in {}; move the unwanted one away, \
         and start again",
        directory.display(),
        file.display()
    )]
    Ambiguous { directory: PathBuf, file: PathBuf },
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
        let dir = self.directory.as_deref();
        let (state, inventory) = match dir {
            Some(dir) => directory_state(dir).map_err(at(dir))?,
            None => (Directory::Unused, Inventory::default()),
        };
        let state_of = |file: &Path| self.file_state(file, &inventory).map_err(at(file));
        let dump = state_of(self.dump.path())?;
        let (aof, aof_paths) =
            match self.find_aof(appendonly && state != Directory::EarlierRelease)? {
                Found::Nothing => (FileState::Missing, Vec::new()),
                Found::HandedBack(base)
                    if state == Directory::Unused || state_of(&base)? == FileState::Foreign =>
                {
                    (FileState::Foreign, vec![base])
                }
                Found::Guard | Found::HandedBack(_) => (FileState::Own, Vec::new()),
                Found::Files(files) if inventory.has_unread_aof => (FileState::Unread, files),
                Found::Files(files) => (FileState::Foreign, files),
            };
        let paths_of = |format| match format {
            Format::Dump => vec![self.dump.path().to_owned()],
            Format::AppendOnly => aof_paths.clone(),
        };
        let ambiguous = |directory: &Path, format| CopyError::Ambiguous {
            directory: directory.into(),
            file: match paths_of(format).remove(0) {
                file if file.parent() == self.aof.manifest.parent() => {
                    file.parent().unwrap_or(&file).into()
                }
                file => file,
            },
        };
        match (choose(state, appendonly, aof, dump), dir) {
            (Source::Files(format), _) => {
                let may_have_successor = format == Format::AppendOnly && state == Directory::Unused;
                match dir.filter(|_| may_have_successor).and_then(|it| self.earlier_successor(it)) {
                    Some(other) => Err(ambiguous(&other, format)),
                    None => Ok(Some(FilesToLoad { format, paths: paths_of(format) })),
                }
            }
            (Source::Ambiguous(format), Some(dir)) => Err(ambiguous(dir, format)),
            (Source::Archive, Some(dir)) => move_aside(&inventory, dir).map(|()| None),
            _ => {
                if state == Directory::Unused && appendonly && aof == FileState::Own {
                    let manifest = self.aof.manifest.display();
                    tracing::warn!(
                        "the server starts empty: the data directory that {manifest} names is gone"
                    );
                }
                if dump == FileState::Foreign {
                    let (dump, dir) =
                        (self.dump.path().display(), dir.unwrap_or(Path::new("")).display());
                    tracing::warn!(
                        "{dump} has been replaced, and is not read; to restore it, stop the server and remove {dir}"
                    );
                }
                Ok(None)
            }
        }
    }

    /// Like [`AppendOnlyFiles::find`], but damaged files are an error only if they are needed.
    fn find_aof(&self, is_needed: bool) -> Result<Found, CopyError> {
        match self.aof.find() {
            Err(_) if !is_needed => Ok(Found::Files(vec![self.aof.manifest.clone()])),
            found => found.map_err(at(&self.aof.manifest)),
        }
    }

    fn file_state(&self, file: &Path, inventory: &Inventory) -> io::Result<FileState> {
        Ok(match (self.dump.origin_of(file)?, &self.directory) {
            (Origin::Missing, _) => FileState::Missing,
            (Origin::EarlierRelease, Some(dir)) if inventory.has_older_files(dir)? => {
                FileState::Foreign
            }
            (Origin::Own | Origin::EarlierRelease, _) => FileState::Own,
            (Origin::Foreign, _) => FileState::Foreign,
        })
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
        move_aside(&Inventory::default(), dir)?;
        // Without an inventory, an interrupted start would look like one of an earlier release.
        let dialect = dialect_of(&files.paths[0]);
        let updated = Inventory::update(dir, |it| {
            it.has_unread_aof = false;
            it.is_from_redis = dialect.map(|it| it == Dialect::Redis).or(it.is_from_redis);
        });
        updated.map(drop).map_err(at(dir))
    }

    /// Records that the data directory has the newest keys. Call this before a client can write.
    pub(super) fn take_over(&self, appendonly: bool) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        let dump = self.dump.path();
        if self.dump.origin_of(dump).map_err(at(dump))? == Origin::Foreign {
            self.dump.keep_original().and_then(|_| self.dump.claim(&[dump])).map_err(at(dump))?;
        }
        let found = self.find_aof(false)?;
        let has_unread_aof = !appendonly && matches!(found, Found::Files(_));
        if appendonly || matches!(found, Found::HandedBack(_)) {
            let kept = self.aof.guard(dir).map_err(at(&self.aof.manifest))?;
            kept.inspect(|it| {
                tracing::info!("the append-only files of Redis stay in {}", it.display())
            });
        }
        Inventory::update(dir, |it| it.has_unread_aof = has_unread_aof).map(drop).map_err(at(dir))
    }

    /// Logs a warning if there are append-only files of Redis, which `appendonly no` ignores.
    pub(super) fn warn_of_unread_aof(&self) {
        if let Ok(Found::Files(_)) = self.find_aof(false) {
            let path = [&self.aof.manifest, &self.aof.single].into_iter().find(|it| it.exists());
            path.inspect(|it| {
                tracing::warn!("{} is not read, because appendonly is no", it.display())
            });
        }
    }

    /// Lists the journal's new files and snapshots in the inventory.
    pub(super) fn update_inventory(&self) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        Inventory::update(dir, |_| ()).map(drop).map_err(at(dir))
    }

    /// Leaves append-only files for Redis that consist of the RDB file, which must have all keys.
    pub(super) fn hand_back(&self) -> Result<(), CopyError> {
        let Some(dir) = &self.directory else { return Ok(()) };
        self.aof.hand_back(dir, self.dump.path()).map_err(at(&self.aof.manifest))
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

fn directory_state(dir: &Path) -> io::Result<(Directory, Inventory)> {
    let inventory = Inventory::read(dir)?;
    let state = match inventory {
        _ if !is_used(dir)? => Directory::Unused,
        None => Directory::EarlierRelease,
        Some(_) if is_unpacked(dir)? => Directory::Unpacked,
        Some(_) => Directory::Used,
    };
    Ok((state, inventory.unwrap_or_default()))
}

fn move_aside(kept: &Inventory, dir: &Path) -> Result<(), CopyError> {
    let aside = kept.move_others_aside(dir).map_err(at(dir))?;
    aside.inspect(|it| {
        tracing::warn!("a backup is restored; the previous keys stay in {}", it.display())
    });
    Ok(())
}
