//! The flag `-n` of the commands that name documents.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use support::commands::{must, refused, run_with};
use support::http_node::Folder;
use support::{Node, Options};

/// A job that is due once a year, and a pool. Neither has a namespace.
const DOCUMENTS: &str = "\
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: backup}
spec: {schedule: '@yearly', timeout: 1d, pool: disks, command: {argv: [echo, saved]}}
---
apiVersion: corelane.dev/v1
kind: JobPool
metadata: {name: disks}
spec: {slots: 1}
";

#[track_caller]
fn with_documents(admin: SocketAddr, args: &[&str]) -> String {
    let output = run_with(admin, args, DOCUMENTS);
    assert!(output.good, "{args:?}: {}{}", output.out, output.err);
    output.out
}

/// One field of each entry that `corelane job LIST -n NAMESPACE` prints.
#[track_caller]
fn listed(admin: SocketAddr, list: &str, namespace: &str, field: &str) -> Vec<String> {
    let json = must(admin, &["job", list, "-n", namespace, "--output", "json"]);
    let entries: Vec<Value> = serde_json::from_str(&json).expect("a list");
    entries.iter().map(|entry| entry[field].as_str().expect("a text").to_owned()).collect()
}

#[test]
fn a_job_is_applied_run_and_deleted_in_a_namespace() {
    let dir = Folder::new();
    let options = Options::default().arg("--data-dir").arg(dir.0.display().to_string());
    let node = Node::start_with(options.arg("--worker").arg("--drain-timeout=1m"));
    let admin = node.admin;
    with_documents(admin, &["apply", "-f", "-"]);
    let applied = with_documents(admin, &["apply", "-n", "ops", "-f", "-"]);
    assert!(applied.contains("ScheduledJob ops/backup created"), "{applied}");
    assert_eq!(with_documents(admin, &["diff", "-n", "ops", "--exit-code", "-f", "-"]), "");
    let in_shop = DOCUMENTS.replace("{name: disks}", "{name: disks, namespace: shop}");
    let mixed = run_with(admin, &["apply", "-n", "ops", "-f", "-"], &in_shop);
    assert!(!mixed.good && mixed.err.contains("'shop' differs from -n ops"), "{}", mixed.err);
    let stored = must(admin, &["get", "scheduledjob", "ops/backup", "-o", "yaml"]);
    assert!(stored.contains("timeout: 24h"), "{stored}");

    support::eventually("both jobs are scheduled", Duration::from_secs(30), || {
        run_with(admin, &["job", "ls"], "").out.contains("ops/backup")
    });
    assert_eq!(listed(admin, "ls", "ops", "name"), ["ops/backup"]);
    assert_eq!(listed(admin, "ls", "default", "name"), ["backup"]);
    assert_eq!(listed(admin, "pools", "ops", "name"), ["ops/disks"]);
    let run = run_with(admin, &["job", "run", "-n", "ops", "backup", "--queue", "--wait"], "");
    assert!(run.good, "{}", run.err);
    assert_eq!(must(admin, &["job", "logs", "-n", "ops", "backup"]), "saved\n");
    assert!(listed(admin, "runs", "ops", "job").contains(&"ops/backup".to_owned()));
    assert_eq!(listed(admin, "runs", "shop", "job"), [""; 0]);
    assert_eq!(must(admin, &["job", "pause", "-n", "ops", "backup"]), "ops/backup is paused\n");
    let conflict = refused(admin, &["job", "resume", "-n", "shop", "ops/backup"]);
    assert!(conflict.contains("not in the namespace shop"), "{conflict}");

    let deleted = with_documents(admin, &["delete", "-n", "ops", "-f", "-"]);
    assert!(deleted.contains("ScheduledJob ops/backup deleted"), "{deleted}");
    must(admin, &["get", "scheduledjob/backup"]);
}
