//! Tasks and whole pipelines, through the API and the command line.

use serde_json::{Value, json};
use support::commands::{apply, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::{Node, eventually};

use super::cluster::{SOON, command, kill, lines, start, states, workers};

const SECRET_SHA256: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

fn post(node: &Node, token: &str, path: &str, body: &Value) -> (u16, String) {
    let (body, mut client) = (body.to_string(), HttpClient::connect(node.admin));
    client.send(format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    ));
    let response = client.response();
    (response.status, response.text())
}

#[test]
#[ignore = "ci: slow"]
fn tasks_survive_a_crash_and_failed_ones_are_repeated() {
    let dir = Folder::new();
    let (access, done, mended) = (dir.path("access"), dir.path("done"), dir.path("mended"));
    std::fs::write(&access, format!("shop enqueue:mail sha256:{SECRET_SHA256}\n")).expect("a file");
    let mut node = start(&dir, "a", &["--admin-access", &access.display().to_string()]);
    let (done, mended) = (done.display(), mended.display());
    let script =
        format!("test -e {mended} -a -n \"$CORELANE_TASK_ID\" && echo \"$TO $(cat)\" >> {done}");
    apply(
        node.admin,
        &(command("mail", "parameters: {TO: nobody}", &script) + &command("other", "", "true")),
    );
    let enqueue = |job: &str, tasks: Value| {
        post(&node, "secret", "/api/v1/jobs", &json!({"enqueue": {"job": job, "tasks": tasks}}))
    };
    let task = json!({"id": "order-7", "body": "$(id)", "parameters": {"TO": "ann"}});
    assert_eq!(enqueue("mail", json!([task, task])), (200, "{\"runs\":[1,1]}\n".into()));
    assert_eq!(enqueue("mail", json!(vec![json!({}); 1_001])).0, 413);
    assert_eq!(enqueue("mail", json!([{"dealy": "1h"}])).0, 400);
    assert_eq!(enqueue("other", json!([{}])).0, 403);
    assert_eq!(post(&node, "secret", "/api/v1/jobs", &json!({"pause": "mail"})).0, 403);
    assert_eq!(post(&node, "secret", "/api/v1/apply", &json!({})).0, 403);
    let input = "{\"id\": \"order-7\"}\n{\"body\": \"b\"}\n";
    assert_eq!(run_with(node.admin, &["job", "enqueue", "mail"], input).out, "run 1\nrun 2\n");
    kill(&mut node);

    let node = start(&dir, "a", &["--worker"]);
    eventually("both fail", SOON, || states(&node, "mail") == ["Failed"; 2]);
    eventually("they are counted", SOON, || node.metric("corelane_job_task_failed") == 2.0);
    let logs = run_with(node.admin, &["job", "logs", "mail"], "");
    assert!(logs.good && logs.err.contains("mail has failed tasks (2)"), "{}", logs.err);
    std::fs::write(dir.path("mended"), "").expect("a file");
    assert_eq!(must(node.admin, &["job", "retry", "mail"]), "repeated tasks of mail: 2\n");
    eventually("both succeed", SOON, || states(&node, "mail") == ["Succeeded"; 2]);
    let mut done = lines(&dir, "done");
    done.sort();
    assert_eq!(done, ["ann $(id)", "nobody b"]);

    let delayed =
        run_with(node.admin, &["job", "enqueue", "mail", "--delay", "1d", "-f", "-"], "{}\n{}\n");
    assert_eq!(delayed.out, "run 3\nrun 4\n");
    eventually("both wait", SOON, || node.metric("corelane_job_task_backlog") == 2.0);
    // The warning is left out if the scheduler is slow to respond.
    eventually("the loss is announced", SOON, || {
        let delete = ["delete", "--dry-run", "ScheduledJob", "mail"];
        run_with(node.admin, &delete, "").err.contains("unfinished and failed tasks: 2")
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_pipeline_is_awaited_cancelled_and_repeated_as_a_whole() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--worker"]);
    let clean = command("clean", "dependsOn: [load]\n  triggerRule: all_done", "true");
    apply(
        node.admin,
        &(command("first", "", "true") + &command("load", "dependsOn: [first]", "false") + &clean),
    );
    eventually("the worker is there", SOON, || workers(&node).len() == 1);
    let failure = refused(node.admin, &["job", "run", "--wait", "--pipeline", "first"]);
    assert!(failure.contains("run 1: Failed, load failed"), "{failure}");
    must(node.admin, &["job", "pause", "load"]);
    assert_eq!(must(node.admin, &["job", "run", "--again", "2", "--pipeline"]), "run 4\n");
    eventually("the step waits", SOON, || states(&node, "load") == ["Failed", "Waiting"]);
    must(node.admin, &["job", "cancel", "--pipeline", "first"]);
    assert!(refused(node.admin, &["job", "wait", "4"]).contains("run 4: Cancelled"));
    assert_eq!(states(&node, "clean").last().expect("a run"), "Succeeded");
    let listed = must(node.admin, &["job", "runs", "--pipeline"]);
    assert!(listed.lines().nth(1).is_some_and(|line| line.contains("Cancelled")), "{listed}");
}
