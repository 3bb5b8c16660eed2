//! A small private file system for disk-full tests.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::tools;

/// A size-limited tmpfs that is unmounted on drop.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `megabytes` MiB at `path`.
    pub fn new(path: &Path, megabytes: u32) -> Self {
        crate::needs_root();
        fs::create_dir_all(path).expect("a folder for the disk");
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"]).arg(path);
        tools::must(&mut command, Duration::from_secs(10));
        Self(path.to_owned())
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Fills all free space with a ballast file.
    pub fn fill(&self) {
        let mut file =
            File::options().create(true).append(true).open(self.ballast()).expect("a file");
        let mut size = 1 << 20;
        while size > 0 {
            if file.write_all(&vec![1; size]).is_err() {
                size /= 2;
            }
        }
    }

    /// Frees the space taken by [`Self::fill`].
    pub fn free(&self) {
        fs::remove_file(self.ballast()).expect("remove");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a process that is about to exit may still have files open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
