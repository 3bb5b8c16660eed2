//! Resource limits of commands, with cgroup v2 if its controllers are available, otherwise v1.
//!
//! A command enters its cgroups before `exec`, so that all its children are in them.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, io};

use documents::schedule::spec::Limits;

/// The `tracing` target of this module. It must stay stable, because users' log filters and JSON
/// log consumers depend on it.
const LOG_TARGET: &str = "controlplane::jobs::worker::control_group";

/// The CPU quota period, in microseconds.
const PERIOD: u64 = 100_000;
/// Number of attempts to remove a cgroup, whose processes may still be exiting.
const ROUNDS: u32 = 50;
/// Number of attempts to move the node's processes into a leaf cgroup, since they may fork
/// meanwhile.
const MOVES: u32 = 10;
/// Name of the leaf cgroup that the node moves itself into, because in cgroup v2 a cgroup with
/// processes cannot enable controllers for its children.
const NODE: &str = "corelane-node";

/// One resource limit: its cgroup controller, and the control file and value that set it in cgroup
/// v2 (`unified`) and in v1 (`separate`).
struct Setting {
    controller: &'static str,
    unified: (&'static str, String),
    separate: (&'static str, String),
}

/// The cgroups of one attempt. They are removed on drop.
#[derive(Debug)]
pub(super) struct ControlGroup {
    pub(super) dirs: Vec<PathBuf>,
}

impl ControlGroup {
    /// Creates the cgroups of an attempt with the given name and limits.
    pub(super) fn create(name: &str, limits: &Limits) -> Result<Self, String> {
        let settings = settings(limits);
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let group = unified(name, &settings, &own, &mounts).or_else(|reason| {
            separate(name, &settings, &own, &mounts)
                .map_err(|error| format!("{error}; cgroup v2: {reason}"))
        })?;
        limits.memory.into_iter().for_each(|bytes| group.forbid_swap(bytes));
        Ok(group)
    }

    /// Disables swap for the cgroup, since a memory limit does not count it. The control files
    /// exist only where the kernel accounts for swap.
    fn forbid_swap(&self, memory: u64) {
        for dir in &self.dirs {
            for (file, bytes) in [("memory.swap.max", 0), ("memory.memsw.limit_in_bytes", memory)] {
                let file = dir.join(file);
                if file.exists()
                    && let Err(error) = fs::write(&file, bytes.to_string())
                {
                    tracing::warn!(target: LOG_TARGET,
                        "a command may use swap beyond its limit: {}: {error}",
                        file.display()
                    );
                }
            }
        }
    }

    /// Whether the OOM killer has killed a process in the cgroup.
    pub(super) fn was_out_of_memory(&self) -> bool {
        self.dirs.iter().any(|dir| oom_kills(dir).is_some_and(|count| count > 0))
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        self.dirs.iter().for_each(|dir| remove(dir, ROUNDS));
    }
}

fn remove(dir: &Path, rounds: u32) {
    let mut removed = fs::remove_dir(dir);
    for _ in 0..rounds {
        if removed.is_ok() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
        removed = fs::remove_dir(dir);
    }
    if let Err(error) = removed {
        tracing::warn!(target: LOG_TARGET, "{} stays: {error}", dir.display());
    }
}

/// Removes the attempts' cgroups that a killed node has left behind. `mark` is the ID that
/// identifies this worker's processes.
pub(super) fn remove_left_over(mark: &str) {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let begin = name_of(mark);
    let separate = ["memory", "cpu", "pids"];
    let separate = separate.iter().filter_map(|it| separate_parent(it, &own, &mounts));
    for parent in unified_parents(&own, &mounts).into_iter().chain(separate) {
        for group in fs::read_dir(parent).into_iter().flatten().flatten() {
            if group.file_name().to_str().is_some_and(|name| name.starts_with(&begin)) {
                // Its processes were just killed, and may take a while to exit.
                remove(&group.path(), 20 * ROUNDS);
            }
        }
    }
}

/// The lowest memory limit among the control groups of this process, as in a container.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    lowest_memory_limit(&read("/proc/self/cgroup"), &read("/proc/self/mounts"))
}

/// The directory of the control group that has the [`memory_limit`], if that is below the memory of
/// the machine.
fn memory_group() -> Option<PathBuf> {
    let limits = memory_limits(&read("/proc/self/cgroup"), &read("/proc/self/mounts"));

    // Of equal limits, the outer group reaches its own first.
    let (limit, file) = limits.into_iter().rev().min_by_key(|(limit, _)| *limit)?;
    file.parent().filter(|_| limit < host_info::total_memory()).map(Path::to_owned)
}

/// The directories of this process's control group and of its ancestors, the innermost first.
#[must_use]
pub fn memory_groups() -> Vec<PathBuf> {
    groups_of(&read("/proc/self/cgroup"), &read("/proc/self/mounts"))
}

/// The number of processes that the OOM killer has ended in the [`memory_group`].
pub(super) fn node_oom_kills() -> Option<u64> {
    static GROUP: LazyLock<Option<PathBuf>> = LazyLock::new(memory_group);

    oom_kills(GROUP.as_deref()?)
}

fn oom_kills(group: &Path) -> Option<u64> {
    ["memory.events", "memory.oom_control"].into_iter().find_map(|file| {
        let text = read(group.join(file));
        let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "))?;
        count.trim().parse().ok()
    })
}

/// Whether the kernel kills all processes of this one's control group together.
pub(super) fn is_killed_as_group() -> bool {
    let groups = unified_parents(&read("/proc/self/cgroup"), &read("/proc/self/mounts"));
    groups.iter().any(|group| read(group.join("memory.oom.group")).trim() == "1")
}

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn lowest_memory_limit(own: &str, mounts: &str) -> Option<u64> {
    memory_limits(own, mounts).into_iter().map(|(limit, _)| limit).min()
}

fn groups_of(own: &str, mounts: &str) -> Vec<PathBuf> {
    let separate = separate_parent("memory", own, mounts).unwrap_or_default();
    let separate = separate.ancestors().filter(|group| group.is_absolute());

    unified_parents(own, mounts).into_iter().chain(separate.map(Path::to_owned)).collect()
}

/// Each memory limit of a process with its file, the innermost first.
fn memory_limits(own: &str, mounts: &str) -> Vec<(u64, PathBuf)> {
    groups_of(own, mounts)
        .into_iter()
        .flat_map(|group| host_info::memory::LIMIT_FILES.map(|name| group.join(name)))
        .filter_map(|file| Some((read(&file).trim().parse().ok()?, file)))
        .collect()
}

/// The name of an attempt's cgroups. `tree` is the ID that marks the attempt's processes.
pub(super) fn name_of(tree: &str) -> String {
    format!("corelane-{tree}")
}

/// Moves this process into a cgroup.
pub(super) fn enter(dir: &Path) -> io::Result<()> {
    // PID 0 means the writing process.
    fs::write(dir.join("cgroup.procs"), "0")
}

fn settings(limits: &Limits) -> Vec<Setting> {
    let mut settings = Vec::new();
    if let Some(bytes) = limits.memory {
        let value = bytes.to_string();
        settings.push(Setting {
            controller: "memory",
            unified: ("memory.max", value.clone()),
            separate: ("memory.limit_in_bytes", value),
        });
    }
    if let Some(thousandths) = limits.cpu {
        let quota = u64::from(thousandths) * PERIOD / 1_000;
        settings.push(Setting {
            controller: "cpu",
            unified: ("cpu.max", format!("{quota} {PERIOD}")),
            separate: ("cpu.cfs_quota_us", quota.to_string()),
        });
    }
    if let Some(processes) = limits.processes {
        let value = processes.to_string();
        settings.push(Setting {
            controller: "pids",
            unified: ("pids.max", value.clone()),
            separate: ("pids.max", value),
        });
    }
    settings
}

/// Creates a v2 cgroup under this process's own cgroup or the nearest ancestor that allows it. If
/// none does, returns the first error.
fn unified(
    name: &str,
    settings: &[Setting],
    own: &str,
    mounts: &str,
) -> Result<ControlGroup, String> {
    let mut refused = None;
    for parent in unified_parents(own, mounts) {
        match unified_in(&parent, name, settings) {
            Ok(group) => return Ok(group),
            Err(error) => _ = refused.get_or_insert(format!("{}: {error}", parent.display())),
        }
    }
    Err(refused.unwrap_or_else(|| "the system has none".into()))
}

fn unified_in(parent: &Path, name: &str, settings: &[Setting]) -> io::Result<ControlGroup> {
    enable(parent, settings)?;
    let dir = parent.join(name);
    fs::create_dir(&dir)?;
    // Dropping the group removes it if a limit cannot be set.
    let group = ControlGroup { dirs: vec![dir.clone()] };
    for Setting { unified: (file, value), .. } in settings {
        fs::write(dir.join(file), value)?;
    }
    Ok(group)
}

/// Enables the controllers of `settings` for the children of the cgroup `parent`. Since cgroup v2
/// forbids that for a cgroup with processes, the node's processes are first moved into a leaf.
fn enable(parent: &Path, settings: &[Setting]) -> io::Result<()> {
    let file = parent.join("cgroup.subtree_control");
    let there = fs::read_to_string(&file)?;
    let has = |controller: &str| there.split_whitespace().any(|it| it == controller);
    let missing = settings.iter().map(|setting| setting.controller).filter(|it| !has(it));
    let missing: Vec<_> = missing.map(|controller| format!("+{controller}")).collect();
    if missing.is_empty() {
        return Ok(());
    }
    for _ in 0..MOVES {
        match fs::write(&file, missing.join(" ")) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && is_own(parent) => {
                move_processes(parent)?;
            }
            done => return done,
        }
    }
    fs::write(&file, missing.join(" "))
}

