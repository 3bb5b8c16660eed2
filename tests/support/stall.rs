//! Suspends a shard thread, as a debugger would.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use super::{Node, root, threads, tools};

/// Keeps a shard thread suspended until dropped.
pub struct Stall(Child);

impl Stall {
    /// Suspends the thread named `shard` and waits until it has stopped.
    #[track_caller]
    pub fn of(node: &Node, shard: &str) -> Self {
        let mut child = Command::new(tools::python())
            .arg(root().join("tests/clients/stall.py"))
            .arg(threads::find(node.pid(), shard).to_string())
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
