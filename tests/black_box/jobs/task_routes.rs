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
