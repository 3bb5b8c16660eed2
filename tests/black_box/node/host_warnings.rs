//! The node names what its host lacks, in its log and in `corelane status`.

use rustix::io::Errno;
use serde_json::Value;
use support::commands::must;
use support::http_node::Folder;
use support::seccomp::on_oldest_kernel;
use support::{Node, Options};

fn status(node: &Node) -> Value {
    serde_json::from_str(&must(node.admin, &["status", "-o", "json"])).expect("JSON")
}

#[test]
fn a_default_host_has_no_warnings() {
    let node = Node::start_with(Options { ulimit: Some("-Sn 1024".into()), ..Options::default() });
    assert_eq!(status(&node)["hostWarnings"], Value::Null);
    assert!(!must(node.admin, &["status"]).contains("HOST"));
}

#[test]
fn each_lack_is_named_and_none_is_a_problem() {
    let empty = Folder::new();
    let paths = [("SSL_CERT_DIR", empty.path("")), ("SSL_CERT_FILE", empty.write("none.pem", ""))];
    let env = paths.map(|(name, path)| (name.into(), path.display().to_string())).into();
    let options = Options { ulimit: Some("-n 512".into()), env, ..Options::default() };
    let node = on_oldest_kernel(Errno::NOSYS, || Node::start_with(options));
    let (log, table) = (node.errors_after(0), must(node.admin, &["status"]));
    for lack in ["no CA certificates", "limit of open files", "openat2", "pidfd_open", "io_uring"] {
        assert!(log.contains(lack) && table.contains(lack), "{lack}:\n{log}\n{table}");
    }
    let status = status(&node);
    let warnings = status["hostWarnings"][status["nodes"][0]["name"].as_str().expect("a name")]
        .as_array()
        .expect("the node's warnings");
    let kinds: Vec<_> = warnings.iter().map(|warning| &warning["kind"]).collect();
    let expected = ["ca_certificates", "open_files", "system_call", "system_call", "system_call"];
    assert_eq!(kinds, expected);
    // The machine's memory may be short.
    let problems = status["problems"].as_array().expect("problems");
    assert!(problems.iter().all(|problem| problem["kind"] == "memory_high"), "{problems:?}");
}
