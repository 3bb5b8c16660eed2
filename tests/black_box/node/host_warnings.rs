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

/// The kinds of the node's warnings, without the one that the machine's `vm.max_map_count` decides.
fn warning_kinds(status: &Value) -> Vec<&str> {
    let name = status["nodes"][0]["name"].as_str().expect("a name");
    let warnings = status["hostWarnings"][name].as_array().into_iter().flatten();
    let kinds = warnings.map(|warning| warning["kind"].as_str().expect("a kind"));
    let (mappings, others): (Vec<_>, _) = kinds.partition(|kind| *kind == "memory_mappings");
    assert_eq!(mappings.len(), usize::from(has_few_mappings()));
    others
}

fn has_few_mappings() -> bool {
    let limit = std::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    limit.trim().parse::<u64>().is_ok_and(|limit| limit < 65_530)
}

#[test]
fn a_default_host_has_no_warnings() {
    let node = Node::start_with(Options { ulimit: Some("-Sn 1024".into()), ..Options::default() });
    assert_eq!(warning_kinds(&status(&node)), [""; 0]);
    assert_eq!(must(node.admin, &["status"]).contains("HOST"), has_few_mappings());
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
    let expected = ["ca_certificates", "open_files", "system_call", "system_call", "system_call"];
    assert_eq!(warning_kinds(&status), expected);
    // The machine's memory may be short.
    let problems = status["problems"].as_array().expect("problems");
    assert!(problems.iter().all(|problem| problem["kind"] == "memory_high"), "{problems:?}");
}
