//! The directory of `cluster backup --all`: its files and their checksums.
//!
//! A new backup is written into `.partial`, takes effect when that is renamed to `.complete`, and is
//! then moved into the directory file by file. So a crash leaves the old backup or the new one.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use atomic_file::{AtomicFile, PRIVATE};
use sha2::{Digest, Sha256};

pub(super) const CONFIGURATION: &str = "configuration.backup";
pub(super) const USERS: &str = "users.acl";
pub(super) const KEYS: &str = "keys.rdb";
const QUOTAS: &str = "quotas.backup";
pub(super) const TASKS: &str = "tasks.backup";
const RUNS: &str = "runs.backup";
/// The files that a backup has only if they have content. Earlier releases reject further lines in
/// [`CHECKSUMS`], and leave these files behind when they replace a backup. So the first line of each
/// is the checksum of [`CHECKSUMS`], and the second line that of its own content.
const OPTIONAL: [&str; 3] = [QUOTAS, TASKS, RUNS];
/// The name of the backup's checksum file, which lists its other files in the format of
/// `sha256sum`.
const CHECKSUMS: &str = "SHA256SUMS";
const PARTIAL: &str = ".partial";
const COMPLETE: &str = ".complete";
const CONTENTS: [&str; 3] = [CONFIGURATION, USERS, KEYS];

/// The content of the [`OPTIONAL`] files. Each is empty if the backup has no such file.
pub(super) struct OptionalFiles {
    pub(super) quotas: String,
    pub(super) tasks: String,
    pub(super) runs: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupDirError {
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("{} exists and belongs to no complete backup; choose another directory", .0.display())]
    Occupied(PathBuf),
    #[error("{} is no complete backup: it has no file {CHECKSUMS}", .0.display())]
    Incomplete(PathBuf),
    #[error("{} is damaged: its checksum differs from the one in {CHECKSUMS}", .0.display())]
    Damaged(PathBuf),
    #[error("{} is damaged; remove it to restore the backup without {content}", path.display())]
    DamagedOptional { path: PathBuf, content: &'static str },
    #[error("{} lists further files: it is damaged, or from a later release", .0.display())]
    UnknownFiles(PathBuf),
    #[error("another backup is being written to {}", .0.display())]
    Busy(PathBuf),
}

impl From<BackupDirError> for String {
    fn from(error: BackupDirError) -> Self {
        error.to_string()
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> BackupDirError {
    move |error| BackupDirError::Io { path: path.to_owned(), error }
}

/// The path of one of a backup's files.
pub(super) fn locate(directory: &Path, name: &str) -> PathBuf {
    let unmoved = directory.join(COMPLETE).join(name);
    if unmoved.exists() { unmoved } else { directory.join(name) }
}

/// Moves the files of a finished backup from the `.complete` subdirectory into `directory`.
fn move_complete(directory: &Path) -> io::Result<()> {
    let complete = directory.join(COMPLETE);
    if !complete.exists() {
        return Ok(());
    }
    for name in OPTIONAL.into_iter().filter(|name| complete.join(name).exists()) {
        fs::rename(complete.join(name), directory.join(name))?;
    }
    for name in CONTENTS.into_iter().chain([CHECKSUMS]) {
        fs::rename(locate(directory, name), directory.join(name))?;
    }
    File::open(directory)?.sync_all()?;
    fs::remove_dir(complete)
}

/// Reads the content of an [`OPTIONAL`] file; empty if the backup has no such file.
fn read_optional(directory: &Path, name: &'static str) -> Result<String, BackupDirError> {
    let path = locate(directory, name);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        text => text.map_err(at(&path))?,
    };
    let Some(text) = text.strip_prefix(&checksum_line(directory, CHECKSUMS)?) else {
        eprintln!("warning: {} belongs to another backup, and is ignored", path.display());
        return Ok(String::new());
    };
    match text.split_once('\n') {
        Some((sum, content)) if sum == hex::encode(Sha256::digest(content)) => {
            Ok(content.to_owned())
        }
        _ => {
            Err(BackupDirError::DamagedOptional { path, content: name.trim_end_matches(".backup") })
        }
    }
}

/// Computes the `sha256sum` line of the backup file `name`, for [`CHECKSUMS`].
fn checksum_line(directory: &Path, name: &str) -> Result<String, BackupDirError> {
    let path = locate(directory, name);
    let mut file = File::open(&path).map_err(at(&path))?;
    let (mut digest, mut buffer) = (Sha256::new(), vec![0; 1 << 20]);
    while let len @ 1.. = file.read(&mut buffer).map_err(at(&path))? {
        digest.update(&buffer[..len]);
    }
    Ok(format!("{}  {name}\n", hex::encode(digest.finalize())))
}

/// Checks that a directory holds a complete and undamaged backup. Returns the content of its
/// optional files.
pub(super) fn verify(directory: &Path) -> Result<OptionalFiles, BackupDirError> {
    let path = locate(directory, CHECKSUMS);
    let list = fs::read(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => BackupDirError::Incomplete(directory.to_owned()),
        _ => at(&path)(error),
    })?;
    let mut rest = &list[..];
    for name in CONTENTS {
        let after = rest.strip_prefix(checksum_line(directory, name)?.as_bytes());
        rest = after.ok_or_else(|| BackupDirError::Damaged(directory.join(name)))?;
    }
    if !rest.is_empty() {
        return Err(BackupDirError::UnknownFiles(path));
    }

