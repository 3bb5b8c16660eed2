//! A single node whose clock was briefly far ahead.

use std::fs;

use support::commands::{apply, must, run_with};
use support::http_node::Folder;
use support::{Node, Options, eventually};

use super::cluster::{SOON, command, lines};

#[test]
#[ignore = "ci: needs libfaketime"]
fn failed_tasks_stay_and_one_command_releases_the_schedules() {
    let dir = Folder::new();
    let clock = dir.path("clock");
    let set_clock = |offset: &str| {
        // The node must never read an empty file.
        fs::write(dir.path("next"), offset).expect("write");
        fs::rename(dir.path("next"), &clock).expect("rename");
    };
    set_clock("+0\n");

    let data = dir.path("data").display().to_string();
    let mut options = Options::default().arg("--data-dir").arg(data).arg("--worker");
    options.env = vec![
        ("LD_PRELOAD".into(), support::tools::faketime()),
        ("FAKETIME_TIMESTAMP_FILE".into(), clock.display().to_string()),
        ("FAKETIME_CACHE_DURATION".into(), "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC".into(), "1".into()),
    ];
    let node = Node::start_with(options);
    let status = || run_with(node.admin, &["status"], "").out;

    let script = format!("echo $CORELANE_SCHEDULED >> {}", dir.path("ticks").display());
    let tick = command("tick", "schedule: '@every 1s'", &script);
    apply(node.admin, &(tick + &command("mail", "", "false")));
    must(node.admin, &["job", "enqueue", "mail", "--body", "receipt"]);
    eventually("the task fails", SOON, || node.metric("corelane_job_task_failed") == 1.0);

    let tomorrow = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(24);
    let is_ahead = |line: &String| line.parse().is_ok_and(|due: jiff::Timestamp| due > tomorrow);
    set_clock("+400d\n");
    eventually("a run starts early", SOON, || lines(&dir, "ticks").iter().any(is_ahead));
    set_clock("+0\n");
    eventually("the schedule is reported", SOON, || status().contains("corelane job release"));

    let on_time = || lines(&dir, "ticks").iter().filter(|line| !is_ahead(line)).count();
    let before = on_time();
    let preview = must(node.admin, &["job", "release", "--dry-run", "-n", "default"]);
    assert!(preview.starts_with("tick would be released"), "{preview}");
    assert_eq!(must(node.admin, &["job", "release", "-n", "ops"]), "no schedule is held\n");

    let released = must(node.admin, &["job", "release"]);
    assert!(released.starts_with("tick is released") && released.contains("may repeat"));

    eventually("runs start again", SOON, || on_time() > before);
    eventually("the problem ends", SOON, || !status().contains("corelane job release"));
    assert_eq!(must(node.admin, &["job", "release"]), "no schedule is held\n");
    assert!(must(node.admin, &["job", "ls"]).contains("1 failed"));
}
