//! Checks the dependency layering: which workspace crates may import which.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Each workspace crate, with the workspace crates that it may import.
const ALLOWED: [(&str, &[&str]); 32] = [
    ("base", &[]),
    ("routing", &["base"]),
    ("store", &["base"]),
    ("limit", &["base", "store"]),
    ("replication", &["base", "store"]),
    ("shards", &["base", "store", "limit", "replication"]),
    ("lock-free", &[]),
    ("atomic-file", &[]),
    ("fatal", &[]),
    ("host-info", &[]),
    ("http-codec", &["base", "routing"]),
    ("credentials", &["routing"]),
    ("driver", &["base", "routing", "store", "lock-free", "http-codec", "fatal", "host-info"]),
    ("scripting", &["base"]),
    (
        "proxy",
        &[
            "base",
            "routing",
            "store",
            "limit",
            "lock-free",
            "http-codec",
            "credentials",
            "driver",
            "scripting",
            "atomic-file",
            "host-info",
        ],
    ),
    (
        "storage",
        &["base", "store", "replication", "lock-free", "driver", "atomic-file", "host-info"],
    ),
    (
        "cache",
        &[
            "store",
            "limit",
            "replication",
            "shards",
            "lock-free",
            "driver",
            "storage",
            "scripting",
            "atomic-file",
            "fatal",
            "host-info",
        ],
    ),
    (
        "dataplane",
        &[
            "base",
            "routing",
            "store",
            "limit",
            "replication",
            "shards",
            "driver",
            "scripting",
            "proxy",
            "storage",
            "cache",
            "lock-free",
            "atomic-file",
            "http-codec",
            "credentials",
            "fatal",
            "host-info",
        ],
    ),
    ("transfer", &["base", "store", "shards"]),
    ("raft", &["base", "atomic-file"]),
    ("documents", &["base", "routing", "atomic-file", "credentials"]),
    ("convert", &["routing", "http-codec", "documents"]),
    ("net", &["host-info", "routing", "atomic-file", "credentials", "raft", "documents"]),
    ("jobs", &["atomic-file", "base", "host-info", "raft", "documents", "net"]),
    (
        "controlplane",
        &[
            "base",
            "routing",
            "atomic-file",
            "credentials",
            "raft",
            "documents",
            "net",
            "jobs",
            "fatal",
            "host-info",
        ],
    ),
    (
        "kubernetes",
        &[
            "host-info",
            "base",
            "routing",
            "credentials",
            "raft",
            "documents",
            "net",
            "controlplane",
        ],
    ),
    (
        "virtual-node",
        &["base", "routing", "store", "limit", "driver", "proxy", "shards", "dataplane"],
    ),
    ("bench-harness", &["base", "store", "driver", "shards", "dataplane", "virtual-node"]),
    (
        "corelane",
        &[
            "base",
            "routing",
            "store",
            "limit",
            "replication",
            "driver",
            "proxy",
            "shards",
            "atomic-file",
            "credentials",
            "dataplane",
            "transfer",
            "documents",
            "convert",
            "net",
            "jobs",
            "controlplane",
            "kubernetes",
            "fatal",
            "host-info",
        ],
    ),
    (
        "corelane-fuzz",
        &[
            "base",
            "routing",
            "store",
            "driver",
            "proxy",
            "shards",
            "dataplane",
            "documents",
            "raft",
        ],
    ),
    ("corelane-tests", &["base"]),
    ("corelane-sim", &["base", "routing", "shards", "dataplane", "documents", "corelane-tests"]),
];

// The top-level modules of a crate, one layer on each line and the lowest first. A module may import
// its own layer and earlier ones.

const STORE: &[&str] = &[
    "config_text counter fault glob heap lock_table notify number pace pages pause server_mode simd",
    "culprit latency tap",
    "stats",
    "fetch_leases journal json persistence rdb sketch snapshot store watch",
];

const SHARDS: &[&str] = &[
    "audit ids link pairing partition quota replica_map rng slot slot_map stripes swar time timer_wheel",
    "memory_budget reply test_allocator",
    "pubsub reply_queue",
    "acl blocking change_table command effects multi_shard reply_transit script session settings slot_routing slow_log tracking",
];

const DRIVER: &[&str] = &[
    "allocator audit thread_scheduling",
    "conn driver net telemetry tls trim worker_thread",
    "listener offload peer quic",
    "clients registry",
];

const CACHE: &[&str] =
    &["channel publish resp transfer", "relay replication resp_proxy resp_server shard"];

const DATA_PLANE: &[&str] =
    &["channel http publish replication resp storage trim", "limits", "shard"];

const DOCUMENTS: &[&str] = &[
    "encoding nginx",
    "packed_map shared_map",
    "job_compression",
    "suggest",
    "light_member srv_name",
    "schedule",
    "resources",
    "job_context",
    "job_index",
    "example",
    "compile",
    "configuration",
];

