//! Generates a cluster with a ledger, in which one node has the wanted role.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base::rng::Rng;
use rustix::process::Signal;
use serde_json::Value;
use support::commands::{apply_soon, run_with};
use support::http_node::Folder;
use support::{Node, Options, eventually, tools};

use super::ledger::{self, JOB, Ledger, ROUNDS};
use super::page::{Section, inspect};
use crate::cache::replication::try_call;
use crate::control::control_plane::{settled, status, wait_for_job_voters};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The rounds that a stale replica has.
const EARLY_ROUNDS: usize = 4;

pub(super) const KEYSPACE: &str = "apiVersion: corelane.dev/v1\nkind: Keyspace\n\
    metadata: {name: default}\nspec: {cluster: {replicas: 2}}\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Survivor {
    Primary,
    ReplicaInSync,
    /// A replica that has stopped before the last rounds.
    StaleReplica,
    /// A voter without keys.
    Spare,
    /// A primary without a vote.
    MemberWithoutVote,
    /// The only node of its cluster, which has a token for workers.
    SingleWithWorkers,
}

impl Survivor {
    pub(super) const ALL: [Self; 6] = [
        Self::Primary,
        Self::ReplicaInSync,
        Self::StaleReplica,
        Self::Spare,
        Self::MemberWithoutVote,
        Self::SingleWithWorkers,
    ];
}

/// The nodes and data directories of one case. The first ones are named by their number in the cluster.
pub(super) struct World {
    running: BTreeMap<u64, Node>,
    pub(super) kind: Survivor,
    pub(super) survivor: u64,
    /// A further survivor, which has all keys.
    pub(super) companion: Option<u64>,
    dir: Folder,
}

impl World {
    pub(super) fn generate(kind: Survivor, rng: &mut Rng) -> Self {
        let mut world = Self::start_first(kind);

        let mut writer = 1;
        if kind == Survivor::SingleWithWorkers {
            eventually("the node becomes a cluster", TIMEOUT, || {
                run_with(world.node(1).admin, &["cluster", "token", "--worker"], "").good
            });
        } else {
            writer = world.replicate();
            let lacks_data = matches!(kind, Survivor::StaleReplica | Survivor::Spare);
            let mut others = world.with_role(&["primary", "replica"]);
            others.retain(|number| *number != world.survivor);
            let other = others[rng.below(others.len())];
            world.companion = (lacks_data || rng.chance(50)).then_some(other);
        }

        for round in 0..ROUNDS {
            if round == EARLY_ROUNDS && kind == Survivor::StaleReplica {
                world.kill(world.survivor);
            }
            ledger::write_round(world.node(writer), round);
            world.wait_until_stored(round);
        }
        world
    }

    /// Generates four nodes with two replica sets, whose copies all have the ledger on their disks.
    pub(super) fn generate_sharded(replicas: usize) -> Self {
        let set_size = replicas + 1;
        let mut world = Self::start_first(Survivor::Primary);
        world.join_three();

        let acknowledge = if replicas == 0 { ", acknowledge: primary" } else { "" };
        let sets = format!("primaries: 2, replicas: {replicas}{acknowledge}");
        apply_soon(world.node(1).admin, &KEYSPACE.replace("replicas: 2", &sets));
        eventually("both sets have their slots", TIMEOUT, || {
            let printed = run_with(world.node(1).admin, &["status"], "");
            world.count_copies(1) == 2 * set_size
                && printed.good
                && !printed.out.contains("rebalancing")
        });

        for round in 0..ROUNDS {
            let set = format!("SET {} {round}", ledger::key(round));
            let mut primary = None;
            eventually(&set, TIMEOUT, || {
                primary = (1..=4).find(|it| try_call(world.node(*it).resp, &set).is_some());
                primary.is_some()
            });
            ledger::write_round(world.node(primary.expect("one")), round);

            let copies = |dir, text: String| {
                (1..=4).filter(|it| find(&world.path(*it).join(dir), &text).is_some()).count()
            };
            eventually("the round is stored", TIMEOUT, || {
                copies("journal", ledger::key(round)) >= set_size
                    && copies("raft/jobs", ledger::task(round)) == 4
                    && copies("raft/config", ledger::secret(round)) == 4
            });
        }
        world
    }

