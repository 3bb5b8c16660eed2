//! The state that every node must have after each change.

use std::net::SocketAddr;

use serde_json::{Value, json};
use support::http_client::{HttpClient, content};
use support::http_node::manifests;
use support::{Client, Node, eventually};

use super::TIMEOUT;
use super::cluster::{Cluster, HTTP, RESP};
use crate::cache::replication::try_call;

/// Number of soak test steps for which the key and the ACL user created in a step exist before they
/// are deleted.
const LIVE_STEPS: usize = 2;
const SPLICED_PATH: &str = "/bytes/600000";

pub(super) struct Model {
    backend: SocketAddr,
    pub(super) replicas: usize,
    /// Number of configuration edits so far. The quota's rate and the response header `X-Edits` are
    /// derived from it.
    pub(super) edits: u64,
    steps: usize,
    quota_used: u64,
    /// The IDs of the job runs that have succeeded.
    runs: Vec<Value>,
}

impl Model {
    pub(super) fn new(backend: SocketAddr) -> Self {
        Self { backend, replicas: 2, edits: 0, steps: 0, quota_used: 0, runs: Vec::new() }
    }

    fn rate(&self) -> u64 {
        1_000_000 + self.edits % 3 * 1_000
    }

    /// Applies the soak test's expected configuration to the cluster.
    pub(super) fn apply(&self, cluster: &Cluster) {
        let Self { edits, replicas, .. } = self;
        let rate = self.rate();
        let rule = format!(
            "    filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: \
             {{set: [{{name: X-Edits, value: '{edits}'}}]}}}}]\n"
        );
        let more = format!(
            "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\n\
             spec: {{cluster: {{replicas: {replicas}}}}}\n---\n\
             apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: quota}}\n\
             spec: {{limits: [{{name: quota, algorithm: fixedWindow, rate: {rate}, period: month, \
             scope: cluster}}]}}\n---\n\
             apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: step}}\n\
             spec: {{schedule: '@yearly', keepRunsFor: 30d, command: {{argv: ['true']}}}}\n"
        );
        let first = cluster.members().next().expect("a member");
        let documents = manifests(&[self.backend], &rule, &more);
        cluster.command_until(first, &["apply", "-f", "-"], &documents, |_| false);
    }

    /// Adds a key, an ACL user and a job run, deletes an old key and user, and takes a token of the
    /// quota.
    pub(super) fn advance(&mut self, cluster: &Cluster, machine: usize) {
        let step = self.steps;
        let mut commands = vec![
            format!("SET key:{step} {step}"),
            format!("ACL SETUSER user{step} on >secret +@all"),
        ];
        if let Some(old) = step.checked_sub(LIVE_STEPS) {
            commands.extend([format!("DEL key:{old}"), format!("ACL DELUSER user{old}")]);
        }
        for command in commands {
            cluster.on(machine, |_| {
                eventually(&command, TIMEOUT, || try_call(RESP, &command).is_some())
            });
        }
        self.steps += 1;
        cluster.command_until(machine, &["job", "run", "--wait", "step"], "", |_| false);
        let runs = succeeded_runs(cluster, machine);
        assert!(runs.len() > self.runs.len(), "{runs:?} after {:?}", self.runs);
        self.runs = runs;
        self.use_quota(cluster, machine);
    }

    pub(super) fn check(&mut self, cluster: &Cluster, machine: usize) {
        cluster.on(machine, |_| self.check_cache());
        let response = cluster.on(machine, |_| HttpClient::connect(HTTP).get(SPLICED_PATH));
        assert!(response.body == content(SPLICED_PATH, 600_000), "{}", response.head);
        assert_eq!(response.field("x-edits"), Some(&*self.edits.to_string()), "{}", response.head);
        let runs = succeeded_runs(cluster, machine);
        assert!(
            self.runs.iter().all(|run| runs.contains(run)),
            "{runs:?} lacks some of {:?}",
            self.runs
        );
        self.use_quota(cluster, machine);
    }

    fn check_cache(&self) {
        // The newest steps, some recently deleted ones, and the first.
        for step in (self.steps.saturating_sub(4 * LIVE_STEPS)..self.steps).chain([0]) {
            let mut replies = None;
            eventually("the node answers", TIMEOUT, || {
                replies = try_call(RESP, &format!("EXISTS key:{step}")).zip(login(step));
                replies.is_some()
            });
            let is_live = step + LIVE_STEPS >= self.steps;
            let found = replies.map(|(exists, can_log_in)| (exists.int() == 1, can_log_in));
            assert_eq!(found, Some((is_live, is_live)), "the key and the user of step {step}");
        }
    }

    /// Takes one quota token, and checks that the node has counted all earlier tokens.
    fn use_quota(&mut self, cluster: &Cluster, machine: usize) {
        let api = cluster.api(machine);
        let check = |_: &Node| api.post("/api/v1/limits/check", &json!({"limit": "quota"}));
        let decision = cluster.on(machine, check).expect("a decision");
        self.quota_used += 1;
        let expected = (json!(self.rate()), json!(self.rate() - self.quota_used));
        assert_eq!(
            (&decision["limit"], &decision["remaining"]),
            (&expected.0, &expected.1),
            "machine {machine}"
        );
    }
}

/// Whether the ACL user created in soak test step `step` can log in, or `None` if the node gives no
/// definite reply.
fn login(step: usize) -> Option<bool> {
    let mut client = Client::try_connect(RESP).ok()?;
    client.send(format!("AUTH user{step} secret\r\n").as_bytes());
    match client.try_reply().ok()??.text() {
        reply if reply == "OK" => Some(true),
        reply => reply.starts_with("WRONGPASS").then_some(false),
    }
}

fn succeeded_runs(cluster: &Cluster, machine: usize) -> Vec<Value> {
    let listed = cluster.json(machine, &["job", "runs", "step"]);
    let runs = listed.as_array().expect("runs").iter();
    runs.filter(|run| run["state"] == "Succeeded").map(|run| run["run"].clone()).collect()
}