    let quotas = read_optional(directory, QUOTAS)?;
    let tasks = read_optional(directory, TASKS)?;
    let runs = read_optional(directory, RUNS)?;
    Ok(OptionalFiles { quotas, tasks, runs })
}

/// A backup in progress. Its files are in a subdirectory, which is removed on drop, so a failure
/// leaves an earlier backup whole.
pub(super) struct NewBackup {
    directory: PathBuf,
    staging: PathBuf,
    /// The open backup directory, kept to hold its file lock.
    lock: File,
}

impl NewBackup {
    pub(super) fn create(directory: &Path) -> Result<Self, BackupDirError> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory).map_err(at(directory))?;
        let lock = File::open(directory).map_err(at(directory))?;
        // Some network file systems cannot lock a directory.
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            return Err(BackupDirError::Busy(directory.to_owned()));
        }
        move_complete(directory).map_err(at(directory))?;
        let names = CONTENTS.into_iter().chain(OPTIONAL);
        let taken = names.map(|name| directory.join(name)).find(|path| path.exists());
        if let Some(path) = taken.filter(|_| !directory.join(CHECKSUMS).exists()) {
            return Err(BackupDirError::Occupied(path));
        }
        let staging = directory.join(PARTIAL);
        let _ = fs::remove_dir_all(&staging); // the leftover of a killed backup
        builder.create(&staging).map_err(at(&staging))?;
        Ok(Self { directory: directory.to_owned(), staging, lock })
    }

    /// Whether the directory has an earlier backup with tasks.
    pub(super) fn replaces_tasks(&self) -> bool {
        self.directory.join(TASKS).exists()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.staging.join(name)
    }

    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<(), BackupDirError> {
        let path = self.path(name);
        let new = AtomicFile::create(&path, PRIVATE).map_err(at(&path))?;
        new.file().write_all(content).map_err(at(&path))?;
        new.commit().map(drop).map_err(at(&path))
    }

    /// Writes the checksums and the optional files, and moves all files into the directory.
    pub(super) fn commit(self, optional: &OptionalFiles) -> Result<(), BackupDirError> {
        let lines = CONTENTS.iter().map(|name| checksum_line(&self.staging, name));
        self.write(CHECKSUMS, lines.collect::<Result<String, _>>()?.as_bytes())?;

        let optional =
            [(QUOTAS, &optional.quotas), (TASKS, &optional.tasks), (RUNS, &optional.runs)];
        let backup = checksum_line(&self.staging, CHECKSUMS)?;
        for (name, content) in optional.iter().filter(|(_, content)| !content.is_empty()) {
            let sum = hex::encode(Sha256::digest(content));
            self.write(name, format!("{backup}{sum}\n{content}").as_bytes())?;
        }

        fs::rename(&self.staging, self.directory.join(COMPLETE))
            .and_then(|()| self.lock.sync_all())
            .and_then(|()| move_complete(&self.directory))
            .map_err(at(&self.directory))?;

        for (name, _) in optional.iter().filter(|(_, content)| content.is_empty()) {
            let _ = fs::remove_file(self.directory.join(name)); // a restore would ignore it
        }
        Ok(())
    }
}

impl Drop for NewBackup {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.staging); // a leftover is harmless
    }
}
