//! Files that a thread has found and checked, and that the shard can open again without waiting.
//!
//! A lookup has the same result as long as all of these hold:
//!
//! - The root and the protected paths lead to the same places ([`ResolvedRoot`]).
//!   A file thread checks that, and each request checks a root that is a link with its probes.
//! - The file's path has no symbolic link, and leads to the same [`Version`].
//! - Its directory has the same version, so that no sibling or index file has appeared. One check of
//!   that holds as long as the scope before it.
//!
//! Small files are read again, since writes through `mmap` need not change their version.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use base::time::Nanos;
use routing::config::extension_filters::Encoding;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::bounded_map::{BoundedMap, Cached};
use super::open::{MAX_MEMORY_BYTES, READ_FLAGS, extension};
use super::open_file::{FileSystem, Version, read_cached};
use super::{Asset, Content, OpenFile, Representation, VALIDITY};

/// Age of a [`ResolvedRoot`] at which one request goes to a file thread, so that it does not expire.
const RENEWAL_AGE: Nanos = Nanos(VALIDITY.0 / 4 * 3);
/// Maximum number of directories of a root whose versions are remembered.
const MAX_DIRECTORIES: usize = 4_096;
/// Estimated time to open and read one file.
const OPEN_NS: u64 = 10_000;

/// The targets of a root's path and of the protected paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResolvedRoot {
    pub(super) real_root: Arc<Path>,
    /// Whether the configured path differs from `real_root`, and so may lead elsewhere at any time.
    pub(super) is_indirect: bool,
    pub(super) policy_generation: u64,
}

/// An [`Asset`] without its content.
#[derive(Debug)]
pub(super) struct KnownFile {
    /// The file cache key.
    pub(super) key: Box<[u8]>,
    pub(super) scope: ResolvedRoot,
    /// The absolute path of the original file.
    pub(super) path: Box<Path>,
    pub(super) directory: Version,
    pub(super) media_type: &'static str,
    pub(super) index: Option<String>,
    pub(super) identity: Variant,
    pub(super) encoded: Box<[Variant]>,
}

/// A [`Representation`] without its content.
#[derive(Debug)]
pub(super) struct Variant {
    pub(super) encoding: Option<Encoding>,
    pub(super) version: Version,
    /// The checksum of a file that is too large to be read into memory.
    pub(super) checksum: Option<u32>,
    pub(super) file_system: FileSystem,
}

/// A file that the shard has opened again.
pub(super) struct Reopened {
    pub(super) asset: Asset,
    /// The time of the oldest check that the asset depends on.
    pub(super) checked: Nanos,
    /// The time since the file was last opened.
    pub(super) idle: Nanos,
    /// Whether the file was opened by another path than the configured one.
    pub(super) is_indirect: bool,
}

/// The known files of one shard.
#[derive(Debug)]
pub(super) struct KnownFiles {
    files: BoundedMap<KnownFile>,
    /// The latest scope of each root in use, by the root's ID.
    roots: HashMap<u64, CheckedScope>,
    opener: Opener,
}

#[derive(Debug)]
struct CheckedScope {
    scope: ResolvedRoot,
    checked: Nanos,
    is_renewing: bool,
    directories: Directories,
}

/// The versions that directories have had since a scope was checked.
#[derive(Debug, Default)]
struct Directories(HashSet<Version>);

/// Opens and reads files as far as the kernel's caches allow.
#[derive(Debug, Default)]
struct Opener {
    /// Whether `RESOLVE_CACHED` has failed, as before Linux 5.12 or in a sandbox.
    is_unsupported: bool,
    path: Vec<u8>,
    content: Vec<u8>,
}

impl Cached for KnownFile {
    fn heap_bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, String::len);
        let paths = self.path.as_os_str().len() + self.scope.real_root.as_os_str().len();

        self.key.len() + index + paths + size_of_val(&*self.encoded)
    }
}

