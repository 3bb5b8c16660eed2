//! Signals one process without hitting another one that has reused its ID.

use std::fs;
use std::os::fd::OwnedFd;

use rustix::io::{Errno, Result};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

/// A process that need not be a child of this one.
pub(super) struct ProcessHandle {
    pid: Pid,
    /// `None` before Linux 5.3, and in sandboxes that forbid pidfds.
    pidfd: Option<OwnedFd>,
    /// Identifies the process where a pidfd cannot.
    start_time: u64,
}

impl ProcessHandle {
    /// Returns `None` if the process is gone.
    pub(super) fn open(pid: Pid) -> Option<Self> {
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok();
        Some(Self { pid, pidfd, start_time: start_time(pid)? })
    }

    /// Sends a signal. Fails with `ESRCH` if the process is gone.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        match self.pidfd.as_ref().map(|pidfd| pidfd_send_signal(pidfd, signal)) {
            None | Some(Err(Errno::NOSYS | Errno::PERM)) => {}
            Some(result) => return result,
        }
        if start_time(self.pid) != Some(self.start_time) {
            return Err(Errno::SRCH);
        }
        kill_process(self.pid, signal)
    }
}

/// Field 22 of `/proc/PID/stat`: the clock ticks from the boot to the start of the process.
fn start_time(pid: Pid) -> Option<u64> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    // Field 2 is the name in parentheses, which may contain any byte.
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(after_name).ok()?.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn without_a_pidfd_only_the_original_process_is_signalled() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let ProcessHandle { pid, start_time, .. } =
            ProcessHandle::open(Pid::from_child(&child)).unwrap();
        let predecessor = ProcessHandle { pid, pidfd: None, start_time: start_time - 1 };
        assert_eq!(predecessor.signal(Signal::TERM), Err(Errno::SRCH));
        assert_eq!(ProcessHandle { pid, pidfd: None, start_time }.signal(Signal::KILL), Ok(()));
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    }
}
