//! Counts a process's system calls with `perf stat`.
//!
//! Counting slows down every call, so it needs a separate run whose timings are discarded.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// Time allowed for perf to attach.
const ATTACH: Duration = Duration::from_millis(300);
const EVENT: &str = "raw_syscalls:sys_enter";

/// Checks that perf can count system calls here, before minutes are spent on runs.
///
/// # Errors
/// Returns the reason why it cannot.
pub(crate) fn check_counting() -> Result<(), String> {
    let output = Command::new("perf")
        .args(["stat", "-x", ",", "-e", EVENT, "--", "true"])
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("perf: {error} (apt-get install linux-perf)"))?;
    let perf_output = String::from_utf8_lossy(&output.stderr);
    let counted = output.status.success() && count(&perf_output).is_some();
    counted.then_some(()).ok_or_else(|| {
        let first = perf_output.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
        format!("perf: {first} (it needs root)")
    })
}

/// Extracts the count from perf's output.
fn count(perf_output: &str) -> Option<u64> {
    perf_output.lines().find(|line| line.contains(EVENT))?.split(',').next()?.parse().ok()
}

/// A running `perf stat`, stopped by [`Self::finish`].
pub(super) struct SystemCalls(Child);

impl SystemCalls {
    /// Starts counting the system calls of all threads of a process.
    pub(super) fn count(pid: u32) -> Result<Self, String> {
        let child = Command::new("perf")
            .args(["stat", "-x", ",", "-e", EVENT, "-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("perf: {error}"))?;
        std::thread::sleep(ATTACH);
        Ok(Self(child))
    }

    /// Stops counting and returns the total.
    pub(super) fn finish(mut self) -> Result<u64, String> {
        let failed = |reason: &str| format!("perf: {reason}");
        // An error means that perf has already exited, which its output explains.
        let _ = kill_process(Pid::from_child(&self.0), Signal::INT);
        let mut perf_output = String::new();
        if let Some(mut output) = self.0.stderr.take() {
            output.read_to_string(&mut perf_output).map_err(|error| failed(&error.to_string()))?;
        }
        self.0.wait().map_err(|error| failed(&error.to_string()))?;
        count(&perf_output).ok_or_else(|| failed(perf_output.trim()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_count() {
        assert_eq!(count("note\n1234,,raw_syscalls:sys_enter,5,100.00,,\n"), Some(1234));
        assert_eq!(count("<not counted>,,raw_syscalls:sys_enter,0,0.00,,\n"), None);
        assert_eq!(count("no permission"), None);
    }
}
