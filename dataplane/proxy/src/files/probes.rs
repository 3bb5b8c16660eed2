//! Checks whether a lookup would still have the same result, without waiting for a disk.
//!
//! Each configured path that decided the lookup is resolved again with `RESOLVE_CACHED`. That misses
//! writes through `mmap`, changes of the protected paths, and new siblings of the file that was found.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use routing::config::extension_filters::Encoding;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::beneath::MAX_LINKS;
use super::open_file::Version;
use super::{Asset, Lookup, Root, extension};

/// Estimated time to resolve one path.
const PROBE_NS: u64 = 3_000;
/// How often a check must be inconclusive before the file system is taken to need a thread. A mount
/// anywhere on the machine can spoil a single one.
const ATTEMPTS: usize = 3;

/// The conditions under which a later request may use the result of a lookup, until it expires.
#[derive(Debug)]
pub(super) enum Reuse {
    /// The probes must hold.
    IfCurrent(Probes),
    /// Only a thread could check this file, so its age alone decides.
    Unchecked,
}

/// The paths that decided a lookup, each with what it led to.
#[derive(Debug)]
pub(super) struct Probes(Vec<Probe>);

#[derive(Debug)]
struct Probe {
    path: PathBuf,
    expected: Expected,
    /// The encoding of a sibling, which only the requests that get it must check.
    encoding: Option<Encoding>,
}

#[derive(Clone, Copy, Debug)]
enum Expected {
    Absent,
    Directory,
    /// This inode, whose content does not matter.
    Inode(Version),
    Unchanged(Version),
    /// This symbolic link, which is not followed.
    Link(Version),
    /// No index file that would take precedence. The kernel's cache has each new file, so an
    /// inconclusive check holds, too.
    NoIndex,
}

/// The result of checking [`Probes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Current,
    Changed,
    /// The kernel lacks `RESOLVE_CACHED`, or would have to ask the file system.
    Inconclusive,
}

impl Reuse {
    /// Decides how the result of a lookup that has just ended can be reused, if at all. It blocks, so a
    /// shard must not call it.
    ///
    /// A file that has not settled could change again without getting another version. A miss that
    /// cannot be checked is not reused either, since it may lead to a backend that creates the file.
    pub(super) fn of(
        root: &Root,
        name: &[u8],
        result: &Result<Asset, Lookup>,
        is_settled: impl Fn(Version) -> bool,
    ) -> Option<Self> {
        let mut probes = match result {
            Ok(asset) => Probes::of_asset(root, name, asset).with_real_root(root, asset)?,
            Err(miss) => Probes::of_miss(root, name, miss)?,
        };

        for _ in 0..ATTEMPTS {
            match probes.check() {
                Check::Current if probes.versions().all(&is_settled) => {
                    return Some(Self::IfCurrent(probes));
                }
                Check::Current | Check::Changed => return None,
                Check::Inconclusive => {
                    // On tmpfs a miss is always inconclusive, and giving up costs only a lookup.
                    let has_links = probes.resolve_links();
                    if !has_links && result.is_err() {
                        return None;
                    }
                }
            }
        }
        result.is_ok().then_some(Self::Unchecked)
    }

    /// Whether a request may use the lookup. `is_sent` selects the siblings that it may get.
    pub(super) fn is_allowed(&self, is_sent: impl Fn(Encoding) -> bool) -> bool {
        match self {
            Self::IfCurrent(probes) => probes.are_current(is_sent),
            Self::Unchecked => true,
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let Self::IfCurrent(Probes(probes)) = self else { return 0 };
        probes.iter().map(|probe| size_of::<Probe>() + probe.path.capacity()).sum()
    }
}

impl Probes {
    /// The probes of a file, its precompressed siblings, and the index files that would take its place.
    pub(super) fn of_asset(root: &Root, name: &[u8], asset: &Asset) -> Self {
        let mut original = root.path_of(name);
        let mut probes = Vec::with_capacity(1 + asset.encoded.len());

        let indexes = root.indexes_before(asset);
        probes.extend(indexes.map(|index| Probe::new(original.join(index), Expected::NoIndex)));
        original.extend(&asset.index);

        for sibling in &asset.encoded {
            let mut path = original.clone().into_os_string();
            path.push(OsStr::from_bytes(sibling.encoding.map(extension).unwrap_or_default()));

            let expected = Expected::Unchanged(sibling.version);
            probes.push(Probe { path: path.into(), expected, encoding: sibling.encoding });
        }

        let version = asset.identity.version;
        let expected =
            if root.is_served { Expected::Unchanged(version) } else { Expected::Inode(version) };
        probes.push(Probe::new(original, expected));

        Self(probes)
    }

    /// Adds the root if the asset names its real path, since two releases can share a file as a hard
    /// link. It blocks.
    fn with_real_root(mut self, root: &Root, asset: &Asset) -> Option<Self> {
        if let Some(real_root) = &asset.real_root {
            let version = Version::of(&fs::metadata(real_root).ok()?);
            self.0.push(Probe::new(root.path_of(b""), Expected::Inode(version)));
        }
        Some(self)
    }

