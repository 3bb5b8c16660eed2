//! Finds the path under which the running binary is installed.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A path to the running binary that works even if its file has been replaced.
pub(super) const RUNNING: &str = "/proc/self/exe";

/// The path by which this process was started. Symbolic links stay unresolved, since an
/// installation may switch one to a new release. Call this before the file can be replaced.
pub(super) fn installed() -> PathBuf {
    let name = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let candidates: Vec<PathBuf> = match (name.components().count(), std::env::var_os("PATH")) {
        (1, Some(path)) => std::env::split_paths(&path).map(|dir| dir.join(&name)).collect(),
        _ => vec![name],
    };
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let running = identity(Path::new(RUNNING));
    let found = candidates.into_iter().find(|path| running.is_some() && identity(path) == running);
    found.map_or_else(std::env::current_exe, std::path::absolute).unwrap_or_else(|_| RUNNING.into())
}
