//! Tests that this release continues the record of uptime in an earlier release's job log.
//!
//! The archive was written once, by `./test quick released_uptime::write_files --ignored`.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use support::commands::{apply, must, must_soon};
use support::eventually;
use support::http_node::Folder;

use super::released::{archive, end, run_state, start, unpack};

/// The Git commit that wrote the archived files. Its clock was set back, as `released.rs` describes.
const RELEASE: &str = "649bbe05";
const ARCHIVE: &str = "uptime.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(60);

const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: mail}\n\
    spec: {command: {argv: ['false']}}\n";

/// The periods of the last record of uptime in the job log.
fn periods(dir: &Folder) -> Vec<Value> {
    let log = fs::read(dir.path("data/jobs/log")).expect("a log");
    let log = String::from_utf8_lossy(&log);
    let (_, rest) = log.rsplit_once(r#"{"cancel":[0,"#).expect("a record");

    let text = serde_json::Deserializer::from_str(rest).into_iter::<String>().next();
    let record = text.and_then(|text| serde_json::from_str::<Value>(&text.ok()?).ok());
    record.and_then(|record| record["periods"].as_array().cloned()).unwrap_or_default()
}

#[test]
#[ignore = "ci: slow"]
fn the_stored_uptime_is_continued() {
    let dir = unpack(RELEASE, ARCHIVE);
    let stored = periods(&dir);
    assert_eq!(stored.len(), 1);

    let node = start(&dir, "data", &[]);
    eventually("a period follows the downtime", TIMEOUT, || periods(&dir).len() == 2);
    assert_eq!(periods(&dir)[0], stored[0]);
    assert!(must_soon(node.admin, &["job", "ls"]).contains("1 failed"));
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = start(&dir, "data", &["--durability", "none"]);
    apply(node.admin, JOB);
    must(node.admin, &["job", "enqueue", "mail", "--body", "receipt"]);
    eventually("the task fails", TIMEOUT, || run_state(&node, 1) == "Failed");

    end(node, Signal::TERM);
    archive(&dir, RELEASE, ARCHIVE);
}
