//! Terminates a shell script that runs as process 1 of a container, like one on the host.
//!
//! An engine sends SIGTERM only to process 1, which the kernel exempts from signals that it does not
//! handle. A shell there neither ends nor passes the signal on. The engine's `--init` is no remedy:
//! the shell would end at once, and the kernel would kill its children without SIGTERM.

use std::fs;
use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::process_handle::ProcessHandle;
use super::process_tree::{self, status_field};

/// Names of the executables of shells.
const SHELLS: [&str; 7] = ["ash", "bash", "busybox", "dash", "ksh", "sh", "zsh"];
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A shell that is process 1 of a container.
pub(super) struct ContainerShell {
    pid: Pid,
    process: ProcessHandle,
}

impl ContainerShell {
    /// Finds the shell that is process 1 of an attempt's container. `tree` is the ID that marks the
    /// attempt's processes. Returns `None` if process 1 is another program, or if the worker cannot
    /// inspect it, as with a remote engine.
    pub(super) fn find(tree: &str) -> Option<Self> {
        let pid = process_tree::marked(|value| value == tree).find(|pid| is_init_shell(*pid))?;
        Some(Self { pid, process: ProcessHandle::open(pid)? })
    }

    /// Sends SIGTERM to the process group of the container's shell. A shell that does not handle
    /// SIGTERM is first suspended, so that it starts no further command, and is killed once its
    /// children have ended.
    pub(super) fn terminate(self) -> io::Result<()> {
        // The shell must not be stopped unless its group can be signalled.
        rustix::process::test_kill_process_group(self.pid)?;
        if self.has_trap() {
            return Ok(kill_process_group(self.pid, Signal::TERM)?);
        }
        self.process.signal(Signal::STOP)?;
        kill_process_group(self.pid, Signal::TERM)?;
        // The task also ends when the container is removed after the grace period.
        tokio::spawn(async move {
            while self.has_running_children() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let _ = self.process.signal(Signal::KILL);
        });
        Ok(())
    }

    fn has_trap(&self) -> bool {
        let masks = ["SigCgt:", "SigIgn:"].map(|name| status_field(self.pid, name));
        let mut masks = masks.iter().flatten().filter_map(|it| u64::from_str_radix(it, 16).ok());
        masks.any(|mask| mask & (1 << (Signal::TERM.as_raw() - 1)) != 0)
    }

    /// Whether a descendant of the container's shell is still running. Zombies do not count:
    /// orphans become children of the shell (PID 1), which cannot reap them while it is suspended.
    fn has_running_children(&self) -> bool {
        let is_running = |pid| status_field(pid, "State:").is_some_and(|it| !it.starts_with('Z'));
        match fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.pid.as_raw_pid())) {
            Ok(list) => {
                list.split(' ').filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).any(is_running)
            }
            // Some kernels lack the list.
            Err(_) => is_running(self.pid),
        }
    }
}

fn is_init_shell(pid: Pid) -> bool {
    let program = fs::read_link(format!("/proc/{}/exe", pid.as_raw_pid())).unwrap_or_default();
    SHELLS.iter().any(|shell| program.ends_with(shell))
        && status_field(pid, "NSpid:").is_some_and(|ids| ids.ends_with("\t1"))
}
