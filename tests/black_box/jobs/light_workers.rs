//! Tests of `corelane worker`: its token, its Secrets, and the loss of the worker or of its node.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use support::commands::{apply, apply_soon, must, refused, run_with};
use support::http_node::Folder;
use support::light_worker::{LightWorker, worker_token};
use support::{Node, eventually};

use super::cluster::{SOON, cluster, command, kill, lines, scheduler, start, states, workers};

pub(super) const SECRET: &str =
    "---\napiVersion: v1\nkind: Secret\nmetadata: {name: db}\nstringData: {PASSWORD: hunter2-x}\n";

/// Starts a run of `job` as soon as the job scheduler knows that job.
pub(super) fn run(node: &Node, job: &str) {
    eventually("the scheduler knows the job", SOON, || {
        run_with(node.admin, &["job", "runs", job], "").good
    });
    must(node.admin, &["job", "run", job]);
}

pub(super) fn logs(node: &Node, job: &str) -> String {
    run_with(node.admin, &["job", "logs", job], "").out
}

/// Returns a script that prints a line and exits once the file `go` exists.
fn until_go(dir: &Folder) -> String {
    let (starts, go) = (dir.path("starts"), dir.path("go"));
    let (starts, go) = (starts.display(), go.display());
    format!("echo began | tee -a {starts}; until [ -e {go} ]; do sleep 0.1; done")
}

fn has_text(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| has_text(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text),
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_worker_gets_only_its_namespace_and_stores_no_secret() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let token = worker_token(&node, &["--namespace", "default", "--label", "disk=ssd"]);
    let mut greedy = LightWorker::spawn(&token, &["--label", "gpu=yes"], &[]);
    assert!(!greedy.wait().success() && greedy.log().contains("the token fixes the labels"));
    let data = dir.path("worker").display().to_string();
    let mut worker = LightWorker::start(&token, &["--data-dir", &data]);

    let script = "printf hunt; sleep 0.1; echo \"${PASSWORD#hunt} has ${#PASSWORD}\"";
    let with_secret = |name: &str, secret: &str| {
        let env = format!("]\n    , envFrom: [{{secretRef: {{name: {secret}}}}}]}}\n");
        command(name, "nodeSelector: {disk: ssd}", script).replace("]}\n", &env)
    };
    let foreign = command("other, namespace: ops", "", "true");
    apply(
        node.admin,
        &(with_secret("dump", "db") + &with_secret("lost", "no") + &foreign + SECRET),
    );
    ["dump", "lost", "ops/other"].into_iter().for_each(|job| run(&node, job));
    eventually("both end", SOON, || {
        states(&node, "dump") == ["Succeeded"] && states(&node, "lost") == ["Failed"]
    });
    assert_eq!(logs(&node, "dump"), "*** has 9\n");
    assert!(has_text(data.as_ref(), "has 9") && !has_text(data.as_ref(), "hunter2"));
    let runs = must(node.admin, &["job", "runs"]);
    assert!(runs.contains("there is no Secret no"), "{runs}");
    assert!(runs.contains("has a token for the namespace ops"), "{runs}");

    let number = worker.number();
    worker.signal(Signal::TERM);
    assert!(worker.wait().success());
    eventually("the worker has left", SOON, || !workers(&node).contains(&number));
    let mut worker = LightWorker::start(&token, &["--data-dir", &data]);
    assert_eq!(worker.number(), number);
    must(node.admin, &["cluster", "revoke", "worker"]);
    assert!(!worker.wait().success() && worker.log().contains("revoked"));
}

