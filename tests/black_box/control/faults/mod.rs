//! Fault injection on a five-node cluster under continuous writes: kills, pauses, partitions, clock
//! skew, a full disk and membership changes.
//!
//! Acknowledged writes must survive in one order, watchers must miss nothing, and jobs must run
//! when due. Each fault is confirmed to have taken effect, so a run without it fails.

mod clock_steps;
mod due_runs;
mod history;
mod light_workers;
mod pipelines;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use self::clock_steps::Role;
use self::history::{History, Seen, service};
use support::commands::run_with;
use support::control_api::ControlApi;
use support::http_node::Folder;
use support::light_worker::LightWorker;
use support::machines::{Machines, address};
use support::rng::Rng;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually, notify};

const SOON: Duration = Duration::from_secs(60);
/// Number of initial voters, each on its own machine.
const NODES: usize = 5;
/// Index of the simulated machine whose node joins later.
const LATER: usize = NODES;
/// Index of the simulated machine that runs the standalone workers.
const LIGHT: usize = NODES + 1;
/// Index of the node with a small disk.
const SMALL: usize = NODES - 1;

/// The cluster under test. Its fields are ordered so that the nodes are dropped before their disks
/// and networks.
struct Cluster {
    light_workers: Vec<LightWorker>,
    nodes: Vec<Option<Node>>,
    disk: SmallDisk,
    dir: Folder,
    machines: Machines,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    Pause,
    CutOff,
    Mute,
    Clock,
    ClockSteps(Role),
    DiskFull,
    Members,
    LightWorkers,
}

const FAULTS: [Fault; 11] = [
    Fault::KillLeader,
    Fault::Pause,
    Fault::CutOff,
    Fault::Mute,
    Fault::Clock,
    Fault::ClockSteps(Role::Leader),
    Fault::ClockSteps(Role::Scheduler),
    Fault::ClockSteps(Role::Follower),
    Fault::DiskFull,
    Fault::Members,
    Fault::LightWorkers,
];

impl Cluster {
    fn new() -> Self {
        let (machines, dir) = (Machines::new(LIGHT + 1), Folder::new());
        let disk = SmallDisk::new(&dir.path(&format!("node{SMALL}")), 64);
        let nodes = (0..=NODES).map(|_| None).collect();
        let mut cluster = Self { light_workers: Vec::new(), nodes, disk, dir, machines };
        cluster.start(0, None);
        let join = cluster.token();
        (1..NODES).for_each(|n| cluster.start(n, Some(&join)));
        // Any two of them may have got the automatic votes.
        let others = [2, 3, 4, 5].map(|node| node.to_string());
        eventually("three vote", SOON, || cluster.in_role("voter") == 2);
        for node in &others {
            let promoted = || {
                let args = ["cluster", "promote", node];
                cluster.on(0, |node| support::commands::run_with(node.admin, &args, "").good)
            };
            eventually("it votes", SOON, promoted);
        }
        eventually("all vote", SOON, || cluster.in_role("voter") == NODES - 1);
        cluster
    }

    fn data(&self, n: usize) -> PathBuf {
        self.dir.path(&format!("node{n}"))
    }

    /// Returns the file that holds node `n`'s clock offset, such as `+0`.
    fn clock(&self, n: usize) -> PathBuf {
        self.dir.path(&format!("clock{n}"))
    }

