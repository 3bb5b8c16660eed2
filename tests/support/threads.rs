//! Finds a thread of a running process, and makes its waits for events fail.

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

/// An `strace` that injects errors into one thread until it is dropped.
pub struct FailingWaits {
    strace: Child,
    dir: Folder,
}

impl FailingWaits {
    /// Makes the next `count` waits of a thread fail with `errno`, such as `ENOMEM`.
    #[track_caller]
    pub fn inject(pid: u32, thread: &str, errno: &str, count: u16) -> Self {
        let no_core = Rlimit { current: Some(0), maximum: Some(0) };
        prlimit(Pid::from_raw(pid as i32), Resource::Core, no_core).expect("prlimit");
        let (dir, mut strace) = (Folder::new(), Command::new("strace"));
        strace.args(["-qq", "-p", &find(pid, thread).to_string(), "-o"]).arg(dir.path("trace"));
        strace.arg(format!("--trace={WAITS}"));
        strace.arg(format!("--inject={WAITS}:error={errno}:when=1..{count}"));
        Self { strace: strace.spawn().expect("strace"), dir }
    }

    /// The number of waits that have failed so far.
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