const NET: &[&str] = &[
    "instance_guard peer_services percent runtime",
    "https_proxy",
    "http_client light",
    "http_pool",
    "acme",
    "jwks",
    "otlp",
    "dns",
];

const CONTROL_PLANE: &[&str] =
    &["response table", "mesh", "placement", "cluster", "api", "service", "admin", "bench_support"];

const PROGRAM: &[&str] =
    &["counts durations stdout", "node sidecar", "demo worker", "cli", "reference"];

/// External crates, each with the only workspace crate that may import it.
const SOLE_USERS: [(&str, &str); 3] =
    [("openraft", "raft"), ("kube", "kubernetes"), ("k8s-openapi", "kubernetes")];

/// Workspace crates, each with crates that neither it nor its tests may wait for in a build.
const BUILDS_WITHOUT: [(&str, &[&str]); 10] = [
    ("limit", &["shards", "mlua"]),
    ("replication", &["shards", "mlua"]),
    ("driver", &["shards", "mlua"]),
    ("proxy", &["shards", "mlua"]),
    ("storage", &["shards", "mlua"]),
    ("cache", &["proxy"]),
    ("corelane-sim", &["kube", "openraft"]),
    ("convert", &["shards", "tokio"]),
    ("documents", &["tokio"]),
    ("controlplane", &["kube"]),
];

/// Crates that do no I/O, and their folders.
const SANS_IO: [(&str, &str); 7] = [
    ("base", "shards/base/src"),
    ("routing", "shards/routing/src"),
    ("store", "shards/store/src"),
    ("limit", "shards/limit/src"),
    ("replication", "shards/replication/src"),
    ("shards", "shards/src"),
    ("http-codec", "dataplane/http/src"),
];

/// External crates that a sans-IO crate must not import.
const IO_CRATES: [&str; 6] = ["tokio", "io-uring", "mio", "socket2", "rand", "core_affinity"];

fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline", "--manifest-path"])
        .arg(support::root().join("Cargo.toml"))
        .output()
        .expect("run cargo metadata");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let all: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    all["packages"].as_array().expect("packages").clone()
}

/// Returns the names of a package's dependencies, excluding dev-dependencies.
fn imports(package: &Value) -> BTreeSet<String> {
    let dependencies = package["dependencies"].as_array().expect("dependencies").iter();
    dependencies
        .filter(|dependency| dependency["kind"] != "dev")
        .map(|dependency| dependency["name"].as_str().expect("a name").to_owned())
        .collect()
}

/// Returns the dependency edges that `allowed` does not permit, as `from -> to`.
fn forbidden(
    found: &BTreeMap<String, BTreeSet<String>>,
    allowed: &[(&str, &[&str])],
) -> Vec<String> {
    let mut edges = Vec::new();
    for (from, imports) in found {
        let Some((_, may)) = allowed.iter().find(|(name, _)| name == from) else {
            edges.push(format!("{from}, which has no place yet"));
            continue;
        };
        let ours = imports.iter().filter(|to| allowed.iter().any(|(name, _)| name == to));
        edges.extend(
            ours.filter(|to| !may.contains(&to.as_str())).map(|to| format!("{from} -> {to}")),
        );
    }
    edges
}

#[test]
fn layers_run_one_way() {
    let found: BTreeMap<_, _> = packages()
        .iter()
        .map(|package| (package["name"].as_str().expect("a name").to_owned(), imports(package)))
        .collect();
    assert_eq!(found.len(), ALLOWED.len(), "all crates are looked at: {found:?}");
    let wrong = forbidden(&found, &ALLOWED);
    assert!(wrong.is_empty(), "edges against the direction: {wrong:?}");
    for (sans_io, _) in SANS_IO {
        for name in IO_CRATES {
            assert!(!found[sans_io].contains(name), "{sans_io} does no I/O, but imports {name}");
        }
    }
    for (library, user) in SOLE_USERS {
        let users: Vec<_> = found.keys().filter(|name| found[*name].contains(library)).collect();
        assert_eq!(users, [user], "only one crate knows {library}");
    }
}