    fn start(&mut self, n: usize, join: Option<&str>) {
        let mut options = Options::default();
        for (flag, value) in [
            ("--data-dir", self.data(n).display().to_string()),
            ("--peer", format!("{}:7900", address(n))),
            ("--durability", "none".into()),
        ] {
            options = options.arg(flag).arg(value);
        }
        options = options.arg("--worker");
        if let Some(join) = join {
            options = options.arg("--join").arg(join);
        }
        let clock = self.clock(n);
        if !clock.exists() {
            std::fs::write(&clock, "+0\n").expect("write");
        }
        let faketime = support::tools::faketime();
        options.env = [
            ("LD_PRELOAD", faketime.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", &clock.display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
        if join.is_none() {
            self.nodes[n] = Some(self.machines.on(n, || Node::start_with(options)));
            return;
        }
        // A join during an election is rejected, with the advice to try again.
        eventually("the node joins", SOON, || {
            let started = self.machines.on(n, || Node::try_start(options.clone()));
            let is_temporary = |message: &String| message.contains("nobody leads just now");
            self.nodes[n] = started.inspect_err(|it| assert!(is_temporary(it), "{it}")).ok();
            self.nodes[n].is_some()
        });
    }

    fn node(&self, n: usize) -> &Node {
        self.nodes[n].as_ref().expect("it runs")
    }

    /// Runs `work` on the machine of node `n`.
    fn on<T: Send>(&self, n: usize, work: impl FnOnce(&Node) -> T + Send) -> T {
        let node = self.node(n);
        self.machines.on(n, || work(node))
    }

    fn api(&self, n: usize) -> ControlApi {
        ControlApi::new(self.node(n).admin, &self.data(n))
    }

    /// Returns the cluster status as node `n` reports it.
    fn status(&self, n: usize) -> Option<Value> {
        let api = self.api(n);
        self.machines.on(n, || api.get("/api/v1/status").ok())
    }

    fn token(&self) -> String {
        let mut line = String::new();
        eventually("a leader makes a token", SOON, || {
            let output = self.on(0, |node| run_with(node.admin, &["cluster", "token"], ""));
            line = output.out;
            output.good
        });

        let join = line.trim_end().strip_prefix("corelane serve --join ");
        join.expect("a line to paste").to_owned()
    }

    fn in_role(&self, role: &str) -> usize {
        let status = self.status(0).unwrap_or_default();
        let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
        nodes.iter().filter(|node| node["role"] == role).count()
    }

    /// Returns node `n`'s entry in the cluster status, as reported by another node whose status is
    /// up to date.
    fn described(&self, n: usize) -> Option<Value> {
        let running = (0..NODES).filter(|other| *other != n && self.nodes[*other].is_some());
        running.filter_map(|other| self.status(other)).find_map(|status| {
            let nodes = status["nodes"].as_array()?;
            let own = format!("{}:", address(n));
            let is_it =
                |node: &&Value| node["address"].as_str().is_some_and(|it| it.starts_with(&own));
            nodes.iter().find(is_it).filter(|_| status["stale"].is_null()).cloned()
        })
    }

    /// Returns the index of the node that is the current Raft leader.
    fn leader(&self) -> usize {
        let mut leader = None;
        eventually("one leads", SOON, || {
            leader = (0..NODES).find(|n| {
                self.nodes[*n].is_some()
                    && self.described(*n).is_some_and(|node| node["role"] == "leader")
            });
            leader.is_some()
        });
        leader.expect("one leads")
    }

    /// Returns the index of a Raft follower, excluding the node with the small disk.
    fn follower(&self) -> usize {
        let leader = self.leader();
        (0..SMALL).rev().find(|n| *n != leader).expect("there are more")
    }

    /// Kills node `n`, waits for further writes, and restarts it.
    fn kill(&mut self, n: usize, history: &History) {
        history.set_node(n, None);
        let mut node = self.nodes[n].take().expect("it runs");
        node.signal(Signal::KILL);
        assert!(!node.wait(SOON).success(), "it was killed");
        drop(node);
        history.more_writes(5);
        self.start(n, None);
        history.set_node(n, Some(self.api(n)));
    }

    fn cause(&mut self, fault: Fault, history: &History) {
        let began = Instant::now();
        match fault {
            Fault::KillLeader => {
                let leader = self.leader();
                self.kill(leader, history);
            }
            Fault::Pause => self.pause(history),
            Fault::CutOff => {
                let leader = self.leader();
                self.machines.cut(leader);
                self.is_alone(leader);
                history.more_writes(5);
                self.machines.heal(leader);
            }
            Fault::Mute => {
                let muted = self.follower();
                self.machines.mute(muted);
                self.is_silent(muted);
                history.more_writes(5);
                self.machines.unmute(muted);
            }
            Fault::Clock => {
                self.set_clocks(history);
                self.set_clock_of_scheduler();
            }
            Fault::ClockSteps(role) => self.step_clocks(role, history),
            Fault::DiskFull => self.fill_disk(history),
            Fault::Members => self.change_members(history),
            Fault::LightWorkers => self.lose_light_workers(history),
        }
        history.more_writes(3);
        notify(&format!("{fault:?} took {:.1?}", began.elapsed()));
    }

    /// Waits until node `n` reports that its status may be stale.
    fn is_alone(&self, n: usize) {
        eventually("who is cut off says so", SOON, || {
            self.status(n).is_some_and(|status| status["stale"].is_string())
        });
    }

    /// Waits until the other nodes report node `n` as unresponsive.
    fn is_silent(&self, n: usize) {
        eventually("it is missed", SOON, || {
            self.described(n).is_some_and(|node| node["silent"].is_string())
        });
    }

    fn pause(&self, history: &History) {
        let paused = self.follower();
        self.node(paused).signal(Signal::STOP);
        self.is_silent(paused);
        history.more_writes(5);
        self.node(paused).signal(Signal::CONT);
    }

    /// Sets the leader's clock back and a follower's clock forward.
    fn set_clocks(&self, history: &History) {
        let (leader, other) = (self.leader(), self.follower());
        for (n, step) in [(leader, "-2400\n"), (other, "+2400\n")] {
            self.set_clock(n, step);
        }
        let offset = |n: usize| self.described(n)?["clockOffsetMs"].as_i64();
        // Offsets are relative to the current leader, and `other` may have won an election.
        eventually("the clocks differ", SOON, || {
            offset(other).is_some_and(|ms| ms > 2_000_000)
                || offset(leader).is_some_and(|ms| ms < -2_000_000)
        });
        history.more_writes(5);
        for n in [leader, other] {
            self.set_clock(n, "+0\n");
        }
        eventually("the clocks agree", SOON, || offset(other).is_none());
    }

    /// Fills a node's disk. The node must log the storage error, and writes must continue. With space
    /// again, the node must catch up.
    fn fill_disk(&self, history: &History) {
        // Either the configuration file or a Raft log fails first.
        let disk_full_count =
            |cluster: &Self| cluster.node(SMALL).output().matches("No space left").count();
        let before = disk_full_count(self);
        // The node frees space whenever it replaces a file.
        eventually("the disk is full", SOON, || {
            self.disk.fill();
            disk_full_count(self) > before
        });
        history.more_writes(5);
        self.disk.free();

        let served_revision = || self.described(SMALL)?["serves"].as_u64();
        let mut first_revision = None;
        eventually("the node of the freed disk serves a newer revision", SOON, || {
            first_revision = first_revision.or_else(served_revision);
            first_revision.is_some() && served_revision() > first_revision
        });
    }

    /// Adds a node and removes it again.
    fn change_members(&mut self, history: &History) {
        let join = self.token();
        if self.data(LATER).exists() {
            std::fs::remove_dir_all(self.data(LATER)).expect("remove");
        }
        self.start(LATER, Some(&join));
        // Save this entry, because no node describes the members during an election.
        let mut member = Value::Null;
        eventually("it serves what all do", SOON, || {
            member = self.described(LATER).unwrap_or_default();
            member["serves"].as_u64() > Some(0)
        });
        history.more_writes(3);
        let node = member["name"].as_str().expect("a number").to_owned();
        // An election can refuse the command, or hide that it has taken effect.
        eventually("the added node is removed", SOON, || {
            let output =
                self.on(0, |first| run_with(first.admin, &["cluster", "remove", &node], ""));
            output.good || output.err.contains("there is no node")
        });
        eventually("it is none any more", SOON, || self.described(LATER).is_none());
        self.nodes[LATER] = None;
    }

    /// Waits until all nodes serve the newest revision, and returns it.
    fn converge(&self) -> u64 {
        let (began, mut newest) = (Instant::now(), 0);
        eventually("all serve the same", SOON, || {
            let status = self.status(0).unwrap_or_default();
            newest = status["revision"].as_u64().unwrap_or_default();
            let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            nodes.len() == NODES && nodes.iter().all(|node| node["serves"] == newest)
        });
        notify(&format!("all served the same {:.1?} after the last fault", began.elapsed()));
        newest
    }
}

/// Injects `faults` in order while clients write and watch on all nodes.
fn play(faults: impl IntoIterator<Item = Fault>) {
    let mut cluster = Cluster::new();
    cluster.schedule_job();
    cluster.start_light_workers();
    cluster.schedule_pipeline();
    let nodes = (0..NODES).map(|n| Some(cluster.api(n))).collect();
    let history = &History::of(nodes);
    std::thread::scope(|scope| {
        let _stop = history.stop_on_drop();
        let mut writers = Vec::new();
        let mut watchers = Vec::new();
        for n in 0..NODES {
            let [of_writer, of_watcher] = [(); 2].map(|()| cluster.machines.network(n));
            writers.push(scope.spawn(move || {
                of_writer.enter();
                history.write(n);
            }));
            watchers.push(scope.spawn(move || {
                of_watcher.enter();
                history.watch(n)
            }));
        }
        history.more_writes(5);
        let faults = faults.into_iter().map(|fault| cluster.cause(fault, history)).count();
        history.is_written.store(true, Ordering::Relaxed);
        writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
        let newest = cluster.converge();
        cluster.check_runs(faults);
        // One more change wakes the long-polling watchers so that they stop.
        history.last_revision.set(newest).expect("set once");
        let api = cluster.api(0);
        cluster.machines.on(0, || api.apply(&service("last", "last"))).expect("written");
        let seen: Vec<Seen> =
            watchers.into_iter().map(|it| it.join().expect("a watcher")).collect();
        assert!(history.count() >= 30, "{} writes", history.count());
        for seen in &seen {
            assert!(seen.keys().next_back() >= Some(&newest), "all was seen");
            history.check(seen);
        }
    });
}

/// `CORELANE_FAULT_FILTER=ClockSteps` injects only the faults with that text in their name.
#[test]
#[ignore = "all: slow, needs root"]
fn each_fault_once() {
    let text = std::env::var("CORELANE_FAULT_FILTER").unwrap_or_default();
    let mut faults = FAULTS.to_vec();
    faults.retain(|fault| format!("{fault:?}").contains(&text));

    assert!(!faults.is_empty(), "no fault has {text} in its name");
    play(faults);
}

/// Injects random faults for `CORELANE_MINUTES` (default 10). `CORELANE_SEED` selects their order.
#[test]
#[ignore = "soak: takes ten minutes"]
fn many_faults() {
    let number =
        |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let minutes = number("CORELANE_MINUTES").unwrap_or(10);
    let mut rng = Rng::new(number("CORELANE_SEED").unwrap_or(1));
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    play(std::iter::from_fn(|| (Instant::now() < end).then(|| FAULTS[rng.below(FAULTS.len())])));
}