impl KnownFiles {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { files: BoundedMap::new(max_bytes), roots: HashMap::new(), opener: Opener::default() }
    }

    pub(super) fn is_supported(&self) -> bool {
        !self.opener.is_unsupported
    }

    pub(super) fn bytes(&self) -> usize {
        self.files.bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.roots.is_empty() && self.bytes() == 0
    }

    /// Records the scope that a file thread has seen for a root at the time `checked` or later.
    pub(super) fn set_scope(&mut self, root: u64, scope: ResolvedRoot, checked: Nanos) {
        match self.roots.get_mut(&root) {
            Some(known) if known.checked > checked => known.is_renewing = false,
            _ => {
                let directories = Directories::default();
                self.roots
                    .insert(root, CheckedScope { scope, checked, is_renewing: false, directories });
            }
        }
    }

    /// Records the result of a file thread's lookup.
    pub(super) fn set_file(&mut self, hash: u64, file: Option<KnownFile>, now: Nanos) {
        match file {
            Some(file) => self.files.insert(hash, file, now),
            None => _ = self.files.remove(hash),
        }
    }

    /// Opens a known file without waiting, and keeps at most `max_descriptors` open for it. Returns
    /// `None` if a file thread must look it up.
    pub(super) fn reopen(
        &mut self,
        root: u64,
        key: &[u8],
        hash: u64,
        max_descriptors: usize,
        now: Nanos,
    ) -> Option<Reopened> {
        let current = self.roots.get_mut(&root)?;
        let age = now.since(current.checked);
        if age >= VALIDITY || age >= RENEWAL_AGE && !current.is_renewing {
            current.is_renewing = true;
            return None;
        }

        let slot = self.files.get(hash)?;
        let file = &slot.value;
        let variants = file.encoded.iter().chain([&file.identity]);
        let descriptors = variants.filter(|variant| variant.checksum.is_some()).count();
        if *file.key != *key || file.scope != current.scope || descriptors > max_descriptors {
            return None;
        }

        base::spend(OPEN_NS * (1 + file.encoded.len() as u64));
        let asset = self.opener.open_asset(file, &mut current.directories)?;
        let idle = now.since(std::mem::replace(&mut slot.last_used, now));
        Some(Reopened {
            asset,
            checked: current.checked,
            idle,
            is_indirect: current.scope.is_indirect,
        })
    }

    pub(super) fn sweep(&mut self, now: Nanos) {
        self.roots.retain(|_, root| now.since(root.checked) < VALIDITY);
        self.files.sweep(now);
    }
}

impl Directories {
    /// Whether a directory in which a file is open still has its `version`. The file keeps the directory
    /// in the kernel's cache, so this does not block.
    fn is_unchanged(&mut self, path: &Path, version: Version) -> bool {
        if self.0.contains(&version) {
            return true;
        }

        let is_unchanged = fs::metadata(path).is_ok_and(|now| Version::of(&now) == version);
        if is_unchanged && self.0.len() < MAX_DIRECTORIES {
            self.0.insert(version);
        }
        is_unchanged
    }
}

impl Opener {
    fn open_asset(&mut self, known: &KnownFile, directories: &mut Directories) -> Option<Asset> {
        let file = self.open(&known.path, &known.identity)?;
        if !directories.is_unchanged(known.path.parent()?, known.directory) {
            return None;
        }

        let identity = self.read(file, &known.identity)?;
        let encoded = known.encoded.iter().map(|variant| {
            let file = self.open(&known.path, variant)?;
            self.read(file, variant)
        });
        let encoded = encoded.collect::<Option<_>>()?;

        Some(Asset::new(known.media_type, known.index.clone(), identity, encoded))
    }

    fn open(&mut self, original: &Path, variant: &Variant) -> Option<File> {
        self.path.clear();
        self.path.extend_from_slice(original.as_os_str().as_bytes());
        self.path.extend_from_slice(variant.encoding.map(extension).unwrap_or_default());

        let resolve = ResolveFlags::CACHED | ResolveFlags::NO_SYMLINKS;
        let opened =
            openat2(CWD, OsStr::from_bytes(&self.path), READ_FLAGS, Mode::empty(), resolve);
        if matches!(opened, Err(Errno::NOSYS | Errno::INVAL | Errno::PERM)) {
            // A security module may have refused only this file.
            let probe = openat2(CWD, c"/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve);
            self.is_unsupported = probe.is_err_and(|errno| errno != Errno::AGAIN);
        }

        let file = File::from(opened.and_then(host_info::descriptors::outside_reserve).ok()?);
        (Version::of(&file.metadata().ok()?) == variant.version).then_some(file)
    }

    fn read(&mut self, file: File, variant: &Variant) -> Option<Representation> {
        let Variant { encoding, version, checksum, file_system } = *variant;
        let content = match checksum {
            Some(checksum) => {
                Content::File(OpenFile::with_checksum(file, version, checksum, file_system).into())
            }
            None => {
                self.content.resize(MAX_MEMORY_BYTES as usize, 0);
                let bytes = self.content.get_mut(..version.len as usize)?;
                if read_cached(&file, file_system, 0, bytes)? != bytes.len() {
                    return None;
                }
                Content::Memory(Arc::from(&*bytes))
            }
        };

        Some(Representation::new(encoding, version, content))
    }
}