#[test]
#[ignore = "ci: slow"]
fn a_run_survives_the_scheduler_and_moves_when_its_worker_dies() {
    let dir = Folder::new();
    let founder = start(&dir, "a", &["--worker"]);
    // The worker learns of the other nodes only later.
    let first = LightWorker::start(&worker_token(&founder, &["--label", "light=yes"]), &[]);
    let mut nodes = Vec::from(cluster(&dir, founder));
    let job = command("long", "nodeSelector: {light: 'yes'}", &until_go(&dir));
    apply_soon(nodes[0].admin, &job);
    // During an election a request can fail and still start a run.
    eventually("a run exists", SOON, || {
        !states(&nodes[0], "long").is_empty()
            || run_with(nodes[0].admin, &["job", "run", "long"], "").good
    });
    for node in &nodes {
        eventually("each node has the live output", SOON, || logs(node, "long") == "began\n");
    }

    let mut dead = nodes.remove(scheduler(&nodes));
    kill(&mut dead);
    eventually("the worker has a new scheduler", SOON, || {
        workers(&nodes[0]).contains(&first.number()) && logs(&nodes[1], "long") == "began\n"
    });
    let starts = lines(&dir, "starts").len();
    first.signal(Signal::KILL);
    let _second = LightWorker::start(&worker_token(&nodes[0], &["--label", "light=yes"]), &[]);
    eventually("the worker expires", SOON, || {
        let listed = run_with(nodes[0].admin, &["job", "workers"], "");
        listed.good && !listed.out.contains(&first.number().to_string())
    });
    eventually("the run moves", SOON, || lines(&dir, "starts").len() > starts);
    fs::write(dir.path("go"), "").expect("write");
    eventually("the run ends", SOON, || {
        let states = states(&nodes[1], "long");
        !states.is_empty() && states.iter().all(|state| state == "Succeeded")
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_cordoned_worker_finishes_its_run_and_skips_every_node_jobs() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let token = worker_token(&node, &[]);
    let _one = LightWorker::start(&token, &["--name", "one"]);
    let jobs = command("long", "", &until_go(&dir)) + &command("all", "everyNode: true", "true");
    apply(node.admin, &jobs);
    run(&node, "long");
    eventually("the run has begun", SOON, || lines(&dir, "starts").len() == 1);
    let _others = ["two", "three"].map(|name| LightWorker::start(&token, &["--name", name]));

    assert!(refused(node.admin, &["job", "cordon", "four"]).contains("no worker has the name"));
    must(node.admin, &["job", "cordon", "one"]);
    assert!(must(node.admin, &["job", "workers"]).contains("Cordoned"));
    assert!(run_with(node.admin, &["job", "run", "--wait", "all"], "").good);
    assert_eq!(states(&node, "all"), ["Succeeded"; 2]);
    fs::write(dir.path("go"), "").expect("write");
    eventually("the run ends", SOON, || states(&node, "long") == ["Succeeded"]);

    must(node.admin, &["job", "uncordon", "one"]);
    assert!(run_with(node.admin, &["job", "run", "--wait", "all"], "").good);
    assert_eq!(states(&node, "all"), ["Succeeded"; 5]);
}

#[test]
#[ignore = "ci: slow"]
fn workers_get_runs_while_the_only_voter_drains() {
    let dir = Folder::new();
    let flags = ["--worker", "--worker-label", "at=node", "--drain-timeout", "300"];
    let mut node = start(&dir, "a", &flags);
    let _worker = LightWorker::start(&worker_token(&node, &["--label", "at=worker"]), &[]);
    let tick = format!("echo tick >> {}", dir.path("ticks").display());
    let jobs = command("local", "nodeSelector: {at: node}", &until_go(&dir))
        + &command("tick", "nodeSelector: {at: worker}\n  schedule: '@every 1s'", &tick);
    apply(node.admin, &jobs);
    run(&node, "local");
    eventually("the node's run has begun", SOON, || !lines(&dir, "starts").is_empty());

    node.signal(Signal::TERM);
    eventually("the node drains", SOON, || node.errors_after(0).contains("waiting for them"));
    let before = lines(&dir, "ticks").len();
    eventually("the worker gets runs", SOON, || lines(&dir, "ticks").len() >= before + 3);
    fs::write(dir.path("go"), "").expect("write");
    node.wait(SOON);
}

#[test]
#[ignore = "ci: slow"]
fn a_worker_whose_disk_hangs_leaves_its_run_to_another() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let (token, data) = (worker_token(&node, &[]), dir.path("worker"));
    let stalled = LightWorker::start(&token, &["--data-dir", &data.display().to_string()]);
    // Opening a FIFO blocks, as a frozen file system does.
    let (output, fifo) = (data.join("output/1.1"), rustix::fs::FileType::Fifo);
    rustix::fs::mknodat(rustix::fs::CWD, output, fifo, 0o600.into(), 0).expect("a FIFO");
    apply(node.admin, &command("once", "delivery: atMostOnce", "echo done"));
    run(&node, "once");
    eventually("the worker declines", SOON, || stalled.log().contains("the disk is stalled"));
    let _other = LightWorker::start(&token, &[]);
    eventually("the run succeeds", SOON, || states(&node, "once") == ["Succeeded"]);
    assert_eq!(logs(&node, "once"), "done\n");
}
