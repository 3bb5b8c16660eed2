//! File operations that a crash cannot leave half done.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use atomic_file::AtomicFile;

/// Turns the error for a missing file into `None`.
pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Replaces a file, and creates its directory if necessary.
pub(super) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, |mut file| file.write_all(bytes))
}

/// Gives a file a second name, which must be unused. Copies the file if it cannot be linked.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    let dir = to.parent().unwrap_or(to);
    fs::create_dir_all(dir)?;
    match fs::hard_link(fs::canonicalize(from)?, to) {
        Ok(()) => File::open(dir)?.sync_all(),
        Err(_) => replace(to, |mut file| io::copy(&mut File::open(from)?, &mut file).map(drop)),
    }
}

fn replace(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    // Servers on other ports may write the same file at the same time.
    let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
    let new = AtomicFile::create_at(temporary, path, 0o666)?;
    fill(new.file())?;
    new.commit().map(drop)
}

/// The first of `path`, `path-2`, `path-3` and so on that does not exist.
pub(super) fn unused_name(path: &Path) -> PathBuf {
    let (mut name, mut number) = (path.to_owned(), 1);
    while name.symlink_metadata().is_ok() {
        number += 1;
        name = path.to_owned();
        name.as_mut_os_string().push(format!("-{number}"));
    }
    name
}
