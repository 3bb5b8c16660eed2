//! The node names what its host lacks, in its log and in `corelane status`.

use std::process::Command;

use rustix::io::Errno;
use serde_json::Value;
use support::commands::must;
use support::http_node::Folder;
use support::light_worker::{LightWorker, worker_token};
use support::peer::free_address;
use support::seccomp::{on_oldest_kernel, refusing};
use support::sidecar::{Sidecar, service_token};
use support::{Node, Options, node};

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
#[ignore = "ci: needs 20,000 open files"]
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

fn member(dir: &Folder) -> Node {
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    Node::start_with(options.arg("--peer").arg(free_address().to_string()))
}

#[test]
#[ignore = "ci: slow"]
fn sidecars_and_workers_log_what_they_lack() {
    let (dir, empty) = (Folder::new(), Folder::new());
    let node = member(&dir);
    let paths = [empty.path(""), empty.write("none.pem", "")].map(|it| it.display().to_string());
    let env = [("SSL_CERT_DIR", &*paths[0]), ("SSL_CERT_FILE", &*paths[1])];
    let token = worker_token(&node, &[]);
    let log =
        on_oldest_kernel(Errno::NOSYS, || LightWorker::spawn(&token, &[], &env)).ready().log();
    assert!(log.contains("no CA certificates") && log.contains("pidfd_open"), "{log}");

    let mut limited = Command::new("prlimit");
    limited.arg("--nofile=256:512").arg(node::binary()).envs(env);
    let sidecar = Sidecar::spawn_by(limited, &service_token(&node, "web"), "--upstream 0=api");
    let log = sidecar.ready().output();
    assert!(log.contains("no CA certificates") && log.contains("only 256 connections"), "{log}");
}

#[test]
#[ignore = "ci: slow"]
fn limits_and_memory_are_known_without_their_system_calls() {
    // `prlimit64`, `sysinfo` and `uname`
    let calls = if cfg!(target_arch = "x86_64") { [302, 99, 63] } else { [261, 179, 160] };
    let dir = Folder::new();
    let node = refusing(&calls, Errno::PERM, || member(&dir));
    let mut client = node.client();
    assert_eq!(client.call("SAVE").text(), "OK");
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    assert!(client.call("INFO server").text().contains(&format!("os:Linux {release} ")));
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid())).expect("it runs");
    let row = limits.lines().find_map(|row| row.strip_prefix("Max open files")).expect("a row");
    assert_eq!(row.split_whitespace().next(), Some(&*node.metric("process_max_fds").to_string()));
    let token = worker_token(&node, &[]);
    refusing(&calls, Errno::PERM, || LightWorker::start(&token, &[]));
}