    fn start_first(kind: Survivor) -> Self {
        let running = BTreeMap::new();
        let mut world = Self { running, kind, survivor: 1, companion: None, dir: Folder::new() };
        apply_soon(world.start(1).admin, JOB);
        world
    }

    fn join_three(&mut self) {
        for number in 2..=4 {
            self.join(number, 1);
            if number >= 3 {
                settled(self.node(1), number as usize);
            }
        }
        wait_for_job_voters(self.node(1));
    }

    /// Forms a replicated cache on four nodes, chooses the survivor, and returns the first primary.
    fn replicate(&mut self) -> u64 {
        self.join_three();

        // The only node with a key becomes the primary. Node 4 has no vote.
        let has_no_vote = matches!(self.kind, Survivor::Spare | Survivor::MemberWithoutVote);
        let primary = if has_no_vote { 4 } else { 1 };
        self.call(primary, "SET first 1");
        apply_soon(self.node(1).admin, KEYSPACE);
        self.wait_for_copies(1);
        self.call(primary, "DEL first");

        let others = |role| self.with_role(&[role]).into_iter().find(|it| *it != primary);
        self.survivor = match self.kind {
            Survivor::ReplicaInSync | Survivor::StaleReplica => others("replica").expect("one"),
            Survivor::Spare => others("spare").expect("one"),
            _ => primary,
        };
        primary
    }

    /// The nodes with one of these roles in the cache.
    pub(super) fn with_role(&self, roles: &[&str]) -> Vec<u64> {
        let mut found = Vec::new();
        eventually("all nodes report their roles", TIMEOUT, || {
            let status = status(self.node(1));
            let nodes = status["nodes"].as_array().expect("nodes");
            let has_role = |node: &&Value| roles.iter().any(|role| node["cache"]["role"] == *role);
            let number = |node: &Value| node["name"].as_str()?.parse::<u64>().ok();

            found = nodes.iter().filter(has_role).filter_map(number).collect();
            !found.is_empty() && nodes.iter().all(|node| node["cache"].is_object())
        });
        found
    }

    pub(super) fn wait_for_copies(&self, via: u64) {
        eventually("three copies are in sync", TIMEOUT, || self.count_copies(via) == 3);
    }

    fn count_copies(&self, via: u64) -> usize {
        let status = status(self.node(via));
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        nodes.filter(|node| node["cache"]["inSync"] == true).count()
    }

    /// Waits until the running survivors have a round on their disks. Each round so has its own frames.
    fn wait_until_stored(&self, round: usize) {
        for number in self.survivors().into_iter().filter(|it| self.running.contains_key(it)) {
            let has = |dir, text: String| find(&self.path(number).join(dir), &text).is_some();

            eventually("the round is stored", TIMEOUT, || {
                (!self.holds(number).keys.contains(&round) || has("journal", ledger::key(round)))
                    && has("raft/jobs", ledger::task(round))
                    && has("raft/config", ledger::secret(round))
            });
        }
    }

    pub(super) fn survivors(&self) -> Vec<u64> {
        [self.survivor].into_iter().chain(self.companion).collect()
    }

    /// The part of the ledger that the directory of a survivor has.
    pub(super) fn holds(&self, number: u64) -> Ledger {
        match self.kind {
            _ if number != self.survivor => Ledger::up_to(ROUNDS),
            Survivor::StaleReplica => Ledger::up_to(EARLY_ROUNDS),
            Survivor::Spare => Ledger { keys: [].into(), ..Ledger::up_to(ROUNDS) },
            _ => Ledger::up_to(ROUNDS),
        }
    }

    /// Inspects the intact directory of a survivor, and compares the report with the ledger.
    #[track_caller]
    pub(super) fn inspect(&self, number: u64) -> Value {
        let report = inspect(&self.path(number));
        let held = self.holds(number);

        assert_eq!(report["node"], number, "{report:#}");
        assert_eq!(report["role"], if number == 4 { "member" } else { "voter" }, "{report:#}");
        assert_eq!(report["keys"], held.keys.len(), "{report:#}");
        assert_eq!(report["tasks"], held.tasks.len(), "{report:#}");
        assert_eq!(report["secrets"], held.secrets.len(), "{report:#}");
        assert_eq!(report["cache"]["role"] == "spare", held.keys.is_empty(), "{report:#}");
        assert_eq!(report["damage"], serde_json::json!([]), "{report:#}");
        report
    }

