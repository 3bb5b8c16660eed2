//! The folders `before-leave-N`, which hold the files that a conversion has taken out of use.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

const PREFIX: &str = "before-leave-";

/// Whether `name` is that of an archive in a data directory.
pub fn is_archive(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// A new archive in a data directory. Its files have the same relative paths as before.
pub(super) struct Archive {
    directory: PathBuf,
    /// The folder, once it has a file.
    path: Option<PathBuf>,
}

impl Archive {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), path: None }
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
        self.path
    }

    /// Creates the folders for `name`, and returns its path in the archive. `None` if there is no
    /// such file.
    fn prepare(&mut self, name: &str) -> io::Result<Option<PathBuf>> {
        if !self.directory.join(name).try_exists()? {
            return Ok(None);
        }

        let path = match &self.path {
            Some(path) => path,
            None => self.path.insert(create_next(&self.directory)?),
        };
        let target = path.join(name);
        if let Some(parent) = target.parent().filter(|parent| !parent.exists()) {
            create_dir(&self.directory, parent)?;
        }
        Ok(Some(target))
    }
}

/// Creates the archive whose number follows all existing ones.
fn create_next(directory: &Path) -> io::Result<PathBuf> {
    let mut highest = 0;
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok());
        highest = highest.max(u64::from(number.unwrap_or(0)));
    }

    let path = directory.join(format!("{PREFIX}{}", highest + 1));
    create_dir(directory, &path)?;
    Ok(path)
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
