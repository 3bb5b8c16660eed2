//! A sidecar reports the quota usage that an earlier release has left in its data directory.
//! `node/released.rs` says how the files are written.

use std::fs::{self, File};
use std::time::SystemTime;

use rustix::process::Signal;
use support::commands::run_with;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{Node, eventually};

use super::quotas::{admitted, quota};
use super::{apply_policy, await_status, cluster, program};
use crate::node::released::{archive, unpack};

const RELEASE: &str = "9654c6edf";
const ARCHIVE: &str = "unreported.tar.gz";

/// Starts the sidecar of the Service `api`, with the data directory `data`.
fn start_api(node: &Node, program: &Upstream, data: &std::path::Path) -> Sidecar {
    let flags = format!("--port 80:{}/http --data-dir {}", program.addr.port(), data.display());
    Sidecar::spawn(&service_token(node, "api"), &flags).ready()
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = program();
    let mut api = start_api(&node, &program, &dir.path("data"));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/bytes/1", 200);
    apply_policy(&node, &api, "RateLimitPolicy", &quota("cluster"));

    node.signal(Signal::STOP);
    assert_eq!(admitted(web.upstream("api"), 3), 3);
    api.signal(Signal::TERM);
    assert!(api.wait().success());

    // Its token and certificate belong to a cluster that no later test has.
    fs::remove_file(dir.path("data/sidecar")).expect("the sidecar's state");
    assert!(dir.path("data/unreported").exists());
    archive(&dir, RELEASE, ARCHIVE);
}

#[test]
#[ignore = "ci: slow"]
fn unreported_usage_opens() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = cluster(&dir, "home", &[]);
    let program = program();
    let first = start_api(&node, &program, &dir.path("first"));
    apply_policy(&node, &first, "RateLimitPolicy", &quota("cluster"));

    // A start ignores a file that is over an hour old.
    let file = File::open(dir.path("data/unreported")).expect("the sample");
    file.set_modified(SystemTime::now()).expect("a new time");

    let _second = start_api(&node, &program, &dir.path("data"));
    eventually("the node has the usage", 4 * LIMIT, || {
        run_with(node.admin, &["limit", "get", "quota"], "").out.contains("2 of 5 left")
    });
}
