//! Tests of a job scheduler whose disk is full, or would be filled by tasks.

use rustix::process::Signal;
use support::commands::{apply, apply_soon, must, must_soon, run_with};
use support::http_node::Folder;
use support::resp::Value;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually};

use super::cluster::{SOON, cluster, command, start};
use super::light_workers::run;

#[test]
#[ignore = "ci: needs root"]
fn the_request_that_fills_the_disk_gets_an_error() {
    let dir = Folder::new();
    let data = dir.path("data");
    let disk = SmallDisk::new(&data, 64);
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(options.arg("--worker").arg("--durability").arg("none"));
    // No worker matches, so that only the requests write to the log.
    let spec = "nodeSelector: {at: nowhere}\n  parameters: {PADDING: x}";
    apply(node.admin, &command("waits", spec, "true"));
    run(&node, "waits");

    disk.fill();
    let padding = format!("PADDING={}", "x".repeat(3_000));
    let submit = || run_with(node.admin, &["job", "run", "waits", "--param", &padding], "");
    let failed = std::iter::repeat_with(submit).take(100).find(|output| !output.good);
    let error = failed.expect("the log cannot grow").err;
    assert!(error.contains("No space left") && error.contains("may still be"), "{error}");

    for listing in ["ls", "runs"] {
        let listed = run_with(node.admin, &["job", listing], "");
        assert!(listed.good && listed.out.contains("waits"), "{listed:?}");
        assert!(listed.err.contains("No space left"), "{listed:?}");
    }

    disk.free();
    eventually("requests succeed again", SOON, || submit().good);
}

#[test]
#[ignore = "ci: slow, needs root"]
fn tasks_leave_room_for_keys_and_are_cancelled_on_a_full_volume() {
    for is_cluster in [false, true] {
        let dir = Folder::new();
        let disk = SmallDisk::new(&dir.path("a"), 40);
        let node = start(&dir, "a", &["--worker", "--durability", "always"]);
        apply(node.admin, &command("mail", "", "true"));
        if is_cluster {
            must(node.admin, &["cluster", "token", "--worker"]);
        }
        must_soon(node.admin, &["job", "enqueue", "mail", "--delay", "1d", "--body", "first"]);

        let tasks = format!("{{\"delay\": \"1d\", \"body\": \"{}\"}}\n", "x".repeat(100_000));
        let enqueue =
            || run_with(node.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks.repeat(10));
        let refused = std::iter::repeat_with(enqueue).take(40).find(|output| !output.good);
        let error = refused.expect("tasks stop before the volume is full").err;
        assert!(error.contains("has no room beyond"), "{error}");

        let mut client = node.client();
        for _ in 0..30 {
            assert_eq!(client.command(&["SET", "page", &"v".repeat(100_000)]), Value::ok());
        }

        eventually("the budget has the log", SOON, || log_bytes(&node) > 3_000_000);
        eventually("the node holds spare space", SOON, || holds_deleted_file(&node, "spare"));

        disk.fill();
        eventually("the tasks are cancelled", SOON, || {
            run_with(node.admin, &["job", "cancel", "--all", "mail"], "").good
        });
        eventually("the space is free", SOON, || log_bytes(&node) < 3_000_000);

        disk.free();
        eventually("tasks are accepted again", SOON, || enqueue().good);
    }
}

/// Three voters, of which node 3 has a small disk. It is paused, and its limit is stored.
struct SmallMember {
    nodes: Vec<Node>,
    disk: SmallDisk,
    dir: Folder,
}

impl SmallMember {
    fn new() -> Self {
        let dir = Folder::new();
        let disk = SmallDisk::new(&dir.path("c"), 40);
        let nodes = Vec::from(cluster(&dir, start(&dir, "a", &["--worker"])));
        apply_soon(nodes[0].admin, &command("mail", "", "true"));
        must_soon(nodes[0].admin, &["job", "enqueue", "mail", "--delay", "1d"]);

        eventually("the limit is stored", SOON, || {
            let mut grep = std::process::Command::new("grep");
            grep.args(["-rqF", r#"{\"3\":"#]).arg(dir.path("a/raft/jobs"));
            grep.status().expect("run").success()
        });
        nodes[2].signal(Signal::STOP);
        Self { nodes, disk, dir }
    }

    /// Enqueues a megabyte at a time, and returns the error that ends it.
    fn fill_with_tasks(&self) -> String {
        let tasks = format!("{{\"delay\": \"1d\", \"body\": \"{}\"}}\n", "x".repeat(100_000));
        let args = ["job", "enqueue", "mail", "-f", "-"];
        let enqueue = || run_with(self.nodes[0].admin, &args, &tasks.repeat(10));

        let mut errors = std::iter::repeat_with(enqueue).take(40).map(|output| output.err);
        errors.find(|error| error.contains("no room")).expect("tasks stop before 40 MB")
    }

    fn await_task_on_small_disk(&self, id: &str) {
        must_soon(self.nodes[0].admin, &["job", "enqueue", "mail", "--delay", "1d", "--id", id]);
        eventually("the small member has caught up", SOON, || {
            let mut grep = std::process::Command::new("grep");
            grep.args(["-rqF", id]).arg(self.dir.path("c/raft/jobs"));
            grep.status().expect("run").success()
        });
    }
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_stopped_member_limits_tasks_and_is_freed_by_their_cancellation() {
    let mut small = SmallMember::new();

    // No scheduler that has heard from the small member is left.
    for node in &mut small.nodes[..2] {
        node.signal(Signal::KILL);
        node.wait(SOON);
    }
    small.nodes[0] = start(&small.dir, "a", &["--worker"]);
    small.nodes[1] = start(&small.dir, "b", &["--worker"]);

    let error = small.fill_with_tasks();
    assert!(error.contains("the disk of node 3 has no room"), "{error}");

    // Other files leave less room than the limit has promised.
    let placeholder = small.dir.path("c/placeholder");
    std::fs::write(&placeholder, vec![1; 1 << 20]).expect("write");
    small.disk.fill();
    std::fs::remove_file(placeholder).expect("remove");
    small.nodes[2].signal(Signal::CONT);
    eventually("the tasks do not fit", SOON, || small.nodes[2].output().contains("No space left"));

    must_soon(small.nodes[0].admin, &["job", "cancel", "--all", "mail"]);
    small.await_task_on_small_disk("after-the-cancellation");
}

/// The size of the log of jobs, as the node's budgets have it.
fn log_bytes(node: &Node) -> u64 {
    const SERIES: &str = r#"corelane_budget_used{resource="disk",consumer="tasks"} "#;
    let (_, _, metrics) = support::http::get(node.admin, "/metrics");

    let value = metrics.lines().find_map(|line| line.strip_prefix(SERIES));
    value.expect("a row for tasks").parse().expect("a number")
}

fn holds_deleted_file(node: &Node, name: &str) -> bool {
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("it runs");
    let mut targets = descriptors.flatten().filter_map(|it| std::fs::read_link(it.path()).ok());

    targets.any(|target| target.ends_with(format!("{name} (deleted)")))
}
