//! Jobs in a cluster: loss of the scheduler, lost and drained workers, and carrying a single node's
//! job state into a new cluster.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use support::commands::{apply, apply_soon, must, must_soon, run_with};
use support::http_node::Folder;
use support::{Node, Options, eventually};

use crate::control::control_plane::{make_leader, wait_for_job_voters};

pub(super) const SOON: Duration = Duration::from_secs(90);

pub(super) fn start(dir: &Folder, name: &str, more: &[&str]) -> Node {
    let options = Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
    let options = options.arg("--peer").arg("127.0.0.1:0");
    Node::start_with(more.iter().fold(options, |options, flag| options.arg(*flag)))
}

/// Joins two worker nodes to `first`, and waits until all three accept jobs and are Raft voters.
pub(super) fn cluster(dir: &Folder, first: Node) -> [Node; 3] {
    let line = must(first.admin, &["cluster", "token"]);
    let join = line.trim_end().strip_prefix("corelane serve --join ").expect("a line to paste");
    let flags = |name| ["--join", join, "--worker", "--worker-label", name];
    let second = start(dir, "b", &flags("name=b"));
    let third = start(dir, "c", &flags("name=c"));
    let nodes = [first, second, third];
    eventually("all run jobs", SOON, || {
        let listed = workers(&nodes[1]);
        (1..=3).all(|node| listed.contains(&node))
    });
    eventually("all vote", SOON, || {
        let status = must(nodes[0].admin, &["status", "-o", "json"]);
        let status: Value = serde_json::from_str(&status).expect("JSON");
        let role = |node: &&Value| node["role"] == "voter" || node["role"] == "leader";
        status["nodes"].as_array().expect("nodes").iter().filter(role).count() == 3
    });
    nodes.iter().for_each(wait_for_job_voters);
    nodes
}

fn json(node: &Node, args: &[&str]) -> Vec<Value> {
    let output = run_with(node.admin, &[&["job"], args, &["-o", "json"]].concat(), "");
    // There may be no scheduler at the moment.
    serde_json::from_str(&output.out).unwrap_or_default()
}

/// Returns the IDs of the workers that are ready.
pub(super) fn workers(node: &Node) -> Vec<u64> {
    let workers = json(node, &["workers"]).into_iter().filter(|worker| worker["state"] == "Ready");
    workers.filter_map(|worker| worker["node"].as_u64()).collect()
}

/// Returns the states of a job's runs, oldest first.
pub(super) fn states(node: &Node, job: &str) -> Vec<String> {
    let runs = json(node, &["runs", job]).into_iter().rev();
    runs.map(|run| run["state"].as_str().expect("a state").to_owned()).collect()
}

/// Starts the first run of a job. Checks for an existing run before each retry, because during an
/// election a request can fail and yet start a run.
#[track_caller]
fn start_first_run(node: &Node, job: &str) {
    eventually("the job has a run", SOON, || {
        let listed = run_with(node.admin, &["job", "runs", job, "-o", "json"], "");
        let runs = serde_json::from_str::<Vec<Value>>(&listed.out);
        runs.is_ok_and(|runs| {
            !runs.is_empty() || run_with(node.admin, &["job", "run", job], "").good
        })
    });
}

/// Returns the ID of the node that executes a job's latest run.
pub(super) fn place(node: &Node, job: &str) -> u64 {
    known("the node of a run", || json(node, &["runs", job]).first()?["node"].as_u64())
}

/// Polls `ask` until it returns a value, which may be unavailable during an election.
#[track_caller]
fn known<T>(what: &str, ask: impl Fn() -> Option<T>) -> T {
    let mut response = None;
    eventually(what, SOON, || {
        response = ask();
        response.is_some()
    });
    response.expect(what)
}

/// Returns the index of the node that runs the scheduler, which is the only one whose metrics count
/// jobs.
pub(super) fn scheduler(nodes: &[Node]) -> usize {
    known("a scheduler", || nodes.iter().position(|node| node.metric("corelane_jobs") > 0.0))
}

pub(super) fn command(name: &str, more: &str, script: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec:\n  \
         command: {{argv: [sh, -c, '{script}']}}\n  {more}\n"
    )
}

/// Returns the lines of a file that the jobs of all nodes write to.
pub(super) fn lines(dir: &Folder, file: &str) -> Vec<String> {
    let text = fs::read_to_string(dir.path(file)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// A guard that, on drop, kills the job processes listed in the test's file `processes`. Killed
/// nodes leave them running.
struct Cleanup<'a>(&'a Folder);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        for line in lines(self.0, "processes") {
            let process = line.parse().ok().and_then(Pid::from_raw);
            // Most of these processes have already exited.
            let _ = process.map(|process| kill_process(process, Signal::KILL));
        }
    }
}

