//! A sidecar reports the quota usage that an earlier release has left in its data directory.
//! `node/released.rs` says how the files are written.

use std::fs;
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

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Moves the times of all records in a file `quotas` to the present.
fn saved_now(mut file: Vec<u8>) -> Vec<u8> {
    let now_us = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_micros() as u64;
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));

    let mut rest = &mut file["CLQUOTA1".len()..];
    while let Some((header, after)) = rest.split_at_mut_checked(8) {
        let (body, after) = after.split_at_mut(number(&header[..4]) as usize);
        let lifetime_us = number(&body[8..16]) - number(&body[..8]);

        body[..8].copy_from_slice(&now_us.to_le_bytes());
        body[8..16].copy_from_slice(&(now_us + lifetime_us).to_le_bytes());
        header[4..].copy_from_slice(&crc32c(body).to_le_bytes());
        rest = after;
    }
    file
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

    // Only usage that has not expired is reported, and the sample gets older.
    let quotas = fs::read(dir.path("data/quotas")).expect("the sample");
    fs::write(dir.path("data/quotas"), saved_now(quotas)).expect("a new time");

    let _second = start_api(&node, &program, &dir.path("data"));
    eventually("the node has the usage", 4 * LIMIT, || {
        run_with(node.admin, &["limit", "get", "quota"], "").out.contains("2 of 5 left")
    });
}
