//! Tests of the output of `corelane-bench curve`.

use super::support::{bench, web};

#[test]
fn stdout_contains_only_json() {
    let server = web(|_| "HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n".into());
    // Every rate fails, so the search ends at the lowest one.
    let args = ["curve", "--json", "-", "-R", "1", "-c", "1", "-d", "2s", "--warmup", "0"];
    let output = bench().args(args).arg(format!("http://{server}/")).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let runs: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).unwrap();
    assert!(!runs.is_empty() && runs.iter().all(|run| run["rate"] == 1.0), "{runs:?}");
    assert!(stderr.contains("No rate "), "{stderr}");
}

#[test]
#[ignore = "ci: slow"]
fn a_silent_server_makes_the_search_invalid() {
    let server = web(|_| String::new());
    let args = ["curve", "-R", "10", "-c", "1", "-d", "2s", "--warmup", "0"];
    let output = bench().args(args).arg(format!("http://{server}/")).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{stdout}");
    assert!(stdout.contains("INVALID: the search ended early"), "{stdout}");
    assert!(stdout.contains("the server answered no request"), "{stdout}");
}

#[test]
fn rejects_hlog_before_running() {
    let output = bench().args(["curve", "http://127.0.0.1:1/", "--hlog", "a"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("--hlog: only for `run`"), "{stderr}");
}
