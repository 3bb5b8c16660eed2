//! `corelane import --follow` from real servers.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use support::node::binary;
use support::peer::{Kind, Peer};
use support::{Client, Node, Options};

use super::transfer::{alike, corelane, fill};

/// A running `import --follow`.
pub(super) struct Follower {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Follower {
    /// Returns when the keys have been copied.
    pub(super) fn start(from: SocketAddr, to: SocketAddr) -> Self {
        let mut command = Command::new(binary());
        command.args(["import", "--follow", &format!("redis://{from}"), "--to", &to.to_string()]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the import starts");
        let mut follower =
            Self { output: BufReader::new(child.stdout.take().expect("a pipe")), child };
        follower.wait_for("lag: ");
        follower
    }

    #[track_caller]
    fn wait_for(&mut self, text: &str) {
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(text)), "the import has ended without `{text}`");
    }

    /// Sends Ctrl-C, and waits until all writes are applied.
    #[track_caller]
    pub(super) fn finish(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the import runs");
        self.wait_for("are applied");
        assert!(self.child.wait().expect("a status").success());
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn writes_during_and_after_the_copy_arrive_once() {
    for (kind, is_diskless) in [(Kind::Valkey, "yes"), (Kind::Redis, "no")] {
        let folder = support::http_node::Folder::new();
        let directory = folder.0.display().to_string();
        let flags = [
            "--dir",
            &directory,
            "--repl-diskless-sync",
            is_diskless,
            "--repl-diskless-sync-delay",
            "0",
        ];
        let (source, node) = (Peer::start_with(kind, &flags), Node::start_with(Options::default()));
        let mut client = Client::connect(source.addr);
        fill(&mut client, is_diskless == "yes");
        let follower = std::thread::scope(|scope| {
            let follower = scope.spawn(|| Follower::start(source.addr, node.resp));
            while !follower.is_finished() {
                client.call("INCR counter");
            }
            follower.join().expect("the import runs")
        });
        for command in [
            "MULTI",
            "LPOP list",
            "SELECT 3",
            "APPEND elsewhere y",
            "EXEC",
            "SET third 3 EX 4000000",
            "SELECT 0",
            "SPOP set",
            "INCRBYFLOAT float 0.1",
            "PERSIST expiring",
            "RENAME short renamed",
            "DEL number binary",
        ] {
            assert!(!client.call(command).is_error(), "{command}");
        }
        client.command(&["EVAL", "redis.call('INCR', 'a') redis.call('INCR', 'b')", "0"]);
        follower.finish();
        alike(&mut client, &mut node.client());
    }
}

#[test]
fn a_source_that_forbids_replication_is_named() {
    let (source, node) = (Peer::start(Kind::Valkey), Node::start_with(Options::default()));
    Client::connect(source.addr).call("ACL SETUSER default -psync");
    let output = corelane(&[
        "import",
        "--follow",
        &format!("redis://{}", source.addr),
        "--to",
        &node.resp.to_string(),
    ]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("rejects PSYNC: NOPERM"), "{error}");
}
