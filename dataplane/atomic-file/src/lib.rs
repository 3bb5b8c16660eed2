//! Replaces a file atomically: after a crash, the path has either its old or its new content.

#![forbid(unsafe_code)]

pub mod readable;
pub mod stored_file;
pub mod writeback;

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The mode of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// A temporary file that replaces its target on [`commit`](Self::commit).
///
/// Dropping it removes the temporary file, which would otherwise hold the last free space of a
/// full disk. The temporary name is fixed, so crashes leave at most one file behind, and each
/// target must have one writer at a time.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    temporary: RemoveOnDrop,
    target: PathBuf,
}

impl AtomicFile {
    /// Creates `TARGET.new` with the permissions `mode`.
    pub fn create(target: &Path, mode: u32) -> io::Result<Self> {
        Self::create_at(target.with_added_extension("new"), target, mode)
    }

    /// Creates the temporary file at `temporary`, which must be in the target's directory, with the
    /// permissions `mode`.
    pub fn create_at(temporary: PathBuf, target: &Path, mode: u32) -> io::Result<Self> {
        // A leftover could have other permissions, or be a link.
        let _ = fs::remove_file(&temporary);
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        Ok(Self { file, temporary: RemoveOnDrop(Some(temporary)), target: target.to_owned() })
    }

    /// The temporary file, open for writing.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file, renames it to the target and syncs the directory. Returns the open file.
    pub fn commit(mut self) -> io::Result<File> {
        self.file.sync_all()?;

        // Opened first: without a descriptor, the error must leave the old file in place, since the
        // caller may go on writing to it. The parent of a bare file name is the empty path.
        let dir = self.target.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = match File::open(dir.unwrap_or(Path::new("."))) {
            Ok(dir) => Some(dir),
            Err(error) if is_unsyncable(&error) => None,
            Err(error) => return Err(error),
        };

        if let Some(temporary) = &self.temporary.0 {
            fs::rename(temporary, &self.target)?;
        }
        self.temporary.0 = None;

        match dir.map_or(Ok(()), |dir| dir.sync_all()) {
            Err(error) if !is_unsyncable(&error) => Err(error),
            _ => Ok(self.file),
        }
    }
}

/// Whether the error stems from a write-only directory, or from a file system that does not sync
/// directories.
fn is_unsyncable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput)
}

#[derive(Debug)]
struct RemoveOnDrop(Option<PathBuf>);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn only_a_commit_changes_the_target() {
        let dir = std::env::temp_dir().join(format!("corelane-atomic-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).unwrap();
        let (target, temporary) = (dir.join("state"), dir.join("state.new"));
        fs::write(&target, "old").unwrap();

        // A leftover link must not be written through.
        symlink(&target, &temporary).unwrap();
        let abandoned = AtomicFile::create(&target, PRIVATE).unwrap();
        abandoned.file().write_all(b"partial").unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&target).unwrap(), b"old");
        assert!(!temporary.exists());

        let replacement = AtomicFile::create(&target, PRIVATE).unwrap();
        replacement.file().write_all(b"new").unwrap();
        replacement.commit().unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert!(!temporary.exists());
        fs::remove_dir_all(dir).unwrap();
    }
}
