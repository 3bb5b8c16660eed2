//! Measures how much of its memory a process, a cgroup or the machine has used.
//!
//! The files stay open, so a reading needs no free descriptor.

#![forbid(unsafe_code)]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// Each of the files is shorter.
const MAX_FILE_BYTES: usize = 8 << 10;
/// In cgroup v1, kernel memory beyond the limit divided by this value is taken for caches, except for
/// that of sockets.
const MAX_KERNEL_DIVISOR: u64 = 16;
/// The kernel's memory for an idle socket: its file, inode and protocol state.
const SOCKET_BYTES: u64 = 5 << 10;
/// The files that limit a cgroup. Above `memory.high`, the kernel all but stops a process.
pub const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The state of a limit of memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryReading {
    /// The limit, without swap.
    pub limit: u64,
    /// The memory that the kernel cannot reclaim, less the swap that is still free.
    pub used: u64,
    /// The resident memory of this process without that of files on disk, and its cgroup's sockets.
    pub own: u64,
    /// The buffers of the cgroup's sockets, if they count against the limit.
    pub sockets: Option<u64>,
    /// The cgroup's pages that are dirty or being written, if the kernel does not limit them.
    pub unwritten: Option<u64>,
}

impl MemoryReading {
    /// The use at which `permille` thousandths of the limit are reached.
    pub fn mark(&self, permille: u64) -> u64 {
        self.limit / 1_000 * permille
    }

    /// The memory of other processes and of the kernel.
    pub fn foreign(&self) -> u64 {
        self.used.saturating_sub(self.own)
    }
}

/// A source of [`MemoryReading`]s.
#[derive(Debug)]
pub struct MemoryGauge {
    status: File,
    meminfo: Option<File>,
    /// The limit of this process alone.
    process_limit: Option<u64>,
    /// The process's cgroup and its ancestors, the innermost first.
    groups: Vec<Group>,
    /// The index of the group with the lowest limit. Beyond `groups`, the machine is the limit.
    binding: AtomicUsize,
    group_limit: AtomicU64,
    may_swap: AtomicBool,
}

#[derive(Debug)]
struct Group {
    directory: PathBuf,
    /// Opened once the group has the lowest limit.
    files: OnceLock<GroupFiles>,
}

#[derive(Debug)]
struct GroupFiles {
    is_v2: bool,
    current: File,
    stat: File,
    /// The kernel's memory, in cgroup v1.
    kernel: Option<File>,
    /// The limit and the use of swap. In cgroup v1, both include the memory.
    swap: Option<(File, File)>,
}

/// The memory of a cgroup that the kernel cannot reclaim.
#[derive(Debug, PartialEq, Eq)]
struct GroupUse {
    total: u64,
    sockets: u64,
    unwritten: Option<u64>,
}

impl MemoryGauge {
    /// Measures this process against `limit`. `None` without `/proc`.
    pub fn of_process(limit: u64) -> Option<Self> {
        Some(Self { process_limit: Some(limit), ..Self::new(Vec::new())? })
    }

    /// Measures the one of the cgroups that has the lowest limit, or else the machine. `directories`
    /// are those of this process, the innermost first. `None` without `/proc`.
    pub fn of_groups(directories: Vec<PathBuf>) -> Option<Self> {
        let group = |directory| Group { directory, files: OnceLock::new() };
        let gauge = Self::new(directories.into_iter().map(group).collect())?;

        gauge.follow_limits();
        Some(gauge)
    }

    fn new(groups: Vec<Group>) -> Option<Self> {
        Some(Self {
            status: File::open("/proc/self/status").ok()?,
            meminfo: File::open("/proc/meminfo").ok(),
            process_limit: None,
            groups,
            binding: AtomicUsize::new(usize::MAX),
            group_limit: AtomicU64::new(0),
            may_swap: AtomicBool::new(false),
        })
    }

    /// Reads the limits of the cgroups again. Without a free descriptor, the old ones stay.
    pub fn follow_limits(&self) {
        let _ = self.try_follow_limits();
    }

    fn try_follow_limits(&self) -> io::Result<()> {
        let mut binding = usize::MAX;
        let mut lowest = crate::total_memory().saturating_sub(1);
        let mut swappiness = None;
        let mut forbids_swap = false;

        // Of equal limits, the outer group reaches its own first.
        for (index, group) in self.groups.iter().enumerate() {
            let setting = |name| setting(&group.directory.join(name));
            for name in LIMIT_FILES {
                if let Some(limit) = setting(name)?.filter(|limit| *limit <= lowest) {
                    binding = index;
                    lowest = limit;
                }
            }

            swappiness = swappiness.or(setting("memory.swappiness")?);
            forbids_swap |= setting("memory.swap.max")? == Some(0);
        }

        if let Some(group) = self.groups.get(binding).filter(|it| it.files.get().is_none()) {
            let files = GroupFiles::open(&group.directory).ok_or(io::ErrorKind::NotFound)?;
            let _ = group.files.set(files);
        }

        // With a swappiness of 0, only the machine as a whole swaps before it kills.
        let swappiness = swappiness.or(setting(Path::new("/proc/sys/vm/swappiness"))?);
        let has_swap = self.meminfo(["SwapTotal:"]).is_some_and(|[total]| total > 0);
        self.may_swap.store(has_swap && !forbids_swap && swappiness != Some(0), Relaxed);
        self.group_limit.store(lowest, Relaxed);
        self.binding.store(binding, Relaxed);
        Ok(())
    }

