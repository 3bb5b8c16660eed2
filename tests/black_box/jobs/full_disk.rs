//! Tests of requests to a job scheduler whose disk is full, so that it cannot write its log.

use support::commands::{apply, run_with};
use support::http_node::Folder;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually};

use super::cluster::{SOON, command};
use super::light_workers::run;

#[test]
#[ignore = "ci: needs root"]
fn the_request_that_fills_the_disk_gets_an_error() {
    let dir = Folder::new();
    let data = dir.path("data");
    let disk = SmallDisk::new(&data, 64);
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(options.arg("--worker").arg("--durability").arg("none"));
    // No worker matches, so that only the requests write to the log.
    let spec = "nodeSelector: {at: nowhere}\n  parameters: {PADDING: x}";
    apply(node.admin, &command("waits", spec, "true"));
    run(&node, "waits");

    disk.fill();
    let padding = format!("PADDING={}", "x".repeat(3_000));
    let submit = || run_with(node.admin, &["job", "run", "waits", "--param", &padding], "");
    let failed = std::iter::repeat_with(submit).take(100).find(|output| !output.good);
    let error = failed.expect("the log cannot grow").err;
    assert!(error.contains("No space left") && error.contains("may still be"), "{error}");

    for listing in ["ls", "runs"] {
        let listed = run_with(node.admin, &["job", listing], "");
        assert!(listed.good && listed.out.contains("waits"), "{listed:?}");
        assert!(listed.err.contains("No space left"), "{listed:?}");
    }

    disk.free();
    eventually("requests succeed again", SOON, || submit().good);
}
