//! Tests of `workspace: true`, and of the workers that may mount a volume.

use documents::schedule::Variables;
use jobs::Ending::{Failed, Succeeded};
use jobs::{RunId, WorkerHello, WorkerId, WorkspaceUse};

use super::harness::{Harness, WORKER, document, job};
use super::offer;

fn graph() -> Harness {
    Harness::new(&[job("dump", "workspace: true"), job("upload", "dependsOn: [dump]")])
}

#[test]
fn a_workspace_lasts_as_long_as_its_graph_run() {
    let mut harness = graph();
    let workspace = |must_exist| Some(WorkspaceUse { run: RunId(1), must_exist });
    let alone = harness.scheduler.queue_run("upload", &Variables::default(), harness.now);
    assert!(alone.is_err_and(|error| error.to_string().contains("needs the workspace of dump")));
    harness.run("dump");
    assert_eq!(harness.running[0].step.workspace, workspace(false));
    harness.fail_over();
    harness.end("dump", Succeeded);
    assert_eq!(harness.running[0].step.workspace, workspace(true));
    assert_eq!(harness.removed_workspaces, []);
    harness.end("upload", Failed);
    assert_eq!(harness.removed_workspaces, [RunId(1)]);
    harness.scheduler.run_again(RunId(2), harness.now).expect("a failed graph");
    assert_eq!(harness.after(0), "dump", "the files must be made again");
}

#[test]
fn an_edit_of_workspace_gives_no_step_a_wrong_directory() {
    let documents = |fields| [job("dump", fields), job("upload", "dependsOn: [dump]")];
    let mut harness = graph();
    harness.run("dump");
    harness.apply(&documents(""));
    harness.end("dump", Succeeded);
    assert!(harness.running[0].step.workspace.is_some(), "the run keeps its workspace");
    harness.end("upload", Succeeded);
    assert_eq!(harness.removed_workspaces, [RunId(1)]);

    harness.run("dump");
    harness.apply(&documents("workspace: true"));
    assert_eq!(harness.end("dump", Succeeded), "");
    assert!(harness.newest("upload").1.contains("before `workspace: true` was set"));
    harness.scheduler.run_again(RunId(4), harness.now).expect("a failed graph");
    assert_eq!(harness.after(0), "dump");
    assert_eq!(harness.end("dump", Succeeded), "upload");
}

#[test]
fn a_step_fails_when_the_worker_of_its_workspace_is_lost() {
    let mut harness = graph();
    harness.run("dump");
    let hello = WorkerHello { offer: offer(1_000), ..WorkerHello::default() };
    harness.scheduler.join(WorkerId(2), &hello, harness.now);
    harness.end("dump", Succeeded);
    harness.running.clear();
    harness.scheduler.lose(WORKER, "silent", harness.now);
    assert_eq!(harness.after(60), "");
    let (ending, detail) = harness.newest("upload");
    assert!(ending == Some(Failed) && detail.contains("workspace is lost"), "{ending:?}: {detail}");
}

#[test]
fn a_workspace_waits_a_minute_for_a_worker_that_has_shut_down() {
    for (seconds, ending) in [(59, None), (61, Some(Failed))] {
        let mut harness = graph();
        harness.run("dump");
        harness.end("dump", Succeeded);
        harness.running.clear();
        harness.scheduler.leave(WORKER, harness.now);
        harness.after(seconds);
        let hello =
            WorkerHello { offer: offer(1), workspaces: vec![RunId(1)], ..WorkerHello::default() };
        harness.scheduler.join(WORKER, &hello, harness.now);
        assert_eq!(harness.after(0) == "upload", ending.is_none());
        assert_eq!(harness.newest("upload").0, ending);
        assert_eq!(harness.removed_workspaces.is_empty(), ending.is_none());
    }
}

#[test]
fn a_workspace_waits_for_a_worker_that_was_killed() {
    let mut harness = graph();
    harness.run("dump");
    harness.end("dump", Succeeded);
    harness.running.clear();
    harness.scheduler.give_up(WORKER, harness.now);
    assert_eq!(harness.after(50), "");
    let hello =
        WorkerHello { offer: offer(1), workspaces: vec![RunId(1)], ..WorkerHello::default() };
    harness.scheduler.join(WORKER, &hello, harness.now);
    assert_eq!(harness.after(0), "upload");
}

#[test]
fn a_volume_needs_a_worker_that_allows_its_path() {
    let backup = |name, path: &str| {
        let volumes = format!("[{{hostPath: {path}, mountPath: /data}}]");
        document(
            "ScheduledJob",
            name,
            &format!("command: {{argv: [a], image: a, volumes: {volumes}}}"),
        )
    };
    let mut harness =
        Harness::new(&[backup("inside", "/srv/shop/db"), backup("outside", "/srv/shops")]);
    (harness.offer.containers, harness.offer.volumes) = (true, vec!["/srv/shop".into()]);
    harness.fail_over();
    assert_eq!(harness.run("inside"), "inside");
    assert_eq!(harness.run("outside"), "inside");
    let (ending, detail) = harness.newest("outside");
    assert!(ending == Some(Failed) && detail.contains("/srv/shops"), "{ending:?}: {detail}");
}