    /// The probes of a lookup that has found no file to serve. It blocks.
    fn of_miss(root: &Root, name: &[u8], miss: &Lookup) -> Option<Self> {
        let path = root.path_of(name);
        let mut probes = Vec::new();

        let expected = match miss {
            Lookup::Missing => Expected::Absent,
            Lookup::Hidden if root.is_hidden(name) => return Some(Self(probes)),
            Lookup::Hidden => Expected::Inode(Version::of(&fs::metadata(&path).ok()?)),
            Lookup::Directory => {
                let indexes = root.index.iter().map(|index| path.join(index));
                probes.extend(indexes.map(|path| Probe::new(path, Expected::Absent)));
                Expected::Directory
            }
            Lookup::File(_) | Lookup::Failed(_) => return None,
        };

        probes.push(Probe::new(path, expected));
        Some(Self(probes))
    }

    pub(super) fn are_current(&self, is_sent: impl Fn(Encoding) -> bool) -> bool {
        let mut probes = self.0.iter().filter(|probe| probe.encoding.is_none_or(&is_sent));

        probes.all(|probe| {
            base::spend(PROBE_NS);
            probe.check() == Check::Current
        })
    }

    fn check(&self) -> Check {
        let mut checks = self.0.iter().map(Probe::check);
        checks.find(|check| *check != Check::Current).unwrap_or(Check::Current)
    }

    /// The versions of the files whose content is served.
    fn versions(&self) -> impl Iterator<Item = Version> {
        self.0.iter().filter_map(|probe| match probe.expected {
            Expected::Unchanged(version) => Some(version),
            _ => None,
        })
    }

    /// Gives each symbolic link a probe of its own, and brings all paths into the kernel's cache. It
    /// blocks, and returns whether it has found a link.
    ///
    /// `RESOLVE_CACHED` follows no link whose access time is due for an update, which on a read-only
    /// mount it always is.
    fn resolve_links(&mut self) -> bool {
        let mut links: Vec<Probe> = Vec::new();

        for probe in self.0.iter_mut().filter(|it| !matches!(it.expected, Expected::Link(_))) {
            for link in std::iter::from_fn(|| probe.resolve_first_link()).take(MAX_LINKS) {
                if links.iter().all(|known| known.path != link.path) {
                    links.push(link);
                }
            }
        }

        let has_links = !links.is_empty();
        self.0.append(&mut links);
        has_links
    }
}

impl Probe {
    fn new(path: PathBuf, expected: Expected) -> Self {
        Self { path, expected, encoding: None }
    }

    /// Replaces the first symbolic link in the path by its target, and returns the link's probe.
    fn resolve_first_link(&mut self) -> Option<Self> {
        let ancestors: Vec<_> = self.path.ancestors().collect();
        let link = ancestors.into_iter().rev().find_map(|path| {
            let metadata = fs::symlink_metadata(path).ok().filter(Metadata::is_symlink)?;
            Some(Self::new(path.into(), Expected::Link(Version::of(&metadata))))
        })?;

        let mut resolved = link.path.parent()?.join(fs::read_link(&link.path).ok()?);
        resolved.extend(self.path.strip_prefix(&link.path).ok()?);
        self.path = resolved;
        Some(link)
    }

    fn check(&self) -> Check {
        let mut resolved = self.resolve_cached();
        // A mount anywhere on the machine can spoil one attempt, which would hide a new index file.
        if matches!((resolved, self.expected), (Err(Errno::AGAIN), Expected::NoIndex)) {
            resolved = self.resolve_cached();
        }

        let holds = match (resolved, self.expected) {
            (Ok(now), Expected::Unchanged(version) | Expected::Link(version)) => now == version,
            (Ok(now), Expected::Inode(version)) => now.is_same_inode(version),
            (Ok(now), Expected::Directory | Expected::NoIndex) => now.is_directory,
            (Ok(_), Expected::Absent) => false,
            (Err(_), Expected::NoIndex) => true,
            (Err(Errno::NOENT | Errno::NOTDIR), expected) => matches!(expected, Expected::Absent),
            (Err(_), _) => return Check::Inconclusive,
        };

        if holds { Check::Current } else { Check::Changed }
    }

    /// The version of the file to which the path leads. `O_PATH` opens no device, and asks no file
    /// server.
    fn resolve_cached(&self) -> Result<Version, Errno> {
        // Following a new link is inconclusive, which would hide an index file that is one.
        let mut flags = OFlags::PATH | OFlags::CLOEXEC;
        flags.set(OFlags::NOFOLLOW, matches!(self.expected, Expected::Link(_) | Expected::NoIndex));

        Version::cached(openat2(CWD, &self.path, flags, Mode::empty(), ResolveFlags::CACHED)?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_link_that_the_kernel_does_not_follow_gets_its_own_probe() {
        let name = format!("corelane-probes-{}", std::process::id());
        let dir = std::env::temp_dir().canonicalize().unwrap().join(name);
        fs::create_dir_all(dir.join("v1")).unwrap();
        symlink("v1", dir.join("current")).unwrap();

        let mut probes = Probes(vec![Probe::new(dir.join("current"), Expected::Directory)]);
        assert!(probes.resolve_links());
        assert!(!probes.resolve_links());

        let paths: Vec<_> = probes.0.iter().map(|probe| probe.path.clone()).collect();
        assert_eq!(paths, [dir.join("v1"), dir.join("current")]);

        symlink("v2", dir.join("new")).unwrap();
        fs::rename(dir.join("new"), dir.join("current")).unwrap();
        assert!(!probes.are_current(|_| true));

        fs::remove_dir_all(dir).unwrap();
    }
}