    /// Whether only the machine limits the memory.
    pub fn is_of_machine(&self) -> bool {
        self.process_limit.is_none() && self.binding_group().is_none()
    }

    fn binding_group(&self) -> Option<&GroupFiles> {
        self.groups.get(self.binding.load(Relaxed))?.files.get()
    }

    fn meminfo<const N: usize>(&self, names: [&str; N]) -> Option<[u64; N]> {
        fields(self.meminfo.as_ref()?, names)
    }

    /// The current state. `None` if a file cannot be read.
    pub fn read(&self) -> Option<MemoryReading> {
        let own = fields(&self.status, ["RssAnon:", "RssShmem:"])?.iter().sum();
        if let Some(limit) = self.process_limit {
            return Some(MemoryReading { limit, used: own, own, sockets: None, unwritten: None });
        }

        let Some(files) = self.binding_group() else {
            let [limit, available, swap] =
                self.meminfo(["MemTotal:", "MemAvailable:", "SwapFree:"])?;
            return Some(MemoryReading {
                limit,
                used: limit.saturating_sub(available + swap),
                own,
                sockets: None,
                unwritten: None,
            });
        };

        let limit = self.group_limit.load(Relaxed);
        let group = files.used(limit, own)?;
        let swap = self.may_swap.load(Relaxed).then(|| self.meminfo(["SwapFree:"])).flatten();
        let free_swap = swap.map_or(0, |[on_machine]| files.free_swap(limit, on_machine));

        let used = group.total.saturating_sub(free_swap);
        let sockets = files.is_v2.then_some(group.sockets);
        Some(MemoryReading {
            limit,
            used,
            own: own + group.sockets,
            sockets,
            unwritten: group.unwritten,
        })
    }
}

impl GroupFiles {
    fn open(directory: &Path) -> Option<Self> {
        let open = |name: &str| File::open(directory.join(name)).ok();
        let is_v2 = directory.join("memory.max").exists();
        let [current, swap_limit, swap_current] = if is_v2 {
            ["memory.current", "memory.swap.max", "memory.swap.current"]
        } else {
            ["memory.usage_in_bytes", "memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes"]
        };

        Some(Self {
            is_v2,
            current: open(current)?,
            stat: open("memory.stat")?,
            kernel: open("memory.kmem.usage_in_bytes"),
            swap: open(swap_limit).zip(open(swap_current)),
        })
    }

    /// The group's statistics can lag, so the `own` memory of this process is their lower bound.
    fn used(&self, limit: u64, own: u64) -> Option<GroupUse> {
        // Version 1 does not tell the kernel's caches from its page tables.
        if !self.is_v2 {
            let names = ["total_rss", "total_shmem", "total_dirty", "total_writeback"];
            let [anonymous, shared, dirty, writeback] = fields(&self.stat, names)?;
            let kernel = self.kernel.as_ref().and_then(number).unwrap_or(0);
            let max_kernel = limit / MAX_KERNEL_DIVISOR + crate::descriptors::peak() * SOCKET_BYTES;

            let total = (anonymous + shared).max(own) + kernel.min(max_kernel);
            return Some(GroupUse { total, sockets: 0, unwritten: Some(dirty + writeback) });
        }

        let names = ["sock", "active_file", "inactive_file", "slab_reclaimable"];
        let [sockets, reclaimable @ ..] = fields(&self.stat, names)?;
        let total = number(&self.current)?.saturating_sub(reclaimable.iter().sum());
        Some(GroupUse { total: total.max(own + sockets), sockets, unwritten: None })
    }

    /// The part of the machine's free swap that the group may use.
    fn free_swap(&self, memory_limit: u64, on_machine: u64) -> u64 {
        let Some((limit, current)) = &self.swap else { return on_machine };
        let swap_room = number(limit).zip(number(current));
        let swap_room = swap_room.map_or(u64::MAX, |(limit, used)| limit.saturating_sub(used));

        let memory_use = if self.is_v2 { None } else { number(&self.current) };
        let memory_room = memory_use.map_or(0, |used| memory_limit.saturating_sub(used));
        swap_room.saturating_sub(memory_room).min(on_machine)
    }
}

