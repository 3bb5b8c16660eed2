//! Counts the jobs of a queue library through each planned change of the soak test.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use support::{notify, root, tools};

use super::changes::Change;
use super::cluster::{Cluster, RESP};

/// The producer and the workers of `tests/clients/queue_count.py`.
struct Queue {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Queue {
    fn start(cluster: &Cluster, machine: usize) -> Self {
        let mut command = Command::new(tools::python());
        command.arg(root().join("tests/clients/queue_count.py")).arg(RESP.port().to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut child =
            cluster.machines.on(machine, || command.spawn()).expect("the script starts");
        Self { output: BufReader::new(child.stdout.take().expect("a pipe")), child }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a pipe");
        line
    }

    fn wait_for_jobs(&mut self) {
        writeln!(self.child.stdin.as_mut().expect("a pipe")).expect("the script runs");
        assert_eq!(self.read_line(), "ok\n");
    }

    fn finish(mut self) -> serde_json::Value {
        drop(self.child.stdin.take());
        serde_json::from_str(&self.read_line()).expect("the counts")
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// On a busy machine a planned change can turn into an unplanned failover, which leaves commands in
/// doubt. So one change may miscount, and a further one in each this many.
const CHANGES_PER_MISCOUNT: usize = 50;

/// The number of planned changes so far, and those that have lost or repeated a job.
#[derive(Default)]
pub(super) struct JobCount {
    changes: usize,
    miscounts: Vec<Change>,
}

impl JobCount {
    /// Runs `perform`, which makes `change` on `machine`.
    pub(super) fn check(
        &mut self,
        change: Change,
        machine: usize,
        cluster: &mut Cluster,
        perform: impl FnOnce(&mut Cluster),
    ) {
        if !change.is_planned() {
            return perform(cluster);
        }

        let other = cluster.members().find(|other| *other != machine).expect("another member");
        let mut queue =
            Queue::start(cluster, if change == Change::Remove { other } else { machine });
        queue.wait_for_jobs();
        perform(cluster);
        queue.wait_for_jobs();

        let counts = queue.finish();
        notify(&format!("jobs through {change:?}: {counts}"));
        self.changes += 1;
        if counts["lost"] != 0 || counts["repeated"] != 0 {
            self.miscounts.push(change);
        }

        let tolerated = 1 + self.changes / CHANGES_PER_MISCOUNT;
        assert!(self.miscounts.len() <= tolerated, "jobs were miscounted in {:?}", self.miscounts);
    }
}