pub(super) fn kill(node: &mut Node) {
    node.signal(Signal::KILL);
    node.wait(SOON);
}

#[test]
#[ignore = "ci: slow"]
fn a_read_does_not_wait_for_a_frozen_scheduler() {
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    apply(first.admin, &command("rare", "schedule: \"@yearly\"", "true"));
    let nodes = cluster(&dir, first);
    let frozen = scheduler(&nodes);
    nodes[frozen].signal(Signal::STOP);
    let sent_at = Instant::now();
    let output = run_with(nodes[(frozen + 1) % 3].admin, &["job", "ls"], "");
    // A slow election may fail the read, but not the 20 s timeout of the call to the frozen node.
    let failed_early =
        output.err.contains("no node schedules") && sent_at.elapsed() < Duration::from_secs(20);
    assert!(output.out.contains("rare") || failed_early, "{}", output.err);
}

#[test]
#[ignore = "ci: slow"]
fn no_due_run_is_lost_when_the_scheduler_is_killed() {
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    let out = dir.path("ticks").display().to_string();
    let more = "schedule: \"@every 1s\"\n  missedRuns: all\n  successfulJobsHistoryLimit: 1000";
    let script = format!("echo $CORELANE_SCHEDULED $CORELANE_FENCING_TOKEN >> {out}");
    apply(first.admin, &command("tick", more, &script));
    let (mut nodes, mut names) = (Vec::from(cluster(&dir, first)), vec!["a", "b", "c"]);
    for round in 0..2 {
        let before = lines(&dir, "ticks").len();
        eventually("jobs run", SOON, || lines(&dir, "ticks").len() > before + 3);
        let at = scheduler(&nodes);
        let (mut dead, name) = (nodes.remove(at), names.remove(at));
        kill(&mut dead);
        drop(dead);
        let before = lines(&dir, "ticks").len();
        eventually("another one goes on", SOON, || lines(&dir, "ticks").len() > before + 3);
        nodes.push(start(&dir, name, &["--worker"]));
        names.push(name);
        eventually("it is back", SOON, || workers(&nodes[0]).len() == 3);
        println!("round {round} is over");
    }
    must_soon(nodes[0].admin, &["job", "pause", "tick"]);
    eventually("all have ended", SOON, || {
        let states = states(&nodes[2], "tick");
        !states.is_empty() && states.iter().all(|state| state == "Succeeded")
    });
    let mut seen: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for line in lines(&dir, "ticks") {
        let (instant, token) = line.split_once(' ').expect("two words");
        seen.entry(instant.into()).or_default().push(token.parse().expect("a number"));
    }
    let instants: Vec<jiff::Timestamp> =
        seen.keys().map(|instant| instant.parse().expect("an instant")).collect();
    for pair in instants.windows(2) {
        assert_eq!(
            pair[1].duration_since(pair[0]).as_millis(),
            1_000,
            "none is left out: {pair:?}"
        );
    }
    // At-least-once delivery: a run on a killed node may repeat, with a higher token.
    let twice = seen.values().filter(|tokens| tokens.len() > 1).count();
    assert!(twice <= 4, "{seen:?}");
    assert!(seen.values().all(|tokens| tokens.is_sorted()), "{seen:?}");
}

/// When a single node forms a cluster, its active job run continues, and all nodes see its job
/// history.
#[test]
#[ignore = "ci: slow"]
fn a_single_nodes_runs_carry_over_to_its_cluster() {
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    let path = |name: &str| dir.path(name).display().to_string();
    let yearly = "schedule: \"@yearly\"";
    let script = format!(
        "echo begun >> {}; while ! test -e {}; do sleep 0.1; done; echo over",
        path("begun"),
        path("end")
    );
    apply(
        first.admin,
        &(command("old", yearly, "echo old words") + &command("long", yearly, &script)),
    );
    must(first.admin, &["job", "run", "old"]);
    eventually("it has run", SOON, || states(&first, "old") == ["Succeeded"]);
    must(first.admin, &["job", "run", "long"]);
    eventually("it runs", SOON, || lines(&dir, "begun").len() == 1);
    let nodes = cluster(&dir, first);
    for node in &nodes {
        eventually("it knows of both", SOON, || {
            states(node, "old") == ["Succeeded"] && states(node, "long") == ["Running"]
        });
        assert_eq!(must_soon(node.admin, &["job", "logs", "old"]), "old words\n");
    }
    fs::write(dir.path("end"), "").expect("write");
    eventually("it ends", SOON, || states(&nodes[2], "long") == ["Succeeded"]);
    assert_eq!(must_soon(nodes[1].admin, &["job", "logs", "long"]), "over\n");
    assert_eq!(lines(&dir, "begun").len(), 1, "it went on, and did not start again");
    assert_eq!(must(nodes[2].admin, &["job", "run", "old"]), "run 3\n");
}

