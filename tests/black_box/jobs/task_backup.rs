//! Tasks in `cluster backup --all` and `restore --all --tasks`.

use std::io;
use std::sync::Mutex;

use serde_json::json;
use support::commands::{apply, must, refused, run_with};
use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::{Node, eventually};

use super::cluster::{SOON, kill, start, states};

/// What the handler has received of a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Delivery {
    name: String,
    id: String,
    body: String,
}

static DELIVERIES: Mutex<Vec<Delivery>> = Mutex::new(Vec::new());

/// Records a task. Its first attempt fails or hangs if its name says so.
fn handle(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let mut body = Vec::new();
    while let Some(piece) = line.piece()? {
        body.extend(piece);
    }

    let header = |name| request.field(name).unwrap_or_default().to_owned();
    let name = header("corelane-task-name");
    let body = String::from_utf8_lossy(&body).into();
    let delivery = Delivery { name: name.clone(), id: header("corelane-task-id"), body };
    DELIVERIES.lock().expect("the deliveries").push(delivery);

    match (&*name, &*header("corelane-attempt")) {
        ("fails", "1") => line.write("HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n").map(|()| true),
        ("hangs", "1") => line.until_closed(),
        _ => line.whole(b""),
    }
}

/// Waits for `count` deliveries, and returns all by their names.
fn take_deliveries(count: usize) -> Vec<Delivery> {
    let deliveries = || DELIVERIES.lock().expect("the deliveries");
    eventually("the handler gets the tasks", SOON, || deliveries().len() >= count);

    let mut taken = std::mem::take(&mut *deliveries());
    taken.sort();
    taken
}

fn enqueue(node: &Node, names: &[&str]) -> String {
    let task =
        |name: &&str| format!("{}\n", json!({"id": name, "body": format!("ü \"{name}\"\n")}));
    let tasks: String = names.iter().map(task).collect();

    let output = run_with(node.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks);
    assert!(output.good, "{output:?}");
    output.out
}

#[test]
#[ignore = "ci: slow"]
fn restored_tasks_reach_the_handler_with_their_bodies_and_ids() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();
    let handler = Upstream::with("127.0.0.1:0".parse().expect("an address"), handle);
    let job = format!(
        "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: mail}}\n\
         spec: {{maxActiveRuns: 1, timeout: 1h, http: {{url: 'http://{}/', method: POST}}}}\n",
        handler.addr
    );

    // The third task holds the only slot, so that the fourth still waits at the backup.
    let mut old = start(&dir, "old", &[]);
    apply(old.admin, &job);
    enqueue(&old, &["done", "fails", "hangs", "waits"]);
    let mut expected = take_deliveries(3).split_off(1);
    let saved = must(old.admin, &["cluster", "backup", "--all", &backup]);
    assert!(saved.contains("it also has 3 tasks"), "{saved}");

    let restore = ["cluster", "restore", "--all", &backup, "--replace", "--tasks"];
    assert!(refused(old.admin, &restore).contains("nothing was restored"));
    must(old.admin, &["job", "cancel", "3"]);
    expected.extend(take_deliveries(1));
    kill(&mut old);

    let new = start(&dir, "new", &[]);
    let skipped = run_with(new.admin, &restore[..4], "");
    assert!(skipped.good && skipped.err.contains("3 tasks skipped"), "{skipped:?}");
    assert!(states(&new, "mail").is_empty());

    assert!(must(new.admin, &restore).ends_with("3 tasks restored\n"));
    assert_eq!(take_deliveries(2), expected[1..]);
    must(new.admin, &["job", "retry", "mail"]);
    assert_eq!(take_deliveries(1), expected[..1]);

    let repeated = must(new.admin, &restore);
    assert!(repeated.contains("0 tasks restored"), "{repeated}");
    assert_eq!(enqueue(&new, &["done", "further"]), "run 1\nrun 5\n");
    assert_eq!(take_deliveries(1)[0].name, "further");
}

/// 0.4.0 refuses such a snapshot. From the log alone it would start, and skip the restored tasks.
#[test]
#[ignore = "ci: slow"]
fn a_member_of_a_cluster_stores_a_snapshot_with_the_restore() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();
    let job = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: mail}\n\
        spec: {suspend: true, http: {url: 'http://127.0.0.1:1/'}}\n";

    let mut old = start(&dir, "old", &[]);
    apply(old.admin, job);
    enqueue(&old, &["waits"]);
    must(old.admin, &["cluster", "backup", "--all", &backup]);
    kill(&mut old);

    let new = start(&dir, "new", &[]);
    must(new.admin, &["cluster", "token"]);
    must(new.admin, &["cluster", "restore", "--all", &backup, "--tasks"]);

    eventually("the snapshot has the restore", SOON, || {
        let snapshot = std::fs::read(dir.path("new/raft/jobs/snapshot")).unwrap_or_default();
        String::from_utf8_lossy(&snapshot).contains("\"restored\"")
    });
}
