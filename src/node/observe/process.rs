//! The resources of this process, and the standard `process_*` metrics of Prometheus clients.

use std::fs;
use std::path::Path;

use controlplane::admin::exposition::Page;
use controlplane::stats::Usage;
use host_info::{Resource, rlimit};

/// The fields of `/proc/self/stat` that metrics use.
#[derive(Debug, Default, PartialEq, Eq)]
struct ProcessStat {
    cpu_ticks: u64,
    threads: u64,
    /// The start of the process, in ticks since the machine has booted.
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl ProcessStat {
    fn read() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/self/stat").ok()?)
    }

    /// Parses the line of proc_pid_stat(5). Its second field, the program's name, can hold spaces.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }

    fn resident_bytes(&self) -> u64 {
        self.resident_pages * rustix::param::page_size() as u64
    }
}

/// The resident memory of this process; 0 without `/proc`.
pub(super) fn resident_bytes() -> u64 {
    ProcessStat::read().map_or(0, |stat| stat.resident_bytes())
}

/// The use of the file system that holds `path`. Blocks that are reserved for root do not count.
pub(super) fn disk_usage(path: &Path) -> Option<Usage> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let used_bytes = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    Some(Usage { used_bytes, limit_bytes: used_bytes.saturating_add(free_bytes) })
}

/// The inodes in use on the file system that holds `path`, and their total.
pub(super) fn inode_usage(path: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    Some((disk.f_files.saturating_sub(disk.f_ffree), disk.f_files))
}

fn open_descriptors() -> Option<u64> {
    // From Linux 6.2 on, the directory's size is the count. Listing it takes long with many clients.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}

fn boot_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}

/// Writes the `process_*` metrics. One whose source cannot be read has no sample.
pub(crate) fn show_metrics(page: &mut Page) {
    let (stat, ticks) = (ProcessStat::read(), rustix::param::clock_ticks_per_second() as f64);
    let of_stat = |read: fn(&ProcessStat) -> u64| stat.as_ref().map(|stat| read(stat) as f64);
    let started = of_stat(|it| it.start_ticks).zip(boot_time()).map(|(it, boot)| boot + it / ticks);
    for (name, help, value) in [
        (
            "cpu_seconds_total",
            "User and system CPU time of the process.",
            of_stat(|it| it.cpu_ticks).map(|cpu| cpu / ticks),
        ),
        (
            "resident_memory_bytes",
            "Resident memory of the process.",
            of_stat(ProcessStat::resident_bytes),
        ),
        ("virtual_memory_bytes", "Virtual memory of the process.", of_stat(|it| it.virtual_bytes)),
        ("threads", "Threads of the process.", of_stat(|it| it.threads)),
        ("start_time_seconds", "Start of the process, in Unix time.", started),
        ("open_fds", "Open file descriptors.", open_descriptors().map(|count| count as f64)),
        (
            "max_fds",
            "Limit of open file descriptors.",
            rlimit(Resource::Nofile).current.map(|it| it as f64),
        ),
    ] {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        page.family(&format!("process_{name}"), kind, help);
        value.into_iter().for_each(|value| page.sample("", &[], value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_program_may_look_like_fields() {
        let numbers: Vec<String> = (4..=52).map(|number| number.to_string()).collect();
        let stat = ProcessStat::parse(&format!("7 (a) 1 (b) S {}\n", numbers.join(" ")));
        let expected = ProcessStat {
            cpu_ticks: 29,
            threads: 20,
            start_ticks: 22,
            virtual_bytes: 23,
            resident_pages: 24,
        };
        assert_eq!(stat, Some(expected));
    }
}
