//! Jobs that exhaust a resource do not harm the node's other systems.

use support::commands::{apply, must, run_with};
use support::http_node::Folder;
use support::resp::Value;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually};

use super::cluster::{SOON, command, start, states};

#[test]
fn commands_are_killed_before_their_node() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--worker"]);
    let node_score = || std::fs::read_to_string(format!("/proc/{}/oom_score_adj", node.pid()));
    let before = node_score().expect("a score");

    let script = "until grep -qx 1000 /proc/$$/oom_score_adj; do sleep 0.01; done";
    apply(node.admin, &command("resize", "", script));
    must(node.admin, &["job", "run", "resize"]);

    eventually("the command has the score", SOON, || states(&node, "resize") == ["Succeeded"]);
    assert_eq!(node_score().expect("a score"), before);
}

#[test]
fn status_warns_if_the_kernel_may_kill_the_node_for_a_command() {
    let dir = Folder::new();
    let options = Options { oom_score: Some(1_000), ..Options::default() }.arg("--worker");
    let node = Node::start_with(options.arg("--data-dir").arg(dir.path("a").display().to_string()));

    eventually("status has the warning", SOON, || {
        run_with(node.admin, &["status"], "").out.contains("shared_fate")
    });
}

#[test]
#[ignore = "ci: slow, needs root"]
fn the_output_of_failed_tasks_leaves_room_for_keys() {
    const TASKS: usize = 45;
    let dir = Folder::new();
    let _disk = SmallDisk::new(&dir.path("a"), 40);
    let node = start(&dir, "a", &["--worker", "--durability", "always"]);

    let script = "head -c 1000000 /dev/zero; echo end; exit 1";
    apply(node.admin, &command("mail", "maxActiveRuns: 1", script));
    let tasks = "{}\n".repeat(TASKS);
    assert!(run_with(node.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks).good);
    eventually("all fail", SOON, || node.metric("corelane_job_task_failed") == TASKS as f64);

    let output = |run: usize| std::fs::read(dir.path(&format!("a/jobs/output/{run}.1")));
    assert!(output(1).is_err());
    assert!(output(TASKS).expect("the newest output").ends_with(b"end\n"));

    let mut client = node.client();
    for _ in 0..30 {
        assert_eq!(client.command(&["SET", "page", &"v".repeat(100_000)]), Value::ok());
    }
    must(node.admin, &["job", "purge", "mail"]);
}
