//! Finds a thread of a running process, and makes its system calls fail.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::eventually;
use super::http_node::Folder;

/// The system calls in which event loops wait. `?` marks one that only some architectures have.
const WAITS: &str = "io_uring_enter,epoll_pwait,?epoll_wait";

/// Waits until the process `pid` has a thread named `name`, and returns the thread's ID.
#[track_caller]
pub fn find(pid: u32, name: &str) -> u32 {
    let mut found = None;
    eventually(&format!("the thread {name} runs"), Duration::from_secs(20), || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("threads").flatten();
        let named = tasks.filter(|task| {
            fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
        });
        // A thread has the name of its creator until it sets its own.
        found = named.filter_map(|task| task.file_name().to_str()?.parse().ok()).min();
        found.is_some()
    });
    found.expect("a thread")
}

/// An `strace` that injects errors into a process until it is dropped.
pub struct FailingWaits {
    strace: Child,
    dir: Folder,
}

impl FailingWaits {
    /// Makes the next `count` waits of a thread fail with `errno`, such as `ENOMEM`.
    #[track_caller]
    pub fn inject(pid: u32, thread: &str, errno: &str, count: u16) -> Self {
        crate::needs_root();
        let no_core = Rlimit { current: Some(0), maximum: Some(0) };
        prlimit(Pid::from_raw(pid as i32), Resource::Core, no_core).expect("prlimit");
        let (dir, mut strace) = (Folder::new(), Command::new("strace"));
        strace.args(["-qq", "-p", &find(pid, thread).to_string(), "-o"]).arg(dir.path("trace"));
        strace.arg(format!("--trace={WAITS}"));
        strace.arg(format!("--inject={WAITS}:error={errno}:when=1..{count}"));
        Self { strace: strace.spawn().expect("strace"), dir }
    }

    /// Makes each start of a thread fail, as at the host's limit of threads. Returns once
    /// `thread` is affected.
    #[track_caller]
    pub fn refuse_new_threads(pid: u32, thread: &str) -> Self {
        crate::needs_root();
        let status = format!("/proc/{pid}/task/{}/status", find(pid, thread));
        let (dir, mut strace) = (Folder::new(), Command::new("strace"));
        strace.args(["-qq", "-f", "-p", &pid.to_string(), "-o"]).arg(dir.path("trace"));
        strace.args(["--trace=clone,clone3", "--inject=clone,clone3:error=EAGAIN"]);
        let fault = Self { strace: strace.spawn().expect("strace"), dir };
        eventually("strace is attached", Duration::from_secs(20), || {
            !fs::read_to_string(&status).expect("it runs").contains("TracerPid:\t0\n")
        });
        fault
    }

    /// The number of calls that have failed so far.
    pub fn count(&self) -> usize {
        fs::read_to_string(self.dir.path("trace")).unwrap_or_default().matches("INJECTED").count()
    }
}

impl Drop for FailingWaits {
    fn drop(&mut self) {
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}
