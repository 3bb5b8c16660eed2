//! Stops the inherited listeners that the new process of an upgrade does not use.
//!
//! The old process keeps them open while it drains, which may take hours. Their clients would wait in
//! the backlog instead of being refused, and no later process could have their ports.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{Shutdown, shutdown};

use super::SharedSocket;

/// Time for the old process to stop accepting, so that it sees no error.
const DELAY: Duration = Duration::from_secs(1);

/// Shuts down those of `inherited` to which nothing else in this process refers.
pub(super) fn shut_down(inherited: Vec<SharedSocket>) {
    let unshared: Vec<OwnedFd> =
        inherited.into_iter().filter_map(|it| Arc::into_inner(it.fd)).collect();
    if unshared.is_empty() {
        return;
    }

    let descriptors = descriptors_by_socket();
    let is_unused = |fd: &OwnedFd| {
        rustix::fs::fstat(fd).is_ok_and(|stat| descriptors.get(&stat.st_ino) == Some(&1))
    };
    let unused: Vec<OwnedFd> = unshared.into_iter().filter(is_unused).collect();
    if unused.is_empty() {
        return;
    }

    let spawned = std::thread::Builder::new().name("listeners".into()).spawn(move || {
        std::thread::sleep(DELAY);
        unused.iter().for_each(|fd| _ = shutdown(fd, Shutdown::Both));
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "unused ports stay open until the previous process ends");
    }
}

/// The number of this process's descriptors for the inode of each socket. Empty without `/proc`.
fn descriptors_by_socket() -> HashMap<u64, usize> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let files = entries.filter_map(|entry| std::fs::metadata(entry.path()).ok());

    let mut counts = HashMap::new();
    for socket in files.filter(|file| file.file_type().is_socket()) {
        *counts.entry(socket.ino()).or_default() += 1;
    }
    counts
}
