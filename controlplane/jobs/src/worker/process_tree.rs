//! Finds and kills all processes of an attempt.
//!
//! They are found by their process group, and by an inherited environment variable: a daemon leaves
//! the group but keeps the variable.

use std::fs;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, waitpgid,
};

use super::process_handle::ProcessHandle;

/// The environment variable that marks the processes of an attempt.
pub(super) const VARIABLE: &str = "CORELANE_PROCESS_TREE";
/// Maximum scans of /proc, which are repeated because processes may fork meanwhile.
const ROUNDS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(1);

/// Sends SIGTERM to a process group.
pub(super) fn terminate_group(group: Pid) {
    // The group may already be gone.
    let _ = kill_process_group(group, Signal::TERM);
}

/// Whether a group whose leader has exited still has processes.
pub(super) fn is_left(group: Pid) -> bool {
    reap(group);
    test_kill_process_group(group) != Err(Errno::SRCH)
}

/// Reaps the orphans of a group whose leader has exited. They would stay zombies if this process is
/// PID 1, as in a container.
pub(super) fn reap(group: Pid) {
    while let Ok(Some(_)) = waitpgid(group, WaitOptions::NOHANG) {}
}

/// Blocks until all children in a group have ended, and reaps them.
pub(super) fn wait_for_group(group: Pid) {
    while waitpgid(group, WaitOptions::empty()).is_ok() {}
}

/// Sends SIGKILL to a process group.
pub(super) fn kill_group(group: Pid) {
    let _ = kill_process_group(group, Signal::KILL);
}

/// Kills all processes whose [`VARIABLE`] satisfies `is_target`.
pub(super) fn kill_marked(is_target: impl Fn(&str) -> bool) {
    for _ in 0..ROUNDS {
        if !kill_found(&is_target) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

/// The processes whose [`VARIABLE`] satisfies `is_target`.
pub(super) fn marked(is_target: impl Fn(&str) -> bool) -> impl Iterator<Item = Pid> {
    all_processes().filter(move |pid| is_marked(*pid, &is_target))
}

/// Kills each process whose command line satisfies `is_target`, and its descendants.
pub(super) fn kill_by_command_line(is_target: impl Fn(&[&str]) -> bool) {
    let matches = |pid: &Pid| {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_pid()));
        line.is_ok_and(|line| is_target(&line.split('\0').collect::<Vec<_>>()))
    };
    let mut pending: Vec<Pid> = all_processes().filter(matches).collect();
    let mut stopped = Vec::new();
    // A stopped process starts no further child, and does not free the IDs of its children.
    while let Some(pid) = pending.pop() {
        if kill_process(pid, Signal::STOP).is_ok() {
            stopped.push(pid);
            pending.extend(all_processes().filter(|child| parent(*child) == Some(pid)));
        }
    }
    stopped.into_iter().rev().for_each(|pid| _ = kill_process(pid, Signal::KILL));
}

fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

fn parent(pid: Pid) -> Option<Pid> {
    Pid::from_raw(status_field(pid, "PPid:")?.parse().ok()?)
}

/// The value of the line that begins with `name` in `/proc/PID/status`.
pub(super) fn status_field(pid: Pid, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_pid())).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

fn is_marked(pid: Pid, is_target: &impl Fn(&str) -> bool) -> bool {
    let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_pid())).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|variable| {
        let variable = std::str::from_utf8(variable).unwrap_or_default();
        let value = variable.strip_prefix(VARIABLE).and_then(|rest| rest.strip_prefix('='));
        value.is_some_and(is_target)
    })
}

/// Scans /proc once, and returns whether any process matched.
fn kill_found(is_target: &impl Fn(&str) -> bool) -> bool {
    let mut found = false;
    for pid in marked(is_target) {
        found = true;
        // The ID may have been reused since the scan.
        if let Some(process) = ProcessHandle::open(pid).filter(|_| is_marked(pid, is_target))
            && let Err(error) = process.signal(Signal::KILL)
            && error != Errno::SRCH
        {
            tracing::warn!("process {pid:?} of a job cannot be ended: {error}");
        }
    }
    found
}
