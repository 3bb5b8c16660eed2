//! The folders `before-leave-N`, which hold the files that a conversion has taken out of use.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use super::convert::RAFT_DIR;

const PREFIX: &str = "before-leave-";
/// Marks the archive of a member's leave until that has ended.
const UNFINISHED: &str = ".unfinished";

/// Whether `name` is that of an archive in a data directory.
pub fn is_archive(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// The archive of a member's leave that has failed or was interrupted.
pub(super) fn find_unfinished(directory: &Path) -> Option<PathBuf> {
    let path = directory.join(format!("{PREFIX}{}", highest_number(directory).ok()?));

    // The Raft logs are moved last.
    let is_unfinished = path.join(UNFINISHED).exists() && !path.join(RAFT_DIR).exists();
    is_unfinished.then_some(path)
}

/// An archive in a data directory. Its files have the same relative paths as before.
pub(super) struct Archive {
    directory: PathBuf,
    /// The folder, once it has a file.
    path: Option<PathBuf>,
    is_resumable: bool,
}

impl Archive {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), path: None, is_resumable: false }
    }

    /// The archive for a member's leave. A repeated leave continues that of the first attempt, so that
    /// one folder undoes it.
    pub(super) fn resumable(directory: &Path) -> Self {
        let path = find_unfinished(directory);
        Self { directory: directory.to_owned(), path, is_resumable: true }
    }

    /// Moves a file or folder into the archive, if it exists.
    pub(super) fn take(&mut self, name: &str) -> io::Result<()> {
        let Some(target) = self.prepare(name)? else { return Ok(()) };

        fs::rename(self.directory.join(name), &target)?;
        sync_parent(&target)?;
        File::open(&self.directory)?.sync_all()
    }

    /// Adds a file that will be replaced. It stays in use until then, in case that fails.
    pub(super) fn preserve(&mut self, name: &str) -> io::Result<()> {
        let Some(target) = self.prepare(name)? else { return Ok(()) };

        // A link needs no space, but not every file system has links.
        let file = self.directory.join(name);
        if fs::hard_link(&file, &target).is_err() {
            fs::copy(&file, &target)?;
            File::open(&target)?.sync_all()?;
            give_to_owner(&self.directory, &target)?;
        }
        sync_parent(&target)
    }

    /// The folder; `None` if nothing was archived.
    pub(super) fn finish(self) -> Option<PathBuf> {
        if let Some(path) = &self.path {
            // A mark that stays has no effect beside the Raft logs.
            let _ = fs::remove_file(path.join(UNFINISHED));
        }
        self.path
    }

    /// Creates the folders for `name`, and returns its path in the archive. `None` if there is no
    /// such file.
    fn prepare(&mut self, name: &str) -> io::Result<Option<PathBuf>> {
        if !self.directory.join(name).try_exists()? {
            return Ok(None);
        }

        let path = match self.path.take() {
            Some(path) => path,
            None => self.create_next()?,
        };
        let path = self.path.insert(path);

        // The file that an earlier attempt has archived is the original, and keeps its name.
        let mut target = path.join(name);
        let mut number = 0;
        while target.try_exists()? {
            number += 1;
            target = path.join(format!("{name}.{number}"));
        }

        if let Some(parent) = target.parent().filter(|parent| !parent.exists()) {
            create_dir(&self.directory, parent)?;
        }
        Ok(Some(target))
    }

    /// Creates the folder whose number follows all existing ones.
    fn create_next(&self) -> io::Result<PathBuf> {
        let number = highest_number(&self.directory)? + 1;
        let path = self.directory.join(format!("{PREFIX}{number}"));
        create_dir(&self.directory, &path)?;

        if self.is_resumable {
            let mark = path.join(UNFINISHED);
            File::create(&mark)?;
            sync_parent(&mark)?;
        }
        Ok(path)
    }
}

/// The number of the newest archive, or 0.
fn highest_number(directory: &Path) -> io::Result<u64> {
    let mut highest = 0;
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok());
        highest = highest.max(u64::from(number.unwrap_or(0)));
    }
    Ok(highest)
}

/// Creates a private folder that belongs to the owner of the data directory.
pub(super) fn create_dir(directory: &Path, path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    give_to_owner(directory, path)?;
    sync_parent(path)
}

/// Gives a new file to the owner of the data directory, if root has created it for a service.
pub(super) fn give_to_owner(directory: &Path, path: &Path) -> io::Result<()> {
    let owner = fs::metadata(directory)?;
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 || !path.exists() {
        return Ok(());
    }
    chown(path, Some(owner.uid()), Some(owner.gid()))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
