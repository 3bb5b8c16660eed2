//! What local users, probes, sidecars and workers can get from a node, as SECURITY.md lists it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use support::commands::{apply, apply_soon, must, must_soon};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::light_worker::worker_token;
use support::peer::free_address;
use support::sidecar::service_token;
use support::{Node, Options, eventually, http, root, tools};

use super::control_plane::{SOON, start, token};

const PASSWORD: &str = "hunter2-of-ann";
/// The Service `api`, whose callers need [`PASSWORD`] as their API key.
const DOCUMENTS: &str = "\
    {apiVersion: v1, kind: Secret, metadata: {name: keys}, stringData: {ann: hunter2-of-ann}}\n---\n\
    {apiVersion: v1, kind: Service, metadata: {name: api}, spec: {ports: [{port: 80}]}}\n---\n\
    {apiVersion: corelane.dev/v1, kind: AuthPolicy, metadata: {name: api}, \
     spec: {targetRefs: [{kind: Service, name: api}], apiKey: {secretRef: {name: keys}}}}\n";
/// [`PASSWORD`] as the field `data` of a Secret has it.
const ENCODED_PASSWORD: &str = "aHVudGVyMi1vZi1hbm4";

const SIDECAR_CALLS: [&str; 4] = ["1", "2", "3", "4"];
const LINKED_CLUSTER_CALLS: [&str; 5] = ["32", "33", "34", "35", "36"];
const WORKER_CALLS: [&str; 2] = ["64", "65"];

/// Runs `tests/clients/peer_port.py`, and returns its output.
pub(crate) fn call_peer_port(arguments: &[&str]) -> String {
    let mut command = Command::new(tools::python());
    tools::must(command.arg(root().join("tests/clients/peer_port.py")).args(arguments), SOON)
}

fn has_password(text: &str) -> bool {
    text.contains(PASSWORD) || text.contains(ENCODED_PASSWORD)
}

/// The paths of the admin API that have `method`, from its OpenAPI document.
fn api_routes(node: &Node, method: &str) -> Vec<String> {
    let document = http::get(node.admin, "/api/v1/openapi.json").2;
    let document: Value = serde_json::from_str(&document).expect("JSON");

    let paths = document["paths"].as_object().expect("paths");
    let matching = paths.iter().filter(|(_, it)| it.get(method.to_lowercase()).is_some());
    let routes: Vec<_> = matching.map(|(path, _)| path.replace(['{', '}'], "")).collect();

    assert!(!routes.is_empty(), "no route has {method}");
    routes
}

/// The files below `path` that users other than their owner can read.
fn public_files(path: &Path) -> Vec<PathBuf> {
    let metadata = fs::metadata(path).expect("a file");
    if metadata.permissions().mode() & 0o077 == 0 {
        return Vec::new();
    }
    if !metadata.is_dir() {
        return vec![path.to_owned()];
    }

    let entries = fs::read_dir(path).expect("a directory");
    entries.flat_map(|entry| public_files(&entry.expect("an entry").path())).collect()
}

#[test]
fn the_health_port_serves_only_health_checks_and_metrics() {
    let health = free_address();
    let node = Node::start_with(Options::default().arg("--health").arg(health.to_string()));

    for path in ["/healthz", "/metrics"] {
        assert_eq!(http::get(health, path).0, 200, "{path}");
    }

    let pages = ["/", "/ui/", "/config", "/routes", "/healthz/../config"].map(String::from);
    for path in
        api_routes(&node, "GET").into_iter().filter(|it| it.starts_with("/api")).chain(pages)
    {
        let (status, _, body) = http::get(health, &path);
        assert!(status == 404 && body.contains("here are /healthz"), "{path}: {status} {body}");
    }
}

#[test]
fn each_change_needs_a_token() {
    const OPEN_ON_LOOPBACK: [&str; 3] =
        ["/api/v1/limits/check", "/api/v1/limits/release", "/api/v1/requests/explain"];
    const REST: &str = "HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}";

    let dir = Folder::new();
    let node = start(&dir, "a", &[]);

    for method in ["POST", "DELETE"] {
        for path in api_routes(&node, method) {
            let mut client = HttpClient::connect(node.admin);
            client.send(format!("{method} {path} {REST}"));

            let is_refused = client.response().status == 401;
            assert_eq!(is_refused, !OPEN_ON_LOOPBACK.contains(&&*path), "{method} {path}");
        }
    }
}

#[test]
fn no_response_to_a_local_user_has_a_secret() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    apply(node.admin, DOCUMENTS);
    let admin_token = fs::read_to_string(dir.path("a/admin.token")).expect("the token");

    let mut responses = String::new();
    let pages = ["/config", "/routes", "/metrics"].map(String::from);
    for path in api_routes(&node, "GET").into_iter().chain(pages) {
        for query in ["", "?kind=Secret", "?kind=Secret&name=keys", "?revision=1"] {
            let body = http::get(node.admin, &format!("{path}{query}")).2;
            assert!(!has_password(&body) && !body.contains(admin_token.trim()), "{path}: {body}");
            responses += &body;
        }
    }

    assert!(responses.contains(r#""ann":"***""#), "no response has shown the Secret");
}

#[test]
#[ignore = "ci: slow"]
fn only_the_user_of_a_node_can_read_its_data_and_backups() {
    // A volume is often readable by all, so its mode must not be what protects the files.
    let dir = Folder::new();
    for name in ["data", "backup"] {
        fs::create_dir(dir.path(name)).expect("a directory");
    }
    for name in ["", "data", "backup"] {
        fs::set_permissions(dir.path(name), fs::Permissions::from_mode(0o755)).expect("a mode");
    }

    let mut node = start(&dir, "data", &[]);
    apply(node.admin, DOCUMENTS);
    token(&node);
    for command in ["SET session 1", "SAVE"] {
        eventually(command, SOON, || !node.client().call(command).is_error());
    }

    let backup = dir.path("backup").display().to_string();
    must_soon(node.admin, &["cluster", "backup", "--all", &backup]);
    must(node.admin, &["cluster", "backup", &format!("{backup}.json")]);
    node.signal(Signal::TERM);
    assert!(node.wait(SOON).success());

    assert_eq!(public_files(&dir.0), Vec::<PathBuf>::new());
}

#[test]
#[ignore = "ci: needs Python"]
fn a_token_reaches_only_the_calls_of_its_role_and_a_sidecar_gets_no_secret() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let sidecar = service_token(&node, "api");
    let worker = worker_token(&node, &[]);
    apply_soon(node.admin, DOCUMENTS);

    for (token, foreign_calls) in [(&sidecar, &WORKER_CALLS[..]), (&worker, &SIDECAR_CALLS)] {
        let calls = [foreign_calls, &LINKED_CLUSTER_CALLS].concat();
        let responses = call_peer_port(&[&["role", token], &calls[..]].concat());

        assert_eq!(responses.matches("may not make call").count(), calls.len(), "{responses}");
    }

    let mut view = String::new();
    eventually("the sidecar's view has the CA, and the hashes of the Secret", SOON, || {
        view = call_peer_port(&["role", &sidecar, SIDECAR_CALLS[0]]);
        view.contains("BEGIN CERTIFICATE") && view.contains("sha256:")
    });
    assert!(!has_password(&view) && !view.contains("PRIVATE KEY"), "{view}");
}
