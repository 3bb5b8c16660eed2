//! Finds and opens the files below a root. Everything here blocks, and must not run on a shard.
//!
//! Each name is resolved by [`beneath`], so no link or race can leave the root, except for the
//! targets that [`links`] allows.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use routing::config::extension_filters::{Encoding, FileAccess};
use routing::route::rewrite::{CapturePattern, SearchCache};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::compressed::MAX_SOURCE_BYTES;
use super::open_file::{FileSystem, Version, checksum};
use super::search::{AllowedPath, Location, RootTarget, Search};
use super::{Asset, Content, Lookup, OpenFile, Representation, beneath, links, media_type};
use crate::error::ProxyError;
use crate::filter::matches_wildcard;
use crate::path_policy::{PathError, PathPolicy};

/// Files up to this size are read into memory. For larger ones, the descriptor is kept.
pub(super) const MAX_MEMORY_BYTES: u64 = 64 << 10;
/// Maximum size of a file that the shard opens by itself. Its first lookup reads all of it.
const MAX_KNOWN_BYTES: u64 = 256 << 10;
/// Maximum size of an error page.
const MAX_PAGE_BYTES: u64 = 1 << 20;
/// Flags for opening a file to serve. Includes `NONBLOCK`, since opening a FIFO would wait for a
/// writer.
pub(super) const READ_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::CLOEXEC).union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

/// Flags for testing that a file exists, which needs no permission to read it.
const LOCATE_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The directory of a StaticFiles, TryFiles or FastCGI filter.
#[derive(Debug)]
pub(crate) struct Root {
    /// Process-wide unique ID of this StaticFiles root directory. It is part of file cache keys, so
    /// that no entry outlives the filter settings that it depends on.
    pub(super) id: u64,
    path: PathBuf,
    pub(super) index: Vec<String>,
    pub(super) precompressed: Vec<Encoding>,
    access: FileAccess,
    /// Finds the names of the files that are never served.
    hidden_pattern: Option<CapturePattern>,
    pub(super) policy: Arc<PathPolicy>,
    pub(super) target: RootTarget,
    /// Whether lookups fill in [`Asset::real_root`].
    resolves_links: bool,
    /// Whether lookups open files for reading. Otherwise their assets are empty.
    pub(super) is_served: bool,
}

impl Root {
    pub(crate) fn new(path: PathBuf, access: FileAccess, policy: Arc<PathPolicy>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self {
            id,
            path,
            index: Vec::new(),
            precompressed: Vec::new(),
            access,
            hidden_pattern: None,
            policy,
            target: RootTarget::default(),
            resolves_links: false,
            is_served: false,
        }
    }

    /// Makes lookups read files, and also find the index files of directories and precompressed files.
    pub(crate) fn serving(self, index: Vec<String>, precompressed: Vec<Encoding>) -> Self {
        Self { index, precompressed, is_served: true, ..self }
    }

    /// Makes lookups hide the files whose names match `pattern`, and the symbolic links to them.
    pub(crate) fn hiding(self, pattern: Option<CapturePattern>) -> Self {
        Self { hidden_pattern: pattern, ..self }
    }

    /// Makes lookups also resolve the symbolic links in the root's own path.
    pub(crate) fn resolving(self) -> Self {
        Self { resolves_links: true, ..self }
    }

    /// Finds a static file, or the index file of a directory. The root directory is reopened each
    /// time, since it may be a symlink that each deployment repoints.
    pub(super) fn look_up(&self, search: &mut Search<'_>, name: &[u8]) -> Result<Asset, Lookup> {
        if !self.resolves_links {
            return self.look_up_in(search, &self.path, name);
        }

        let real_root = self.path.canonicalize();
        let real_root = real_root
            .map_err(|error| failure(Errno::from_io_error(&error).unwrap_or(Errno::IO)))?;

        let asset = self.look_up_in(search, &real_root, name)?;
        Ok(Asset { real_root: Some(real_root), ..asset })
    }

