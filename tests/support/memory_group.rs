//! A memory cgroup for tests in which the kernel kills a node that exceeds its limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::{Options, comes_about};

const MOUNT: &str = "/sys/fs/cgroup";

/// A cgroup without swap, which stands for a container. It is removed on drop, so it must outlive its
/// nodes. Files on a tmpfs count as its memory.
pub struct MemoryGroup {
    dir: PathBuf,
}

impl MemoryGroup {
    /// Creates a cgroup of version 1 or 2 with a limit of `mebibytes`.
    pub fn new(mebibytes: u64) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        crate::needs_root();

        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = parent().join(format!("corelane-test-{}-{number}", std::process::id()));
        fs::create_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        let group = Self { dir };

        let limit = (mebibytes << 20).to_string();
        if group.dir.join("memory.max").exists() {
            group.set("memory.max", &limit);
            group.set_if_present("memory.swap.max", "0");
        } else {
            group.set("memory.limit_in_bytes", &limit);
            group.set_if_present("memory.memsw.limit_in_bytes", &limit);
        }
        group
    }

    /// Raises the limit to `mebibytes`.
    pub fn raise_limit(&self, mebibytes: u64) {
        let limit = (mebibytes << 20).to_string();

        // In version 1, the limit that includes swap must never be the lower one.
        for file in ["memory.max", "memory.memsw.limit_in_bytes", "memory.limit_in_bytes"] {
            self.set_if_present(file, &limit);
        }
    }

    /// Lowers the limit to `mebibytes`, into which the group's anonymous memory must fit.
    pub fn lower_limit(&self, mebibytes: u64) {
        let limit = (mebibytes << 20).to_string();

        for file in ["memory.max", "memory.limit_in_bytes", "memory.memsw.limit_in_bytes"] {
            let path = self.dir.join(file);

            // Version 1 refuses while it cannot reclaim enough pages of files.
            let is_set = || !path.exists() || fs::write(&path, &limit).is_ok();
            assert!(comes_about(Duration::from_secs(60), is_set), "{}", path.display());
        }
    }

    /// Makes a node start in this group.
    pub fn confine(&self, options: Options) -> Options {
        Options { cgroup: Some(self.dir.clone()), ..options }
    }

    /// The number of processes that the kernel has killed for lack of memory.
    pub fn kills(&self) -> u64 {
        let count = ["memory.events", "memory.oom_control"].into_iter().find_map(|file| {
            let text = fs::read_to_string(self.dir.join(file)).ok()?;
            text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
        });
        count.expect("the kernel counts its kills")
    }

    /// The memory of the group's processes that is not in files on disk.
    pub fn anonymous_bytes(&self) -> u64 {
        let stat = fs::read_to_string(self.dir.join("memory.stat")).expect("the group exists");
        let fields = stat.lines().filter_map(|line| line.split_once(' '));

        fields
            .filter(|(name, _)| ["rss", "anon", "shmem", "sock"].contains(name))
            .map(|(_, bytes)| bytes.parse::<u64>().expect("a number"))
            .sum()
    }

    fn set(&self, file: &str, value: &str) {
        let path = self.dir.join(file);
        fs::write(&path, value).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }

    /// The files for swap are missing if the kernel does not account for it.
    fn set_if_present(&self, file: &str, value: &str) {
        if self.dir.join(file).exists() {
            self.set(file, value);
        }
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        if std::thread::panicking() && self.dir.join("memory.stat").exists() {
            eprintln!("the kernel has killed {} processes in {}", self.kills(), self.dir.display());
        }

        // A process stays in its group for a moment after it has ended.
        comes_about(Duration::from_secs(10), || fs::remove_dir(&self.dir).is_ok());
    }
}

/// The nearest cgroup of this process whose children can have a memory limit.
fn parent() -> PathBuf {
    let own = fs::read_to_string("/proc/self/cgroup").expect("the cgroups of this process");
    let path_of = |controller: &str| {
        own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|it| it == controller).then_some(path)
        })
    };

    let found = if let Some(path) = path_of("memory") {
        // A container may see only its own group, at the root of the mount.
        let group = Path::new(MOUNT).join("memory").join(path);
        group.ancestors().find(|dir| dir.join("memory.limit_in_bytes").exists()).map(Path::to_owned)
    } else {
        let group = Path::new(MOUNT).join(path_of("").expect("a cgroup of version 2"));
        group.ancestors().find(|dir| delegates_memory(dir)).map(Path::to_owned)
    };
    found.expect("this test needs a cgroup whose children have the memory controller")
}

fn delegates_memory(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.subtree_control"))
        .is_ok_and(|controllers| controllers.split_whitespace().any(|it| it == "memory"))
}
