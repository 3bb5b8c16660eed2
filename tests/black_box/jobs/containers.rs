//! Tests of container jobs (`command.image`), with a script in place of the container engine.

use std::fs;
use std::os::unix::fs::symlink;

use rustix::process::Signal;
use support::commands::{apply, must};
use support::http_node::Folder;
use support::light_worker::{LightWorker, worker_token};
use support::{Node, eventually, root};

use super::cluster::{SOON, command, lines, start, states};
use super::light_workers::{SECRET, logs, run};

pub(super) fn job(name: &str, command: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
         spec: {{command: {{{command}}}}}\n"
    )
}

#[test]
#[ignore = "ci: slow"]
fn the_engine_gets_no_secret_as_an_argument_and_removes_interrupted_containers() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let token = worker_token(&node, &[]);
    let _plain = LightWorker::spawn(&token, &[], &[("CORELANE_CONTAINER_ENGINE", "none")]).ready();
    let report = "image: 'report:1', args: [--all], envFrom: [{secretRef: {name: db}}], \
                  env: {HOME: /in/image, TEXT: \"a\\nb\"}";
    apply(node.admin, &(job("report", report) + &job("long", "image: endless") + SECRET));
    run(&node, "report");
    assert!(must(node.admin, &["job", "runs"]).contains("has Podman or Docker"));

    let engine = dir.path("engine").display().to_string();
    symlink(root().join("tests/black_box/jobs/container_engine.sh"), &engine).expect("a link");
    let worker = LightWorker::spawn(&token, &[], &[("CORELANE_CONTAINER_ENGINE", &engine)]).ready();
    eventually("the run ends", SOON, || states(&node, "report") == ["Succeeded"]);
    let calls = fs::read_to_string(dir.path("engine.calls")).expect("a call");
    assert!(calls.starts_with("run --rm ") && calls.ends_with(" report:1 --all\n"), "{calls}");
    assert!(!calls.contains("hunter2"), "{calls}");
    let output = logs(&node, "report");
    for line in ["PASSWORD=***\n", "HOME=/in/image\n", "CORELANE_JOB=report\n", "TEXT=a\nb\n"] {
        assert!(output.contains(line), "{output}");
    }

    let count = |call: &str| {
        lines(&dir, "engine.calls").iter().filter(|line| line.starts_with(call)).count()
    };
    run(&node, "long");
    eventually("the container starts", SOON, || count("run ") == 2);
    must(node.admin, &["job", "cancel", "long"]);
    eventually("the run is cancelled", SOON, || states(&node, "long") == ["Cancelled"]);
    assert_eq!(count("rm --force corelane-"), 1);
    run(&node, "long");
    // The worker reads output only after it has registered the container with its reaper.
    eventually("the container writes", SOON, || logs(&node, "long").contains("CORELANE_RUN=3"));
    worker.signal(Signal::KILL);
    eventually("the reaper removes the container", SOON, || count("rm --force corelane-") == 2);
}

/// Starts a node and a worker whose container engine runs the command as PID 1 in new Linux
/// namespaces.
fn start_with_namespaces(dir: &Folder) -> (Node, LightWorker) {
    support::needs_root();
    let node = start(dir, "a", &[]);
    let engine = root().join("tests/black_box/jobs/namespace_engine.sh").display().to_string();
    let env = [("CORELANE_CONTAINER_ENGINE", engine.as_str())];
    let worker = LightWorker::spawn(&worker_token(&node, &[]), &[], &env).ready();
    (node, worker)
}

fn script_job(name: &str, script: &str) -> String {
    job(name, &format!("image: shell, argv: [sh, -c, '{script}']"))
}

#[test]
#[ignore = "ci: needs root"]
fn the_children_of_a_shell_in_a_container_get_sigterm() {
    let dir = Folder::new();
    let (node, _worker) = start_with_namespaces(&dir);
    let child =
        "trap 'sleep 0.2; echo cleaned up; exit' TERM; echo began; while :; do sleep 0.1; done";
    let child = dir.write("child", child).display().to_string();
    for (name, trap) in [("plain", ""), ("trapping", "trap \"echo trapped; exit\" TERM;")] {
        apply(node.admin, &script_job(name, &format!("{trap} sh {child}; echo went on")));
        run(&node, name);
        eventually("the child runs", SOON, || logs(&node, name).contains("began"));
        must(node.admin, &["job", "cancel", name]);
        eventually("the run is cancelled", SOON, || states(&node, name) == ["Cancelled"]);
        let output = logs(&node, name);
        assert!(output.contains("cleaned up") && !output.contains("went on"), "{output}");
        assert_eq!(output.contains("trapped"), !trap.is_empty(), "{output}");
    }
}

#[test]
#[ignore = "ci: needs root"]
fn a_container_can_replace_its_output_file() {
    let dir = Folder::new();
    let (node, _worker) = start_with_namespaces(&dir);
    let new = dir.path("new").display().to_string();
    let script = format!("echo ROWS=7 > {new}; mv {new} $CORELANE_OUTPUT");
    let report = command("report", "dependsOn: [load]\n  parameters: {ROWS: none}", "echo $ROWS");
    apply(node.admin, &(script_job("load", &script) + &report));
    run(&node, "load");
    eventually("the graph ends", SOON, || {
        assert_ne!(states(&node, "load"), ["Failed"], "{}", logs(&node, "load"));
        states(&node, "report") == ["Succeeded"]
    });
    assert_eq!(logs(&node, "report"), "7\n");
}
