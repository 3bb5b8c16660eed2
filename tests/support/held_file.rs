//! Stops a node at the point where it opens a file, such as the snapshot that it is about to load.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use super::{root, tools};

/// Makes other processes wait when they open a file, until it is dropped. The kernel ends the wait
/// after `fs.lease-break-time`, which is 45 s.
pub struct HeldFile {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl HeldFile {
    /// Holds the only snapshot in the data directory `dir`.
    #[track_caller]
    pub fn snapshot_in(dir: &Path) -> Self {
        let mut snapshots = std::fs::read_dir(dir.join("snapshots")).expect("a data directory");
        let path = snapshots.next().expect("a snapshot").expect("its name").path();
        let mut child = Command::new(tools::python())
            .arg(root().join("tests/clients/hold_file.py"))
            .arg(path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let mut held = Self { child, output };
        held.expect_line("held\n");
        held
    }

    /// Waits until a process tries to open the file.
    #[track_caller]
    pub fn wait_for_reader(&mut self) {
        self.expect_line("opened\n");
    }

    #[track_caller]
    fn expect_line(&mut self, expected: &str) {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a line");
        assert_eq!(line, expected);
    }
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        // Both fail only if the process has ended, and its lease with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
