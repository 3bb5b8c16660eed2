//! Suspends a shard thread, as a debugger would.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use super::{Node, root, tools};

/// Keeps a shard thread suspended until dropped.
pub struct Stall(Child);

impl Stall {
    /// Suspends the thread named `shard` and waits until it has stopped.
    #[track_caller]
    pub fn of(node: &Node, shard: &str) -> Self {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("threads");
        let thread = tasks.map(|task| task.expect("a thread").path()).find(|path| {
            fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim() == shard)
        });
        let thread = thread.unwrap_or_else(|| panic!("no thread {shard}"));
        let mut child = Command::new(tools::python())
            .arg(root().join("tests/clients/stall.py"))
            .arg(thread.file_name().expect("a number"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python");
        let mut message = String::new();
        let output = child.stdout.as_mut().expect("piped");
        BufReader::new(output).read_line(&mut message).expect("a line");
        assert_eq!(message, "still\n", "the thread is held");
        Self(child)
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        let _ = self.0.stdin.take().map(|mut stdin| stdin.write_all(b"\n"));
        let ended = self.0.wait();
        assert!(std::thread::panicking() || ended.is_ok_and(|status| status.success()));
    }
}