fn processes(group: &Path) -> Vec<u32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Whether a cgroup holds only the node and its descendants, as under systemd or in a container.
fn is_own(group: &Path) -> bool {
    let parent = |process: u32| -> Option<u32> {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
    };
    // After an upgrade, the previous process of the node may still drain in the group.
    let previous = std::env::var("CORELANE_UPGRADE_FROM").ok().and_then(|pid| pid.parse().ok());
    let is_node = |process: u32| process == std::process::id() || Some(process) == previous;
    let mut ancestors = processes(group).into_iter().map(|process| {
        std::iter::successors(Some(process), |process| parent(*process)).any(is_node)
    });
    ancestors.all(|is_own| is_own)
}

/// Moves the processes of a cgroup into its child [`NODE`].
fn move_processes(group: &Path) -> io::Result<()> {
    let own = group.join(NODE);
    fs::create_dir_all(&own)?;
    for process in processes(group) {
        match fs::write(own.join("cgroup.procs"), process.to_string()) {
            // The process has exited.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => {}
            done => done?,
        }
    }
    Ok(())
}

/// Creates one v1 cgroup per controller.
fn separate(
    name: &str,
    settings: &[Setting],
    own: &str,
    mounts: &str,
) -> Result<ControlGroup, String> {
    let mut group = ControlGroup { dirs: Vec::new() };
    for Setting { controller, separate: (file, value), .. } in settings {
        let failed =
            |reason: &dyn std::fmt::Display| format!("control group of {controller}: {reason}");
        let parent = separate_parent(controller, own, mounts);
        let dir = parent.ok_or_else(|| failed(&"the system has none"))?.join(name);
        fs::create_dir_all(&dir).map_err(|error| failed(&error))?;
        group.dirs.push(dir.clone());
        fs::write(dir.join(file), value).map_err(|error| failed(&error))?;
    }
    Ok(group)
}