#[test]
#[ignore = "ci: slow"]
fn delivery_holds_when_a_worker_is_lost_or_drained() {
    let dir = Folder::new();
    let _cleanup = Cleanup(&dir);
    let first = start(&dir, "a", &["--worker"]);
    let script = |file: &str| {
        let [file, processes] =
            [file, "processes"].map(|name| dir.path(name).display().to_string());
        format!(
            "echo $$ >> {processes}; echo words; echo $CORELANE_FENCING_TOKEN >> {file}; exec sleep 1000"
        )
    };
    // Pin both jobs to the third node at first.
    let on = "schedule: \"@yearly\"\n  nodeSelector: {name: c}";
    let once = format!("{on}\n  delivery: atMostOnce");
    apply(
        first.admin,
        &(command("often", on, &script("often")) + &command("once", &once, &script("once"))),
    );
    let [first, second, mut third] = cluster(&dir, first);
    for job in ["often", "once"] {
        start_first_run(&first, job);
    }
    let started = || (lines(&dir, "often").len(), lines(&dir, "once").len());
    eventually("both run", SOON, || started() == (1, 1));
    assert_eq!(place(&second, "often"), place(&second, "once"));
    eventually("any node has the output", SOON, || {
        must_soon(second.admin, &["job", "logs", "often"]) == "words\n"
    });
    // Remove the node selector, so that any node may run the jobs.
    let on = "schedule: \"@yearly\"";
    let once = format!("{on}\n  delivery: atMostOnce");
    apply_soon(
        first.admin,
        &(command("often", on, &script("often")) + &command("once", &once, &script("once"))),
    );
    kill(&mut third);
    eventually("one runs elsewhere", SOON, || started() == (2, 1));
    eventually("nobody knows of the other", SOON, || states(&first, "once") == ["Unknown"]);
    eventually("it runs", SOON, || states(&second, "often") == ["Running"]);

    let at = place(&second, "often");
    must_soon(second.admin, &["job", "drain", &at.to_string()]);
    eventually("it is moved", SOON, || started() == (3, 1));
    eventually("to the other one", SOON, || {
        place(&second, "often") != at && states(&second, "often") == ["Running"]
    });
    let tokens = lines(&dir, "often");
    let tokens: Vec<u64> = tokens.iter().map(|token| token.parse().expect("a number")).collect();
    assert!(tokens.is_sorted(), "{tokens:?}");
    eventually("the cancellation is accepted", SOON, || {
        let output = run_with(first.admin, &["job", "cancel", "1"], "");
        output.good || output.err.contains("has ended already")
    });
    eventually("it ends", SOON, || states(&first, "often") == ["Cancelled"]);
}

/// A node that is removed from the cluster can no longer report results, so it stops its job runs,
/// and they restart elsewhere.
#[test]
#[ignore = "ci: slow"]
fn a_removed_node_ends_its_runs() {
    let dir = Folder::new();
    let _cleanup = Cleanup(&dir);
    let first = start(&dir, "a", &["--worker"]);
    let processes = dir.path("processes").display().to_string();
    let script = format!("echo $$ >> {processes}; exec sleep 1000");
    let on = "schedule: \"@yearly\"\n  nodeSelector: {name: c}";
    apply(first.admin, &command("long", on, &script));
    let [first, second, third] = cluster(&dir, first);
    start_first_run(&first, "long");
    eventually("it runs", SOON, || lines(&dir, "processes").len() == 1);
    apply_soon(first.admin, &command("long", "schedule: \"@yearly\"", &script));
    let node = place(&second, "long").to_string();
    let process = format!("/proc/{}", lines(&dir, "processes")[0]);
    assert!(std::path::Path::new(&process).exists());
    eventually("it is removed", SOON, || {
        let output = run_with(first.admin, &["cluster", "remove", &node], "");
        if output.err.contains("transfer") {
            make_leader(&first, "1");
        }
        output.good || output.err.contains("there is no node")
    });
    eventually("its run ends there", SOON, || !std::path::Path::new(&process).exists());
    eventually("it runs elsewhere", SOON, || lines(&dir, "processes").len() == 2);
    eventually("it says so", SOON, || third.output().contains("removed from its cluster"));
    let audit = must_soon(second.admin, &["audit"]);
    assert!(audit.contains("job run long"), "{audit}");
}
