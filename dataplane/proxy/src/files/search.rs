//! One lookup on a file thread: the checks that its files share, and the record that lets the shard
//! repeat it. Everything here blocks, and must not run on a shard.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::time::Nanos;

use super::known::{KnownFile, ResolvedRoot, Variant};
use super::open_file::{FileSystem, Version};
use super::probes::Reuse;
use super::workers::LookupRequest;
use super::{Asset, Lookup, Representation, VALIDITY, extension};
use crate::path_policy::{PathError, PolicySnapshot, path_of};

/// How long lookups share one resolution of the protected paths. Its age counts against [`VALIDITY`].
const MAX_POLICY_AGE: Duration = Duration::from_nanos(VALIDITY.0 / 2);
/// Age of an inode's change time from which any further change gives it another one. Some file
/// systems store whole seconds.
const SETTLING_SECONDS: i64 = 2;

/// The state of a lookup in progress.
pub(super) struct Search<'a> {
    pub(super) request: &'a LookupRequest,
    /// Set once the root is open, unless /proc is missing.
    root: Option<OpenRoot>,
}

struct OpenRoot {
    real_path: PathBuf,
    /// A resolution of the protected paths from a time when the root already had this target.
    snapshot: PolicySnapshot,
    /// A time at or before that resolution, on the shard's clock.
    checked: Nanos,
}

/// The directory to which a root's path has last led, and the time when that was first seen.
#[derive(Debug, Default)]
pub(super) struct RootTarget(Mutex<Option<(Directory, Instant)>>);

#[derive(Debug, PartialEq, Eq)]
struct Directory {
    real_path: PathBuf,
    device: u64,
    inode: u64,
}

/// A file that the path policy allows.
pub(super) struct AllowedPath {
    pub(super) real_path: PathBuf,
    /// Whether the result holds for as long as the file's version and the root's [`ResolvedRoot`].
    pub(super) is_repeatable: bool,
}

/// The place of a file that the shard can open by itself.
#[derive(Debug)]
pub(super) struct Location {
    pub(super) path: PathBuf,
    pub(super) file_system: FileSystem,
}

/// The result of a lookup.
pub(super) struct SearchResult {
    pub(super) asset: Result<Asset, Lookup>,
    /// The time of the oldest check that the result depends on.
    pub(super) checked: Nanos,
    /// `None` if only the requests that were waiting when the lookup began may use the result.
    pub(super) reuse: Option<Reuse>,
    pub(super) scope: Option<ResolvedRoot>,
    pub(super) known: Option<KnownFile>,
}

impl RootTarget {
    /// The time since which lookups have found `directory`.
    fn since(&self, directory: Directory) -> Instant {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latest.take_if(|(known, _)| *known != directory);

        latest.get_or_insert_with(|| (directory, Instant::now())).1
    }
}

impl<'a> Search<'a> {
    pub(super) fn run(request: &'a LookupRequest) -> SearchResult {
        let mut search = Self { request, root: None };
        let name = &request.key[size_of::<u64>()..];
        let mut asset = request.root.look_up(&mut search, name);
        let reuse = Reuse::of(&request.root, name, &asset, |version| search.is_settled(version));

        let root = search.root.take();
        let checked = root.as_ref().map_or(request.started.mono, |root| root.checked);
        let scope = root.filter(|_| request.wants_record).map(|root| ResolvedRoot {
            is_indirect: root.real_path != request.root.path_of(b""),
            real_root: root.real_path.into(),
            policy_generation: root.snapshot.generation,
        });
        let known = match (&mut asset, &scope) {
            (Ok(asset), Some(scope)) => search.record(asset, scope),
            _ => None,
        };

        SearchResult { asset, checked, reuse, scope, known }
    }

    /// Records the root's open directory.
    pub(super) fn enter_root(&mut self, directory: &OwnedFd) {
        let Some(real_path) = path_of(directory) else { return };
        let Ok(stat) = rustix::fs::fstat(directory) else { return };
        let root = &self.request.root;

        // A deployment moves the protected paths along with the root.
        let target =
            Directory { real_path: real_path.clone(), device: stat.st_dev, inode: stat.st_ino };
        let snapshot = root.policy.snapshot(root.target.since(target), MAX_POLICY_AGE);

        let age = Nanos(snapshot.taken.elapsed().as_nanos() as u64);
        let checked = self.request.started.mono.since(age);
        self.root = Some(OpenRoot { real_path, snapshot, checked });
    }

    /// Checks an open file against the path policy. `name` is its name below the root.
    ///
    /// A new file, a new hard link or a symbolic link may lead to a key that the shared resolution
    /// does not know yet, so those get a resolution of their own.
    pub(super) fn check(
        &self,
        file: &File,
        metadata: &Metadata,
        name: &[u8],
        opened_as: &Path,
    ) -> Result<AllowedPath, PathError> {
        if let Some(root) = &self.root
            && self.is_settled(Version::of(metadata))
            && let Ok(real_path) = root.snapshot.policy.check_open(file, metadata, opened_as)
            && real_path == root.real_path.join(OsStr::from_bytes(name))
        {
            return Ok(AllowedPath { real_path, is_repeatable: self.request.wants_record });
        }

        let real_path =
            self.request.root.policy.resolved().check_open(file, metadata, opened_as)?;
        Ok(AllowedPath { real_path, is_repeatable: false })
    }

    /// Whether an inode had been unchanged for a while when the lookup began.
    fn is_settled(&self, version: Version) -> bool {
        version.changed.0.saturating_add(SETTLING_SECONDS)
            <= self.request.started.unix_seconds() as i64
    }

    /// Describes an asset, if the checks of a [`KnownFile`] notice every change of the lookup.
    fn record(&self, asset: &mut Asset, scope: &ResolvedRoot) -> Option<KnownFile> {
        let identity = variant(&asset.identity)?;
        let encoded = asset.encoded.iter().map(variant).collect::<Option<_>>()?;
        let path = asset.identity.location.take()?.path;

        let directory = Version::of(&fs::metadata(path.parent()?).ok()?);
        if !self.is_settled(directory) || !self.lacks_alternatives(asset, &path) {
            return None;
        }

        Some(KnownFile {
            key: self.request.key.clone(),
            scope: scope.clone(),
            path: path.into(),
            directory,
            media_type: asset.media_type,
            index: asset.index.clone(),
            identity,
            encoded,
        })
    }

    /// Whether the siblings and index files that the lookup has skipped are absent from the directory.
    /// A dangling link or an unreadable file could become valid without a change of the directory.
    fn lacks_alternatives(&self, asset: &Asset, path: &Path) -> bool {
        let root = &self.request.root;
        let is_absent = |path: &Path| {
            fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };

        let lacks_siblings = root.precompressed.iter().all(|encoding| {
            let sibling = [path.as_os_str().as_bytes(), extension(*encoding)].concat();
            asset.encoded.iter().any(|it| it.encoding == Some(*encoding))
                || is_absent(Path::new(OsStr::from_bytes(&sibling)))
        });
        if asset.index.is_none() {
            return lacks_siblings;
        }

        lacks_siblings
            && root.index.iter().all(|name| !name.contains('/'))
            && root.indexes_before(asset).all(|name| is_absent(&path.with_file_name(name)))
    }
}

fn variant(file: &Representation) -> Option<Variant> {
    Some(Variant {
        encoding: file.encoding,
        version: file.version,
        checksum: file.checksum,
        file_system: file.location.as_ref()?.file_system,
    })
}
