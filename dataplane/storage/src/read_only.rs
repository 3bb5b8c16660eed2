//! Access to the files of a stopped node that opens nothing for writing.

use std::fs::File;
use std::io;
use std::path::Path;

use store::journal::NodeId;

use super::disk::{Disk, RealDisk};
use super::headers;

/// The ID of a data directory whose identity file is lost, from the newest readable file header.
pub fn owner(root: &Path) -> Option<NodeId> {
    headers::owner(&ReadOnlyDisk, root)
}

/// The real disk without any way to change it. A missing folder counts as empty.
#[derive(Clone, Copy, Debug)]
pub struct ReadOnlyDisk;

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    type File = File;

    fn create(&self, _: &Path) -> io::Result<File> {
        read_only()
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        File::open(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match RealDisk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only()
    }
}
