//! Opens a file whose symbolic links lead out of its root, if they end in an allowed place.
//! Everything here blocks, and must not run on a shard.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::beneath;

/// Opens `path` if it resolves to one of `targets`, or to a file below one. Fails with `EXDEV`
/// otherwise. The file is opened from its target, so a link that changes meanwhile leads nowhere else.
pub(super) fn open(path: &Path, targets: &[String], flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolved = fs::canonicalize(path)
        .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::NOENT))?;
    for target in targets.iter().filter_map(|target| fs::canonicalize(target).ok()) {
        let Ok(rest) = resolved.strip_prefix(&target) else { continue };
        if rest.as_os_str().is_empty() {
            return rustix::fs::open(&target, flags | OFlags::NOFOLLOW, Mode::empty());
        }
        let as_directory = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::open(&target, as_directory, Mode::empty())?;
        return beneath::open(dir.as_fd(), rest.as_os_str().as_bytes(), flags);
    }
    Err(Errno::XDEV)
}