/// The mount point of cgroup v2.
fn unified_mount(mounts: &str) -> Option<PathBuf> {
    let mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let mut mounts = mounts.filter(|words| words.get(2) == Some(&"cgroup2"));
    mounts.next().map(|words| words[1].into())
}

/// The candidate parents of a new v2 cgroup, the nearest first.
fn unified_parents(own: &str, mounts: &str) -> Vec<PathBuf> {
    let path = own.lines().find_map(|line| line.strip_prefix("0::/"));
    let Some((mount, path)) = unified_mount(mounts).zip(path) else { return Vec::new() };
    let path = Path::new(path);
    // The node may already have moved into its leaf.
    let path = if path.ends_with(NODE) { path.parent().unwrap_or(path) } else { path };
    let own = mount.join(path);
    let parents = own.ancestors().take_while(|parent| parent.starts_with(&mount));
    parents.filter(|parent| parent.is_dir()).map(Path::to_owned).collect()
}

/// The parent of new v1 cgroups of a controller: the node's own cgroup.
fn separate_parent(controller: &str, own: &str, mounts: &str) -> Option<PathBuf> {
    let has = |list: &str| list.split(',').any(|it| it == controller);
    let mount =
        mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>()).find_map(|words| {
            let [_, mount, "cgroup", options, ..] = words[..] else { return None };
            has(options).then(|| PathBuf::from(mount))
        })?;
    let path = own.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        parts.next().filter(|controllers| has(controllers)).and(parts.next())
    });
    let own = mount.join(path.unwrap_or_default().trim_start_matches('/'));
    Some(if own.is_dir() { own } else { mount })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_memory_limit_of_all_ancestors_counts() {
        let mount = std::env::temp_dir().join(format!("corelane-limit-{}", net::runtime::random()));
        fs::create_dir_all(mount.join("a/b")).unwrap();
        let mounts = format!("cgroup2 {} cgroup2 rw 0 0", mount.display());
        fs::write(mount.join("a/b/memory.max"), "max\n").unwrap();
        assert_eq!(lowest_memory_limit("0::/a/b", &mounts), None);
        fs::write(mount.join("a/memory.max"), "2000\n").unwrap();
        fs::write(mount.join("memory.max"), "3000\n").unwrap();
        assert_eq!(lowest_memory_limit("0::/a/b", &mounts), Some(2_000));
        fs::remove_dir_all(mount).unwrap();
    }

    #[test]
    fn oom_kills_are_read_from_either_version_of_cgroups() {
        let name = format!("corelane-oom-{}", net::runtime::random());
        let group = Folder(std::env::temp_dir().join(name));
        fs::create_dir_all(&group.0).unwrap();
        assert_eq!(oom_kills(&group.0), None);

        fs::write(group.0.join("memory.oom_control"), "oom_kill_disable 0\noom_kill 2\n").unwrap();
        assert_eq!(oom_kills(&group.0), Some(2));

        fs::write(group.0.join("memory.events"), "oom 7\noom_kill 3\n").unwrap();
        assert_eq!(oom_kills(&group.0), Some(3));
    }

    struct Folder(PathBuf);

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    /// Tests cgroup v2 with the file layout of a node that systemd has started.
    #[test]
    fn cgroup_v2() {
        let name = format!("corelane-groups-{}", net::runtime::random());
        let root = Folder(std::env::temp_dir().join(name));
        let service = root.0.join("system.slice/corelane.service");
        fs::create_dir_all(&service).unwrap();
        let control = service.join("cgroup.subtree_control");
        let mounts = format!("cgroup2 {} cgroup2 rw 0 0\n", root.0.display());
        let limits = Limits { memory: Some(1 << 20), cpu: Some(500), ..Limits::default() };
        for own in ["", "/corelane-node"] {
            fs::write(&control, "memory").unwrap();
            let own = format!("1:cpu:/\n0::/system.slice/corelane.service{own}\n");
            let group = unified("one", &settings(&limits), &own, &mounts).unwrap();
            assert_eq!(group.dirs, [service.join("one")]);
            let text = |file: &str| fs::read_to_string(service.join("one").join(file)).unwrap();
            assert_eq!(
                (text("memory.max"), text("cpu.max")),
                ("1048576".into(), "50000 100000".into())
            );
            assert_eq!(fs::read_to_string(&control).unwrap(), "+cpu", "the other one is there");
            std::mem::forget(group); // plain files would make its rmdir fail
            fs::remove_dir_all(service.join("one")).unwrap();
        }
        fs::write(service.join("cgroup.procs"), format!("{}\n", std::process::id())).unwrap();
        assert!(is_own(&service));
        move_processes(&service).unwrap();
        assert_eq!(processes(&service.join(NODE)), [std::process::id()]);
        fs::write(service.join("cgroup.procs"), "1\n").unwrap();
        assert!(!is_own(&service), "somebody else's");
        fs::remove_file(control).unwrap();
        let refused =
            unified("one", &settings(&limits), "0::/system.slice/corelane.service", &mounts);
        assert!(refused.unwrap_err().contains("corelane.service: "));
    }
}