    fn look_up_in(
        &self,
        search: &mut Search<'_>,
        directory: &Path,
        name: &[u8],
    ) -> Result<Asset, Lookup> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = match rustix::fs::open(directory, flags, Mode::empty()) {
            Err(Errno::NOTDIR) if name.is_empty() => return self.open_root_as_file(search),
            opened => opened.map_err(failure)?,
        };
        search.enter_root(&root);

        match self.open_asset(search, &root, name, None) {
            Err(Lookup::Directory) => {}
            other => return other,
        }
        let separator: &[u8] = if matches!(name, [] | [.., b'/']) { b"" } else { b"/" };
        for index in &self.index {
            match self.open_asset(
                search,
                &root,
                &[name, separator, index.as_bytes()].concat(),
                Some(index),
            ) {
                Err(Lookup::Directory | Lookup::Missing) => {}
                other => return other,
            }
        }
        Err(Lookup::Directory)
    }

    fn open_root_as_file(&self, search: &Search<'_>) -> Result<Asset, Lookup> {
        let file = rustix::fs::open(&self.path, self.flags(), Mode::empty()).map_err(failure)?;
        let file = File::from(file);
        let (metadata, _) = self.check(search, &file, b"", &self.path)?;

        let identity = self.read(search, file, &metadata, None, None)?;
        Ok(Asset::new(media_type(self.path.as_os_str().as_bytes()), None, identity, Vec::new()))
    }

    /// The configured path of a file, or of the root itself for an empty name.
    pub(super) fn path_of(&self, name: &[u8]) -> PathBuf {
        if name.is_empty() { self.path.clone() } else { self.path.join(OsStr::from_bytes(name)) }
    }

    /// The names of the index files that would take precedence over that of `asset`.
    pub(super) fn indexes_before<'a>(
        &'a self,
        asset: &'a Asset,
    ) -> impl Iterator<Item = &'a String> {
        self.index.iter().take_while(|name| asset.index.as_ref().is_some_and(|own| own != *name))
    }

    fn flags(&self) -> OFlags {
        if self.is_served { READ_FLAGS } else { LOCATE_FLAGS }
    }

    /// Whether `hide` covers a file, or the original of which it is a precompressed sibling.
    pub(super) fn is_hidden(&self, name: &[u8]) -> bool {
        let mut encodings = self.precompressed.iter();
        let original = encodings.find_map(|encoding| name.strip_suffix(extension(*encoding)));

        self.matches_hide(name) || original.is_some_and(|original| self.matches_hide(original))
    }

    fn matches_hide(&self, name: &[u8]) -> bool {
        self.access.hidden.iter().any(|hidden| match hidden.strip_prefix('/') {
            Some(path) => Path::new(OsStr::from_bytes(name)).starts_with(path),
            None => name.split(|it| *it == b'/').any(|it| matches_wildcard(hidden.as_bytes(), it)),
        })
    }

    fn has_hidden_name(&self, file: &Path) -> bool {
        let Some(pattern) = &self.hidden_pattern else { return false };
        let name = file.file_name().unwrap_or_default();

        pattern.find(name.as_bytes(), &mut SearchCache::default()).is_some()
    }

    fn open_asset(
        &self,
        search: &Search<'_>,
        root: &OwnedFd,
        name: &[u8],
        index: Option<&String>,
    ) -> Result<Asset, Lookup> {
        let identity = self.open_file(search, root, name, None)?;
        let sibling = |encoding: Encoding| {
            self.open_file(search, root, &[name, extension(encoding)].concat(), Some(encoding)).ok()
        };
        let encoded = self.precompressed.iter().copied().filter_map(sibling).collect();
        Ok(Asset::new(media_type(name), index.cloned(), identity, encoded))
    }

    fn open_file(
        &self,
        search: &Search<'_>,
        root: &OwnedFd,
        name: &[u8],
        encoding: Option<Encoding>,
    ) -> Result<Representation, Lookup> {
        if self.is_hidden(name) {
            return Err(Lookup::Hidden);
        }
        let name = if name.is_empty() { b"." } else { name };
        let (path, targets) = (self.path.join(OsStr::from_bytes(name)), &self.access.link_targets);
        let open = |flags| match beneath::open(root.as_fd(), name, flags) {
            Err(Errno::XDEV) if !targets.is_empty() => links::open(&path, targets, flags),
            opened => opened,
        };

        let file = match open(self.flags()) {
            // A directory that may be entered but not listed can still have an index file.
            Err(Errno::ACCESS) => open(LOCATE_FLAGS | OFlags::DIRECTORY).or(Err(Errno::ACCESS)),
            opened => opened,
        };
        let file = File::from(file.map_err(failure)?);
        let (metadata, checked) = self.check(search, &file, name, &path)?;

        let is_repeatable = checked.is_repeatable && metadata.len() <= MAX_KNOWN_BYTES;
        self.read(search, file, &metadata, encoding, is_repeatable.then_some(checked.real_path))
    }

    /// Checks that an open file may be served, and returns its metadata.
    fn check(
        &self,
        search: &Search<'_>,
        file: &File,
        name: &[u8],
        path: &Path,
    ) -> Result<(Metadata, AllowedPath), Lookup> {
        let metadata = file.metadata().map_err(unreadable)?;
        let checked = search.check(file, &metadata, name, path).map_err(|reason| match reason {
            PathError::NotAllowed => Lookup::Failed(ProxyError::PathNotAllowed),
            PathError::Protected => Lookup::Hidden,
        })?;

        if !metadata.is_file() {
            return Err(if metadata.is_dir() { Lookup::Directory } else { Lookup::Hidden });
        }
        if self.has_hidden_name(path) || self.has_hidden_name(&checked.real_path) {
            return Err(Lookup::Hidden);
        }
        Ok((metadata, checked))
    }

    /// Reads a small file, or keeps a large one open. `repeatable_path` is the path under which the
    /// shard may open it again, if its file system allows that.
    fn read(
        &self,
        search: &Search<'_>,
        file: File,
        metadata: &Metadata,
        encoding: Option<Encoding>,
        repeatable_path: Option<PathBuf>,
    ) -> Result<Representation, Lookup> {
        let version = Version::of(metadata);
        if !self.is_served {
            return Ok(Representation::new(encoding, version, Content::Memory(Arc::default())));
        }

        let file_system = FileSystem::of(&file);
        let path = repeatable_path.filter(|_| file_system != FileSystem::Other);
        let location = path.map(|path| Location { path, file_system });

        if version.len <= MAX_MEMORY_BYTES {
            let mut bytes = Vec::with_capacity(version.len as usize);
            file.take(version.len).read_to_end(&mut bytes).map_err(unreadable)?;

            let content = Content::Memory(bytes.into());
            return Ok(Representation {
                location,
                ..Representation::new(encoding, version, content)
            });
        }

        let has_copies = search.request.wants_checksum && encoding.is_none();
        let needs_checksum = location.is_some() || has_copies && version.len <= MAX_SOURCE_BYTES;
        let is_unchanged = |_: &u32| file.metadata().is_ok_and(|now| Version::of(&now) == version);
        let checksum = needs_checksum.then(|| checksum(&file, version.len)).flatten();
        let checksum = checksum.filter(is_unchanged);

        let file = match checksum {
            Some(checksum) => OpenFile::with_checksum(file, version, checksum, file_system),
            None => OpenFile::new(file, version, file_system),
        };
        Ok(Representation {
            checksum,
            location: location.filter(|_| checksum.is_some()),
            ..Representation::new(encoding, version, Content::File(file.into()))
        })
    }
}

fn unreadable(_: io::Error) -> Lookup {
    Lookup::Failed(ProxyError::FileUnreadable)
}

/// The extension that a precompressed sibling adds to the name of its original.
pub(crate) fn extension(encoding: Encoding) -> &'static [u8] {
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
pub(crate) fn read_page(path: &str, policy: &PathPolicy) -> io::Result<Arc<[u8]>> {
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