    pub(super) fn section(&self, page: &str, heading: &str) -> Section {
        Section::new(page, heading, self.dir.path("scratch"))
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.dir.path(&number.to_string())
    }

    pub(super) fn node(&self, number: u64) -> &Node {
        &self.running[&number]
    }

    fn options(&self, number: u64) -> Options {
        let options = Options::default().arg("--durability").arg("always");
        let options = options.arg("--data-dir").arg(self.path(number).display().to_string());
        options.arg("--peer").arg(format!("127.0.0.1:{}", 7_900 + number))
    }

    /// Starts a node, without waiting for its cache.
    pub(super) fn start(&mut self, number: u64) -> &Node {
        let node = Node::try_start(self.options(number)).expect("the node starts");
        self.running.entry(number).insert_entry(node).into_mut()
    }

    /// Starts all nodes that were generated.
    pub(super) fn start_all(&mut self) {
        let count = if self.kind == Survivor::SingleWithWorkers { 1 } else { 4 };
        (1..=count).for_each(|number| _ = self.start(number));
    }

    /// Returns the output of a node that does not start.
    pub(super) fn fail_to_start(&self, number: u64) -> String {
        Node::try_start(self.options(number)).map(drop).expect_err("the damage is noticed")
    }

    /// Lets a node join with a token of the voter `via`. An election can make an attempt fail.
    pub(super) fn join(&mut self, number: u64, via: u64) {
        eventually("the node joins", TIMEOUT, || {
            let token = run_with(self.node(via).admin, &["cluster", "token"], "").out;
            let Some(token) = token.trim_end().strip_prefix("corelane serve --join ") else {
                return false;
            };

            self.try_join(number, token).inspect_err(|reason| println!("{reason}")).is_ok()
        });
    }

    /// Lets a node join with `token`. The error is its output.
    pub(super) fn try_join(&mut self, number: u64, token: &str) -> Result<(), String> {
        let node = Node::try_start(self.options(number).arg("--join").arg(token))?;
        self.running.insert(number, node);
        Ok(())
    }

    #[track_caller]
    pub(super) fn call(&self, number: u64, command: &str) {
        eventually(command, TIMEOUT, || try_call(self.node(number).resp, command).is_some());
    }

    pub(super) fn kill(&mut self, number: u64) {
        if let Some(mut node) = self.running.remove(&number) {
            node.signal(Signal::KILL);
            node.wait(TIMEOUT);
        }
    }

    /// Ends all nodes at once, so that none of them reacts to the loss of another.
    pub(super) fn kill_all(&mut self) {
        self.running.values().for_each(|node| node.signal(Signal::KILL));
        for mut node in std::mem::take(&mut self.running).into_values() {
            node.wait(TIMEOUT);
        }
    }

    /// Ends all nodes, and returns a copy of their directories.
    pub(super) fn kill_and_copy(&mut self) -> Self {
        self.kill_all();

        let dir = Folder::new();
        tools::must(
            Command::new("cp").arg("-a").arg(self.dir.path(".")).arg(dir.path("")),
            TIMEOUT,
        );
        Self { running: BTreeMap::new(), dir, ..*self }
    }

    /// Overwrites the first occurrence of `text` in a folder of the survivor.
    pub(super) fn damage(&self, folder: &str, text: &str) {
        let (file, offset) = find(&self.path(self.survivor).join(folder), text).expect("the text");
        let file = fs::OpenOptions::new().write(true).open(file).expect("a file");
        file.write_all_at(b"damage", offset).expect("write");
    }
}

/// The first file and offset at which a folder has `text`.
fn find(dir: &Path, text: &str) -> Option<(PathBuf, u64)> {
    let mut grep = Command::new("grep");
    grep.args(["-rFabo", "-m1", text]).arg(dir).env("LC_ALL", "C");
    let output = String::from_utf8(tools::run(&mut grep, TIMEOUT).stdout).expect("text");

    let mut columns = output.lines().min()?.split(':');
    Some((columns.next()?.into(), columns.next()?.parse().ok()?))
}
