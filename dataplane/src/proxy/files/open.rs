//! Finds and opens the files below a root. Everything here blocks, and must not run on a shard.
//!
//! Each name is resolved by [`beneath`], so no link or race can leave the root.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use routing::config::extension_filters::Encoding;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{Asset, Content, Lookup, OpenFile, Representation, beneath, media_type};
use crate::path_policy::{PathError, PathPolicy};
use crate::proxy::date::imf_fixdate;
use crate::proxy::error::ProxyError;

/// Files up to this size are read into memory. For larger ones, the descriptor is kept.
const MAX_MEMORY_BYTES: u64 = 64 << 10;
/// Maximum size of an error page.
const MAX_PAGE_BYTES: u64 = 1 << 20;
/// Flags for opening a file to serve. Includes `NONBLOCK`, since opening a FIFO would wait for a
/// writer.
const READ_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::CLOEXEC).union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

/// The directory of a StaticFiles filter.
#[derive(Debug)]
pub(in crate::proxy) struct Root {
    /// Process-wide unique ID of this StaticFiles root directory. It is part of file cache keys, so
    /// that no entry outlives the filter settings that it depends on.
    pub(super) id: u64,
    path: PathBuf,
    index: Vec<String>,
    policy: Arc<PathPolicy>,
}

impl Root {
    pub(in crate::proxy) fn new(
        path: PathBuf,
        index: Vec<String>,
        policy: Arc<PathPolicy>,
    ) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), path, index, policy }
    }

    /// Finds a static file, or the index file of a directory. The root directory is reopened each
    /// time, since it may be a symlink that each deployment repoints.
    pub(super) fn look_up(&self, name: &[u8]) -> Result<Asset, Lookup> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&self.path, flags, Mode::empty()).map_err(failure)?;
        match self.open_asset(&root, name, None) {
            Err(Lookup::Directory) => {}
            other => return other,
        }
        let separator: &[u8] = if matches!(name, [] | [.., b'/']) { b"" } else { b"/" };
        for index in &self.index {
            match self.open_asset(&root, &[name, separator, index.as_bytes()].concat(), Some(index))
            {
                Err(Lookup::Directory | Lookup::Missing) => {}
                other => return other,
            }
        }
        Err(Lookup::Directory)
    }

    fn open_asset(
        &self,
        root: &OwnedFd,
        name: &[u8],
        index: Option<&String>,
    ) -> Result<Asset, Lookup> {
        let identity = self.open_file(root, name, None)?;
        let sibling = |encoding: Encoding| {
            self.open_file(root, &[name, extension(encoding)].concat(), Some(encoding)).ok()
        };
        let encoded = Encoding::ALL.into_iter().filter_map(sibling).collect();
        Ok(Asset { media_type: media_type(name), index: index.cloned(), identity, encoded })
    }

    fn open_file(
        &self,
        root: &OwnedFd,
        name: &[u8],
        encoding: Option<Encoding>,
    ) -> Result<Representation, Lookup> {
        let name = if name.is_empty() { b"." } else { name };
        let file = File::from(beneath::open(root.as_fd(), name, READ_FLAGS).map_err(failure)?);
        let name = OsStr::from_bytes(name);
        self.policy.check_open(&file, &self.path.join(name)).map_err(|reason| match reason {
            PathError::NotAllowed => Lookup::Failed(ProxyError::PathNotAllowed),
            PathError::Protected => Lookup::Hidden,
        })?;
        let unreadable = |_| Lookup::Failed(ProxyError::FileUnreadable);
        let metadata = file.metadata().map_err(unreadable)?;
        if !metadata.is_file() {
            return Err(if metadata.is_dir() { Lookup::Directory } else { Lookup::Hidden });
        }
        let (len, content) = if metadata.len() <= MAX_MEMORY_BYTES {
            let mut bytes = Vec::with_capacity(metadata.len() as usize);
            file.take(metadata.len()).read_to_end(&mut bytes).map_err(unreadable)?;
            (bytes.len() as u64, Content::Memory(bytes.into()))
        } else {
            (metadata.len(), Content::File(OpenFile::new(file, &metadata).into()))
        };
        let modified_seconds = metadata.mtime().max(0) as u64;
        let suffix = encoding.map_or_else(String::new, |it| format!("-{}", it.name()));
        Ok(Representation {
            encoding,
            len,
            etag: format!("\"{modified_seconds:x}.{:x}-{len:x}{suffix}\"", metadata.mtime_nsec()),
            modified_seconds,
            last_modified: imf_fixdate(modified_seconds),
            content,
        })
    }
}

/// The extension that a precompressed sibling adds to the name of its original.
pub(in crate::proxy) fn extension(encoding: Encoding) -> &'static [u8] {
    match encoding {
        Encoding::Zstd => b".zst",
        Encoding::Brotli => b".br",
        Encoding::Gzip => b".gz",
    }
}

fn failure(errno: Errno) -> Lookup {
    match errno {
        Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG | Errno::ILSEQ => Lookup::Missing,
        // A link that leaves the root or never ends, or a socket.
        Errno::XDEV | Errno::LOOP | Errno::NXIO => Lookup::Hidden,
        Errno::ACCESS => Lookup::Failed(ProxyError::FileForbidden),
        Errno::MFILE | Errno::NFILE => Lookup::Failed(ProxyError::FilesBusy),
        _ => Lookup::Failed(ProxyError::FileUnreadable),
    }
}

/// Reads the file of an error page.
pub(in crate::proxy) fn read_page(path: &str, policy: &PathPolicy) -> io::Result<Arc<[u8]>> {
    let file = File::from(rustix::fs::open(path, READ_FLAGS, Mode::empty())?);
    policy.check_open(&file, Path::new(path)).map_err(io::Error::other)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_PAGE_BYTES {
        return Err(io::Error::other("expected a regular file of at most 1 MiB"));
    }
    let mut bytes = Vec::new();
    file.take(MAX_PAGE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
