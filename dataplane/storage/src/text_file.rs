//! Reads and replaces the small text files of `corelane redis-server`, such as its ACL file.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use atomic_file::{AtomicFile, PRIVATE};
use store::config_text::MAX_FILE_BYTES;

/// Reads a file.
///
/// # Errors
/// If the file is unreadable, or larger than [`MAX_FILE_BYTES`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?)
}

/// Reads `input` to its end.
///
/// # Errors
/// If the input is unreadable, or larger than [`MAX_FILE_BYTES`].
pub fn read_from(input: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if input.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut text)? > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("the file exceeds {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(text)
}

/// Replaces a file atomically, and keeps its permissions. It also keeps the owner and the group, as
/// far as the process may set them.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let old = path.metadata().ok();
    let mode = old.as_ref().map_or(PRIVATE, |it| it.permissions().mode() & 0o777);
    let new = AtomicFile::create(path, mode)?;
    if let Some(old) = old {
        let _ = fchown(new.file(), Some(old.uid()), Some(old.gid()))
            .or_else(|_| fchown(new.file(), None, Some(old.gid())));
    }
    new.file().write_all(content)?;
    new.commit().map(drop)
}
