//! The keys, tasks, Secrets and documents that a cluster has acknowledged.
//!
//! They are written in *rounds* of one each, and their names end with the round.

use std::collections::BTreeSet;
use std::fs;

use support::commands::{apply_soon, run_with};
use support::http_node::Folder;
use support::{Node, Value, comes_about, eventually};

use super::world::TIMEOUT;
use crate::cache::replication::try_call;

pub(super) const ROUNDS: usize = 6;

/// No node has `--worker`, so the tasks of this job keep waiting.
pub(super) const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\n\
    metadata: {name: mail}\nspec: {command: {argv: ['true']}}\n";

/// The rounds of which a node has each part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger {
    pub(super) keys: BTreeSet<usize>,
    pub(super) tasks: BTreeSet<usize>,
    pub(super) secrets: BTreeSet<usize>,
    pub(super) services: BTreeSet<usize>,
}

pub(super) fn key(round: usize) -> String {
    format!("ledger-key-{round}")
}

pub(super) fn task(round: usize) -> String {
    format!("ledger-task-{round}")
}

pub(super) fn secret(round: usize) -> String {
    format!("ledger-password-{round}")
}

fn service(round: usize) -> String {
    format!("ledger-service-{round}")
}

pub(super) fn write_round(node: &Node, round: usize) {
    let set = format!("SET {} {round}", key(round));
    eventually(&set, TIMEOUT, || try_call(node.resp, &set).is_some());

    let enqueue = ["job", "enqueue", "mail", "--id", &task(round)];
    eventually("a task is accepted", TIMEOUT, || run_with(node.admin, &enqueue, "").good);

    let documents = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: s{round}}}\nstringData: {{key: {}}}\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: {}}}\nspec: {{ports: [{{port: 80}}]}}\n",
        secret(round),
        service(round)
    );
    apply_soon(node.admin, &documents);
}

impl Ledger {
    /// Everything of the first `rounds` rounds.
    pub(super) fn up_to(rounds: usize) -> Self {
        let all: BTreeSet<_> = (0..rounds).collect();
        Self { keys: all.clone(), tasks: all.clone(), secrets: all.clone(), services: all }
    }

    /// Everything that either ledger has.
    pub(super) fn union(self, other: Self) -> Self {
        Self {
            keys: &self.keys | &other.keys,
            tasks: &self.tasks | &other.tasks,
            secrets: &self.secrets | &other.secrets,
            services: &self.services | &other.services,
        }
    }

    /// Waits until a node serves exactly this.
    #[track_caller]
    pub(super) fn expect_on(&self, node: &Node) {
        self.expect_across(&[node]);
    }

    /// Waits until the nodes of a sharded cache together serve exactly this.
    #[track_caller]
    pub(super) fn expect_across(&self, nodes: &[&Node]) {
        let mut found = None;
        comes_about(TIMEOUT, || {
            found = Self::read(nodes);
            found.as_ref() == Some(self)
        });
        assert_eq!(found.as_ref(), Some(self), "{}", nodes[0].output());
    }

    /// `None` while the nodes cannot respond.
    fn read(nodes: &[&Node]) -> Option<Self> {
        let output = |args: &[&str]| Some(run_with(nodes[0].admin, args, "")).filter(|it| it.good);
        let named_in = |text: &str, name: fn(usize) -> String| {
            (0..ROUNDS).filter(|round| text.contains(&name(*round))).collect()
        };

        let mut keys = BTreeSet::new();
        for round in 0..ROUNDS {
            let get = format!("GET {}", key(round));
            let value = nodes.iter().find_map(|node| try_call(node.resp, &get))?;
            if value != Value::NullBulk {
                assert_eq!(value.text(), round.to_string());
                keys.insert(round);
            }
        }

        // Only a backup has the values of Secrets.
        let dir = Folder::new();
        let backup = dir.path("backup").display().to_string();
        output(&["cluster", "backup", &backup])?;
        let backup = fs::read_to_string(backup).expect("a backup");

        Some(Self {
            keys,
            tasks: named_in(&output(&["job", "tasks", "mail"])?.out, task),
            secrets: named_in(&backup, secret),
            services: named_in(&output(&["get", "services"])?.out, service),
        })
    }
}
