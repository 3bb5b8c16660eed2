//! Finds and kills all processes of an attempt.
//!
//! They are found by their process group, and by an inherited environment variable: a daemon leaves
//! the group but keeps the variable.

use std::fs;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group, pidfd_open,
    pidfd_send_signal, test_kill_process_group, waitpgid,
};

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
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    pids.filter(move |pid| is_marked(*pid, &is_target))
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
        // A pidfd keeps the signal from hitting a process that reuses the PID.
        let killed = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(process) if is_marked(pid, is_target) => pidfd_send_signal(process, Signal::KILL),
            Err(Errno::NOSYS) => kill_process(pid, Signal::KILL),
            _ => Ok(()),
        };
        if let Err(error) = killed
            && error != Errno::SRCH
        {
            tracing::warn!("process {pid:?} of a job cannot be ended: {error}");
        }
    }
    found
}
