//! A node that is full of keys refuses the runs, forwarded tasks and backups that it has no room for.

use std::thread;

use support::commands::{apply_soon, must, must_soon, run_with};
use support::http_node::Folder;
use support::machines::isolated;

use super::tasks::{join, plain_mix};
use super::{Container, Mix, document, load, start};

/// Applies a job whose runs and tasks wait, since no worker runs commands.
fn apply_job(container: &Container, name: &str, fields: &str) {
    let spec = format!("command: {{argv: ['true']}}, {fields}");

    apply_soon(container.node.admin, &document("corelane.dev/v1", "ScheduledJob", name, &spec));
}

/// Two tasks that nearly fill a request.
fn large_tasks() -> String {
    format!("{{\"delay\": \"24h\", \"body\": \"{}\"}}\n", "x".repeat(1_900_000)).repeat(2)
}

#[track_caller]
fn expect_no_room(container: &Container, error: &str) {
    assert_eq!(container.group.kills(), 0, "the node was killed: {error}");
    assert!(error.contains("no memory left"), "{error}");
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_node_refuses_a_backlog_of_runs_and_starts_other_jobs() {
    isolated(|| {
        let mix = plain_mix(2_000_010);
        let (mut first, _backend) = start(&mix);
        apply_job(&first, "flood", "parameters: {A: '', B: '', C: '', D: ''}");
        apply_job(&first, "other", "parameters: {}");

        let items = Vec::from_iter((0..100).map(|item| format!("item{item}"))).join(", ");
        let hourly = format!(
            "http: {{url: 'http://127.0.0.1:9/'}}, schedule: '0 * * * *', withItems: [{items}]"
        );
        apply_soon(
            first.node.admin,
            &document("corelane.dev/v1", "ScheduledJob", "hourly", &hourly),
        );
        load(&mix, &first);

        let backfill = ["job", "backfill", "hourly", "--from", "2025-01-01", "--to", "2025-01-04"];
        expect_no_room(&first, &run_with(first.node.admin, &backfill, "").err);

        let values =
            ["A", "B", "C", "D"].map(|name| format!("--param={name}={}", "x".repeat(4_000)));
        let mut run = vec!["job", "run", "--queue", "flood"];
        run.extend(values.iter().map(String::as_str));
        let refused = (0..2_000).map(|_| run_with(first.node.admin, &run, "")).find(|it| !it.good);
        expect_no_room(&first, &refused.expect("a refusal").err);

        first.kill();
        first.start_again();

        for command in [["job", "run", "--queue", "other"], ["job", "cancel", "--all", "flood"]] {
            first.expect(&command.join(" "), || run_with(first.node.admin, &command, "").good);
        }
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_leader_refuses_the_large_requests_that_members_forward() {
    isolated(|| {
        let mix = plain_mix(2_000_011);
        let (first, _backend) = start(&mix);
        let others = join(&Mix { mebibytes: 512, ..plain_mix(mix.seed) }, &first);
        apply_job(&first, "mail", "queue: {maxBodySize: 2mb}");

        let enqueue = |member: &Container, tasks: &str| {
            run_with(member.node.admin, &["job", "enqueue", "mail", "-f", "-"], tasks)
        };
        for member in &others {
            member.expect("a small task is admitted", || enqueue(member, "{}\n").good);
        }
        load(&mix, &first);

        let tasks = &large_tasks();
        thread::scope(|scope| {
            for member in others.iter().cycle().take(6) {
                scope.spawn(move || enqueue(member, tasks));
            }
        });

        // On a busy machine another member may have taken over. It then refuses for the full one.
        first.expect("the request is refused for lack of memory", || {
            enqueue(&others[0], tasks).err.contains("memory")
        });
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_leader_refuses_a_backup_of_large_tasks_until_it_has_room() {
    isolated(|| {
        let folder = Folder::new();
        let backup = folder.path("backup").display().to_string();

        let source = Container::start(&Mix { mebibytes: 512, ..plain_mix(2_000_012) }, 3, None);
        apply_job(&source, "mail", "queue: {maxBodySize: 2mb}");
        let enqueued =
            run_with(source.node.admin, &["job", "enqueue", "mail", "-f", "-"], &large_tasks());
        assert!(enqueued.good, "{enqueued:?}");
        must(source.node.admin, &["cluster", "backup", "--all", &backup]);

        let mix = plain_mix(2_000_012);
        let (first, _backend) = start(&mix);
        let _others = join(&Mix { mebibytes: 512, ..plain_mix(mix.seed) }, &first);
        load(&mix, &first);

        let restore = ["cluster", "restore", "--all", "--tasks", "--replace", &backup];
        let restore = || run_with(first.node.admin, &restore, "");
        first.expect("the restore is refused", || restore().err.contains("no memory left"));

        first.call("FLUSHALL");
        first.expect("the backup is restored", || restore().good);

        let tasks = must_soon(first.node.admin, &["job", "tasks", "mail"]);
        assert_eq!(tasks.matches("Waiting").count(), 2, "{tasks}");
    });
}
