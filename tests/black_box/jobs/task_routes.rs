//! The routes of a job's tasks, their role, and the commands that use them.

use serde_json::{Value, json};
use support::commands::{apply, must};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::{Node, eventually};

use super::cluster::{SOON, command, lines, start};

/// The SHA-256 of `secret`, and of `password`.
const ACCESS: &str = "\
    shop tasks:mail sha256:2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b\n\
    form enqueue:mail sha256:5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8\n";

/// Sends a request such as `GET jobs/runs`, without a token if `token` is empty.
fn call(node: &Node, token: &str, request: &str, body: &str) -> (u16, Value) {
    let (method, path) = request.split_once(' ').expect("a method and a path");
    let authorization = match token {
        "" => String::new(),
        token => format!("Authorization: Bearer {token}\r\n"),
    };

    let mut client = HttpClient::connect(node.admin);
    client.send(format!(
        "{method} /api/v1/{path} HTTP/1.1\r\nHost: localhost\r\n{authorization}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    ));
    let response = client.response();
    (response.status, serde_json::from_str(&response.text()).expect("JSON"))
}

#[test]
fn an_application_creates_reads_retries_and_deletes_its_tasks() {
    let dir = Folder::new();
    std::fs::write(dir.path("access"), ACCESS).expect("a file");
    let node = start(
        &dir,
        "a",
        &["--worker", "--admin-access", &dir.path("access").display().to_string()],
    );
    let script = format!(
        "echo $CORELANE_TASK_NAME >> {}; test $CORELANE_ATTEMPT = 2",
        dir.path("names").display()
    );
    apply(node.admin, &command("mail", "", &script));

    let shop = |request: &str, body: &str| call(&node, "secret", request, body);
    let task = r#"{"id": "order/7 ä", "body": "invoice"}"#;
    let read = "GET jobs/mail/tasks/order%2F7%20%C3%A4";
    eventually("the job is there", SOON, || shop("GET jobs/mail/tasks", "").0 == 200);
    for duplicate in [false, true] {
        let expected = json!({"run": 1, "duplicate": duplicate});
        assert_eq!(shop("POST jobs/mail/tasks", task), (200, expected));
    }
    eventually("it fails", SOON, || shop(read, "").1["state"] == "Failed");

    assert_eq!(shop(read, "").1["body"], "invoice");
    let anonymous = call(&node, "", read, "").1;
    assert_eq!((anonymous.get("body"), &anonymous["bodyBytes"]), (None, &json!(7)));
    assert!(!call(&node, "", "GET jobs/runs?run=1", "").1.to_string().contains("invoice"));
    assert!(must(node.admin, &["job", "tasks", "mail", "--state", "failed"]).contains("invoice"));
    for (token, request, status) in [
        ("", "DELETE jobs/mail/tasks/1", 401),
        ("password", read, 403),
        ("secret", "GET jobs/other/tasks", 403),
        ("secret", "GET jobs/runs", 403),
        ("secret", "POST jobs", 403),
        ("secret", "GET jobs/default%2Fmail/tasks/unknown", 404),
    ] {
        assert_eq!(call(&node, token, request, "").0, status, "{token} {request}");
    }

    assert_eq!(shop(&read.replace("GET", "POST"), "").0, 200);
    let waited = support::commands::run_with(node.admin, &["job", "wait", "1"], "");
    assert!(waited.good && waited.out.is_empty() && waited.err.is_empty(), "{waited:?}");
    assert_eq!(lines(&dir, "names"), ["order%2F7%20%C3%A4"; 2]);

    must(node.admin, &["job", "purge", "mail", "order/7 ä"]);
    assert_eq!(shop("POST jobs/mail/tasks", task).1, json!({"run": 2, "duplicate": false}));
}

#[test]
fn commands_name_a_duplicate_a_missing_right_and_a_wrong_field() {
    let dir = Folder::new();
    std::fs::write(dir.path("access"), ACCESS).expect("a file");
    let node = start(&dir, "a", &["--admin-access", &dir.path("access").display().to_string()]);
    apply(node.admin, &command("mail", "", "true"));

    let shop = |request: &str, body: &str| call(&node, "secret", request, body);
    let job = |args: &[&str], input: &str| {
        let args = [&["job"], args, &["--token", "secret"]].concat();
        support::commands::run_with(node.admin, &args, input)
    };
    eventually("the job is there", SOON, || shop("GET jobs/mail/tasks", "").0 == 200);

    let enqueued = job(&["enqueue", "mail", "-f", "-"], r#"{"id": "a"} {"id": "b"} {"id": "a"}"#);
    assert!(enqueued.good && enqueued.out == "run 1\nrun 2\nrun 1\n", "{enqueued:?}");
    assert!(enqueued.err.contains("the ID 'a' is a duplicate"), "{enqueued:?}");

    for (args, input, expected) in [
        (&["enqueue", "other", "--body", "a"][..], "", "may only use the tasks of mail"),
        (&["enqueue", "mail", "-f", "-"], r#"{} {"delay": 5}"#, "delay: invalid type"),
        (&["wait", "1"], "", "may only use the routes"),
    ] {
        let failed = job(args, input);
        assert!(!failed.good && failed.err.contains(expected), "{failed:?}");
        assert!(!failed.err.contains("waiting for the node"), "{failed:?}");
    }

    let (status, rejection) = shop("POST jobs/mail/tasks", r#"{"body": {}}"#);
    assert!(status == 400 && rejection.to_string().contains("body: invalid type"), "{rejection}");
    for path in ["jobs?limit=a", "jobs/runs?run=a", "jobs/output", "jobs/backfill"] {
        let (status, rejection) = call(&node, "", &format!("GET {path}"), "");
        assert!(status == 400 && rejection["message"].is_string(), "{path}: {rejection}");
    }
}
