//! A set of protected paths, whose checks cost the same however many paths it has.
//!
//! Links to keys and releases change at run time. A small set is therefore resolved for each check.
//! A large one, such as the keys of thousands of sites, is resolved by [`PathSet::refresh`].

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::resolve;

/// Maximum number of paths that are resolved for each check.
const MAX_UNCACHED_PATHS: usize = 16;

/// A device and an inode number.
type FileId = (u64, u64);

/// Files and directories, as a configuration names them. Clones share their cache.
#[derive(Clone, Debug, Default)]
pub struct PathSet {
    paths: Vec<PathBuf>,
    /// `None` for a small set.
    cache: Option<Arc<Mutex<Arc<ResolvedPaths>>>>,
}

/// The targets of the paths of a [`PathSet`] at one moment.
#[derive(Debug)]
pub(super) struct ResolvedPaths {
    targets: HashSet<PathBuf>,
    files: HashMap<FileId, PathBuf>,
}

fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

impl From<Vec<PathBuf>> for PathSet {
    fn from(mut paths: Vec<PathBuf>) -> Self {
        paths.sort_unstable();
        paths.dedup();

        let is_large = paths.len() > MAX_UNCACHED_PATHS;
        let cache = is_large.then(|| Arc::new(Mutex::new(Arc::new(ResolvedPaths::of(&paths)))));

        Self { paths, cache }
    }
}

impl PartialEq for PathSet {
    fn eq(&self, other: &Self) -> bool {
        self.paths == other.paths
    }
}

impl Eq for PathSet {}

impl PathSet {
    /// Resolves the paths of a large set again.
    pub(super) fn refresh(&self) {
        let Some(cache) = &self.cache else { return };

        let resolved = Arc::new(ResolvedPaths::of(&self.paths));
        *cache.lock().unwrap_or_else(PoisonError::into_inner) = resolved;
    }

    pub(super) fn resolved(&self) -> Arc<ResolvedPaths> {
        match &self.cache {
            Some(cache) => cache.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            None => Arc::new(ResolvedPaths::of(&self.paths)),
        }
    }
}

impl ResolvedPaths {
    fn of(paths: &[PathBuf]) -> Self {
        let file = |path: &PathBuf| Some((file_id(&fs::metadata(path).ok()?), path.clone()));
        Self {
            targets: paths.iter().filter_map(|path| resolve(path)).collect(),
            files: paths.iter().filter_map(file).collect(),
        }
    }

    /// Whether `path`, which has no links and no dot segments, is one of the paths or below one.
    pub(super) fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|ancestor| self.targets.contains(ancestor))
    }

    /// Whether a file is one of the paths, also through a hard link.
    pub(super) fn has_file(&self, metadata: &Metadata) -> bool {
        let id = file_id(metadata);
        // The inode of a replaced key may since have been given to another file.
        let is_current = |path: &PathBuf| fs::metadata(path).is_ok_and(|now| file_id(&now) == id);

        self.files.get(&id).is_some_and(is_current)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_large_set_follows_links_at_each_refresh() {
        let dir = std::env::temp_dir().join(format!("corelane-path-set-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let dir = dir.canonicalize().unwrap();
        for name in ["old", "new"] {
            fs::write(dir.join(name), "key").unwrap();
        }
        symlink("old", dir.join("0.key")).unwrap();

        let paths: Vec<_> = (0..100).map(|n| dir.join(format!("{n}.key"))).collect();
        let set = PathSet::from(paths);
        let has_file = |name: &str| set.resolved().has_file(&fs::metadata(dir.join(name)).unwrap());
        assert!(set.resolved().covers(&dir.join("old")) && has_file("old"));
        assert!(set.resolved().covers(&dir.join("99.key/below")));
        assert!(!set.resolved().covers(&dir.join("new")) && !has_file("new"));

        fs::remove_file(dir.join("0.key")).unwrap();
        symlink("new", dir.join("0.key")).unwrap();
        assert!(!has_file("old"));

        set.clone().refresh();
        assert!(set.resolved().covers(&dir.join("new")) && has_file("new"));
        assert!(!set.resolved().covers(&dir.join("old")));

        fs::remove_dir_all(&dir).unwrap();
    }
}