/// The number in the file at `path`. `None` if the file is missing, or says `max`.
fn setting(path: &Path) -> io::Result<Option<u64>> {
    use io::ErrorKind::{NotFound, PermissionDenied};

    match fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().parse().ok()),
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => Ok(None),
        Err(error) => Err(error),
    }
}

fn number(file: &File) -> Option<u64> {
    let mut buffer = [0; 32];
    let len = file.read_at(&mut buffer, 0).ok()?;

    str::from_utf8(&buffer[..len]).ok()?.trim().parse().ok()
}

/// The bytes in lines such as `anon 4096` or `MemTotal: 4 kB`; 0 for a line that is missing.
fn fields<const N: usize>(file: &File, names: [&str; N]) -> Option<[u64; N]> {
    let mut buffer = [0; MAX_FILE_BYTES];
    let len = file.read_at(&mut buffer, 0).ok()?;
    let text = String::from_utf8_lossy(&buffer[..len]);

    let mut values = [0; N];
    let mut missing = N;
    for line in text.lines() {
        let Some((name, value)) = line.split_once([' ', '\t']) else { continue };
        let Some(index) = names.iter().position(|wanted| *wanted == name) else { continue };

        let kibibytes = value.strip_suffix(" kB");
        let value: u64 = kibibytes.unwrap_or(value).trim().parse().ok()?;
        values[index] = if kibibytes.is_some() { value << 10 } else { value };

        missing -= 1;
        if missing == 0 {
            break;
        }
    }
    (missing < N).then_some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str, files: &[(&str, &str)]) -> GroupFiles {
        let dir = std::env::temp_dir().join(format!("corelane-{name}-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        files.iter().for_each(|(file, text)| fs::write(dir.join(file), text).unwrap());

        let files = GroupFiles::open(&dir).unwrap();
        fs::remove_dir_all(dir).unwrap();
        files
    }

    #[test]
    fn caches_and_free_swap_are_room_in_cgroup_v2() {
        let stat = "anon 400\nfile 500\nshmem 100\ninactive_file 300\nactive_file 100\n\
                    slab_reclaimable 30\nsock 7\n";
        let files = [
            ("memory.max", "1000\n"),
            ("memory.current", "950\n"),
            ("memory.stat", stat),
            ("memory.swap.max", "70\n"),
            ("memory.swap.current", "20\n"),
        ];
        let files = group("v2", &files);

        assert_eq!(
            files.used(1_000, 0),
            Some(GroupUse { total: 520, sockets: 7, unwritten: None })
        );
        assert_eq!([0, 10, 900].map(|free| files.free_swap(1_000, free)), [0, 10, 50]);
    }

    #[test]
    fn the_swap_limit_of_cgroup_v1_includes_the_memory() {
        let stat = "rss 1\ntotal_rss_huge 9\ntotal_rss 400\ntotal_shmem 100\ntotal_dirty 30\n\
                    total_writeback 50\n";
        let files = [
            ("memory.limit_in_bytes", "1000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.stat", stat),
            ("memory.kmem.usage_in_bytes", "20\n"),
            ("memory.memsw.limit_in_bytes", "1200\n"),
            ("memory.memsw.usage_in_bytes", "950\n"),
        ];
        let files = group("v1", &files);

        let unwritten = Some(80);
        assert_eq!(files.used(1_000, 0), Some(GroupUse { total: 520, sockets: 0, unwritten }));
        assert_eq!(files.free_swap(1_000, 900), 150);
    }

    #[test]
    fn the_gauge_follows_the_lowest_limit_on_its_path() {
        let outer = std::env::temp_dir().join(format!("corelane-path-{}", std::process::id()));
        let inner = outer.join("inner");
        fs::create_dir_all(&inner).unwrap();
        for directory in [&outer, &inner] {
            let files = [("memory.max", "max"), ("memory.current", "0"), ("memory.stat", "sock 0")];
            files.iter().for_each(|(file, text)| fs::write(directory.join(file), text).unwrap());
        }

        let gauge = MemoryGauge::of_groups(vec![inner.clone(), outer.clone()]).unwrap();
        let limit_after = |file: PathBuf, value: &str| {
            fs::write(file, value).unwrap();
            gauge.follow_limits();
            gauge.read().unwrap().limit
        };

        assert!(gauge.is_of_machine());
        assert_eq!(limit_after(outer.join("memory.max"), "3000"), 3_000);
        assert_eq!(limit_after(inner.join("memory.high"), "2000"), 2_000);
        assert_eq!(limit_after(inner.join("memory.high"), "max"), 3_000);
        fs::remove_dir_all(&outer).unwrap();
    }
}
