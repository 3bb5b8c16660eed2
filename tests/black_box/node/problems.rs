//! Problems that come from files, from scripts and from the history of jobs, and how they end.

use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use support::certificates::Authority;
use support::commands::{must, run_with};
use support::http_node::{Folder, configured, manifests, reload};
use support::http_server::Upstream;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually, http, tools};

const LIMIT: Duration = Duration::from_secs(20);

/// The node's problems as `KIND SUBJECT`, without those of the machine's disk and memory.
fn problems(node: &Node) -> Vec<String> {
    let status = http::get(node.admin, "/api/v1/status?problems=true").2;
    let status: Value = serde_json::from_str(&status).expect("JSON");
    let describe = |problem: &Value| {
        let [kind, subject, cause] =
            ["kind", "subject", "cause"].map(|name| problem[name].as_str().expect("text"));
        (kind != "disk_low" && !cause.starts_with("the process uses"))
            .then(|| format!("{kind} {subject}"))
    };
    status["problems"].as_array().expect("problems").iter().filter_map(describe).collect()
}

#[track_caller]
fn await_problems(node: &Node, expected: &[&str]) {
    eventually(&format!("the problems are {expected:?}"), LIMIT, || problems(node) == expected);
}

#[test]
fn rejected_files_are_problems_until_they_are_corrected() {
    let (dir, authority) = (Folder::new(), Authority::new());
    let (valid, certificate) =
        (manifests(&[([127, 0, 0, 1], 1).into()], "", ""), authority.issue("node", "localhost"));
    let options = configured(Options::default(), &dir.write("config.yaml", &valid));
    let options = options.arg("--resp-tls=127.0.0.1:0").arg("--https=127.0.0.1:0");
    let node = Node::start_with(certificate.flags().into_iter().fold(options, Options::arg));
    let pem = std::fs::read(&certificate.certificate).expect("the certificate");
    std::fs::write(&certificate.certificate, "garbage").expect("a write");
    dir.write("config.yaml", "kind: Unknown");
    assert!(!reload(&node));
    await_problems(&node, &["reload_rejected This node"; 2]);
    let status = must(node.admin, &["status"]);
    assert!(status.contains("config.yaml") && status.contains("node.crt"), "{status}");

    std::fs::write(&certificate.certificate, pem).expect("a write");
    dir.write("config.yaml", &valid);
    assert!(reload(&node));
    await_problems(&node, &[]);
}

#[test]
#[ignore = "ci: slow"]
fn a_node_that_keeps_crashing_is_reported_until_a_clean_stop() {
    let dir = Folder::new();
    let options = Options::default().arg("--data-dir").arg(dir.0.display().to_string());
    let restart = |mut node: Node, signal| {
        node.signal(signal);
        node.wait(LIMIT);
        Node::start_with(options.clone())
    };

    let mut node = Node::start_with(options.clone());
    for _ in 0..3 {
        await_problems(&node, &[]);
        node = restart(node, Signal::KILL);
    }
    await_problems(&node, &["node_restarting This node"]);

    await_problems(&restart(node, Signal::TERM), &[]);
}

#[test]
fn a_full_cache_without_evictable_keys_is_reported_also_for_scripts() {
    let node = Node::start_with(Options::default());
    let mut redis = node.client();
    redis.command(&["SET", "large", &"x".repeat(4 << 20)]);
    assert!(!redis.call("CONFIG SET maxmemory-policy volatile-lru maxmemory 2mb").is_error());
    await_problems(&node, &["memory_high This node"]);
    eventually("an OOM error in a script is critical", LIMIT, || {
        let reply = redis.command(&["EVAL", "return redis.call('set', KEYS[1], 1)", "1", "k"]);
        assert!(reply.text().contains("OOM"), "{reply:?}");
        problems(&node) == ["cache_full This node", "memory_high This node"]
    });
}

#[test]
#[ignore = "ci: slow"]
fn failed_and_blocked_jobs_are_the_same_after_a_restart() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let options = Options::default().arg("--data-dir").arg(dir.0.display().to_string());
    let mut node = Node::start_with(options.clone());
    let job = |(name, fields): (&str, &str)| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
             spec: {{schedule: '@yearly', {fields} http: {{url: 'http://{}/status/500'}}}}\n",
            upstream.addr
        )
    };
    let jobs = [
        ("forgotten", "failedJobsHistoryLimit: 0,"),
        ("no-pool", "pool: missing,"),
        ("paused", ""),
        ("resumed", ""),
    ];
    assert!(run_with(node.admin, &["apply", "-"], &jobs.map(job).concat()).good);
    for name in ["forgotten", "paused", "resumed"] {
        must(node.admin, &["job", "run", name]);
    }
    let [forgotten, paused, resumed] =
        ["job_failed Job forgotten", "job_failed Job paused", "job_failed Job resumed"];
    let blocked = "job_blocked Job no-pool";
    await_problems(&node, &[forgotten, paused, resumed, blocked]);
    must(node.admin, &["job", "pause", "paused"]);
    must(node.admin, &["job", "pause", "resumed"]);
    await_problems(&node, &[forgotten, blocked]);
    must(node.admin, &["job", "resume", "resumed"]);
    // A cancelled run takes the place of the failed one in the history.
    let endless = job(("resumed", "")).replace("/status/500", "/slow/600000/1");
    assert!(run_with(node.admin, &["apply", "-"], &endless).good);
    must(node.admin, &["job", "run", "resumed"]);
    must(node.admin, &["job", "cancel", "resumed"]);
    eventually("the failed run has left the history", LIMIT, || {
        let runs = http::get(node.admin, "/api/v1/jobs/runs?job=resumed").2;
        runs.contains("Cancelled") && !runs.contains("Failed")
    });

    node.signal(Signal::TERM);
    assert!(node.wait(LIMIT).success());
    let node = Node::start_with(options);
    let mut first = Vec::new();
    eventually("the jobs are loaded", LIMIT, || {
        first = problems(&node);
        !first.contains(&"starting This node".into())
    });
    first.retain(|problem| problem != blocked);
    assert_eq!(first, [forgotten, resumed]);
}

#[test]
#[ignore = "ci: needs root"]
fn a_failed_snapshot_is_a_problem_until_one_succeeds() {
    let dir = Folder::new();
    let disk = dir.path("disk");
    let _disk = SmallDisk::new(&disk, 64);
    let limit_inodes = |count: u32| {
        let mut mount = Command::new("mount");
        tools::must(mount.arg(format!("-oremount,nr_inodes={count}")).arg(&disk), LIMIT);
    };
    limit_inodes(200);
    let node = Node::start_with(
        Options::default().arg("--data-dir").arg(disk.join("data").display().to_string()),
    );
    let mut client = node.client();
    assert_eq!(client.call("SET key 1").text(), "OK");
    (0..200).for_each(|n| drop(std::fs::write(disk.join(n.to_string()), "")));
    assert!(client.call("SAVE").is_error());
    assert!(problems(&node).contains(&"snapshot_failed This node".into()));
    assert!(must(node.admin, &["status"]).contains("of its 200 inodes"));
    limit_inodes(1_000);
    // The journal may have found the disk full, too, and tries again a little later.
    eventually("a snapshot is stored", LIMIT, || !client.call("SAVE").is_error());
    await_problems(&node, &[]);
}