/// Returns the names of all crates that are compiled for the tests of a package.
fn built_for(package: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix", "none", "--package", package, "--manifest-path"])
        .arg(support::root().join("Cargo.toml"))
        .output()
        .expect("run cargo tree");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

#[test]
#[ignore = "ci: slow"]
fn crates_build_without_the_large_ones_that_they_do_not_need() {
    for (package, unwanted) in BUILDS_WITHOUT {
        let built = built_for(package);
        assert!(built.contains("thiserror-impl"), "indirect dependencies of {package} were found");
        for name in unwanted {
            assert!(!built.contains(*name), "{package} waits for {name}");
        }
    }
}

#[test]
fn an_edge_against_the_direction_is_seen() {
    let edge = |from: &str, to: &str| (from.to_owned(), BTreeSet::from([to.to_owned()]));
    let found = BTreeMap::from([edge("shards", "dataplane"), edge("controlplane", "dataplane")]);
    let wrong = forbidden(&found, &ALLOWED);
    assert_eq!(wrong, ["controlplane -> dataplane", "shards -> dataplane"]);
    let wrong = forbidden(&BTreeMap::from([edge("newcomer", "shards")]), &ALLOWED);
    assert_eq!(wrong.len(), 1, "a crate nobody placed is seen");
}

/// Files of the sans-IO crates name no socket, thread, clock or file.
#[test]
#[ignore = "ci: slow"]
fn sans_io_crates_read_no_clock_and_open_nothing() {
    const NEVER: [&str; 7] = [
        "std::net::TcpStream",
        "std::net::TcpListener",
        "std::thread::spawn",
        "Instant::now",
        "SystemTime::now",
        "std::fs",
        "thread_rng",
    ];
    for (_, dir) in SANS_IO {
        let files = product_code(&support::root().join(dir));
        assert!(files.len() > 5, "{dir} has the files");
        for (path, code) in files {
            for word in NEVER {
                assert!(!code.contains(word), "{}: {word}", path.display());
            }
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn modules_import_only_lower_layers() {
    let mut wrong = Vec::new();
    for (dir, layers, min_imports) in [
        ("shards/store/src", STORE, 50),
        ("shards/src", SHARDS, 50),
        ("dataplane/driver/src", DRIVER, 20),
        ("dataplane/cache/src", CACHE, 50),
        ("dataplane/src", DATA_PLANE, 20),
        ("controlplane/documents/src", DOCUMENTS, 50),
        ("controlplane/net/src", NET, 3),
        ("controlplane/src", CONTROL_PLANE, 50),
        ("src", PROGRAM, 50),
    ] {
        let source = support::root().join(dir);
        let mut imports = 0;
        for (path, code) in product_code(&source) {
            let file = path.strip_prefix(&source).expect("a file of the crate").with_extension("");
            let module = file.iter().next().and_then(|name| name.to_str()).expect("a module");
            if matches!(module, "lib" | "main") {
                continue;
            }
            let own = layers.iter().rposition(|layer| layer.split(' ').any(|name| name == module));
            let own = own.unwrap_or_else(|| panic!("add {module} to the layers of {dir}"));
            // Re-exports of the crate root have no layer, so they cannot hide an import.
            for rest in code.split("crate::").skip(1) {
                let imported = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next();
                let imported = imported.unwrap_or_default();
                if !layers[..=own].iter().any(|layer| layer.split(' ').any(|name| name == imported))
                {
                    wrong.push(format!("{} imports crate::{imported}", path.display()));
                }
                imports += 1;
            }
        }
        assert!(imports > min_imports, "the imports of {dir} were found");
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// `--tests` leaves out a test program with `test = false`, so a part must name it.
#[test]
fn every_test_program_is_in_a_tier() {
    let parts = std::fs::read_to_string(support::root().join("tests/parts.sh")).expect("read");
    let words: Vec<&str> = parts.split([' ', '\n', ')']).collect();

    for package in packages() {
        for target in package["targets"].as_array().expect("targets") {
            let name = target["name"].as_str().expect("a name");
            let is_left_out = target["kind"][0] == "test" && target["test"] == false;
            let is_named = words.windows(2).any(|pair| pair == ["--test", name]);
            assert!(!is_left_out || is_named, "no part of ./test runs {name}");
        }
    }
}

/// The first tier hides programs by its PATH and HOME, which an absolute path would get around.
#[test]
fn black_box_tests_declare_absolute_paths_of_programs() {
    const PREFIXES: [&str; 3] = ["\"/usr/", "\"/bin/", "\"/sbin/"];
    let folders = ["tests/black_box", "tests/support", "tests/idle_connections"];

    for (path, code) in folders.iter().flat_map(|dir| product_code(&support::root().join(dir))) {
        for line in code.lines().filter(|line| !line.contains("installed(")) {
            let line = line.replace("\"/bin/sh", "");
            let has_path = PREFIXES.iter().any(|prefix| line.contains(prefix));
            assert!(!has_path, "{}: use tools::installed in {line}", path.display());
        }
    }
}

/// The Rust files below a folder, without their tests and comment lines.
fn product_code(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).expect("list") {
        let path = entry.expect("an entry").path();
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }
        if path.is_dir() {
            files.extend(product_code(&path));
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            let text = std::fs::read_to_string(&path).expect("read");
            let code = text.split("#[cfg(test)]").next().expect("the part before the tests");
            let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            files.push((path, lines.collect::<Vec<_>>().join("\n")));
        }
    }
    files
}
