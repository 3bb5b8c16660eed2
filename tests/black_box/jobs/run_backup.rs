//! The runs that came due between a backup and its restore.

use std::fs;

use jiff::{SignedDuration, Timestamp};
use support::commands::{apply, must, run_with};
use support::eventually;
use support::http_node::Folder;

use super::cluster::{SOON, kill, start, states};

fn job(name: &str, fields: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
         spec: {{command: {{argv: ['true']}}, {fields}}}\n"
    )
}

#[test]
#[ignore = "ci: slow"]
fn a_restore_names_the_runs_that_it_skips_or_starts_them_on_request() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();

    // Without a worker, the old node starts neither job, however long its backup takes.
    let mut old = start(&dir, "old", &[]);
    let due = Timestamp::now() + SignedDuration::from_secs(1);
    let schedule = format!("schedule: '@at {due:.0}'");
    apply(old.admin, &job("again", &schedule));
    apply(old.admin, &job("once", &format!("{schedule}, delivery: atMostOnce")));
    must(old.admin, &["cluster", "backup", "--all", &backup]);
    kill(&mut old);
    eventually("the jobs are due", SOON, || Timestamp::now() > due);

    let skipping = start(&dir, "skipping", &["--worker"]);
    let restored = run_with(skipping.admin, &["cluster", "restore", "--all", &backup], "");
    assert!(restored.good, "{restored:?}");
    assert!(states(&skipping, "again").is_empty());

    let commands = restored.err.lines().filter_map(|line| line.split_once(": corelane "));
    commands.for_each(|(_, command)| _ = must(skipping.admin, &Vec::from_iter(command.split(' '))));
    for name in ["again", "once"] {
        eventually("the backfill has run", SOON, || states(&skipping, name) == ["Succeeded"]);
    }

    let continuing = start(&dir, "continuing", &["--worker"]);
    let restored =
        run_with(continuing.admin, &["cluster", "restore", "--all", &backup, "--runs"], "");
    assert!(restored.good && restored.err.contains("job once skips"), "{restored:?}");
    assert!(!restored.err.contains("job again"), "{restored:?}");
    eventually("the due job has run", SOON, || states(&continuing, "again") == ["Succeeded"]);
    assert!(states(&continuing, "once").is_empty());
}

#[test]
#[ignore = "ci: slow"]
fn a_node_with_files_restores_its_tasks_after_a_run_of_its_own() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();
    let file = dir.path("jobs.yaml").display().to_string();
    fs::write(&file, job("mail", "") + &job("other", "")).expect("written");
    let flags = ["--worker", "--config", &file];

    let mut old = start(&dir, "old", &flags);
    must(old.admin, &["job", "enqueue", "mail", "--delay", "30d"]);
    must(old.admin, &["cluster", "backup", "--all", &backup]);
    kill(&mut old);

    let new = start(&dir, "new", &flags);
    must(new.admin, &["job", "run", "other"]);
    let restore = ["cluster", "restore", "--all", &backup, "--tasks", "--dry-run"];
    assert!(must(new.admin, &restore).starts_with("1 task restored (dry run)\n"));
    assert!(must(new.admin, &restore[..5]).ends_with("1 task restored\n"));
    assert_eq!(states(&new, "mail"), ["Waiting"]);
}
