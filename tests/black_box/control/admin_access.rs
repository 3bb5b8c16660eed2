//! The remote admin port: authentication by token and certificate, and the rights of each role.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;

use support::certificates::Authority;
use support::http_node::{Folder, manifests};
use support::node::binary;
use support::{Node, Options, eventually, http, tools};

/// Starts a node with `--admin-tls`, and returns it with that address.
fn start(authority: &Authority, dir: &Folder, access: &str) -> (Node, String) {
    let file = dir.write("access", access).display().to_string();
    let certificate = authority.issue("node", "node.test");
    let mut options = Options::default().arg("--data-dir").arg(dir.path("d").display().to_string());
    for flag in certificate.flags() {
        options = options.arg(flag);
    }
    let ca = authority.file().display().to_string();
    for flag in ["--tls-client-ca", &ca, "--admin-tls", "127.0.0.1:0", "--admin-access", &file] {
        options = options.arg(flag);
    }
    for flag in ["--https", "off", "--resp-tls", "off"] {
        options = options.arg(flag);
    }
    let node = Node::start_with(options);
    let output = node.output();
    let line = output.lines().find_map(|line| line.strip_prefix("admin-tls listening on "));
    (node, line.expect("it says where").to_owned())
}

/// Runs a CLI command against `server`. `more` has the credential flags.
fn run(authority: &Authority, server: &str, args: &[&str], more: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.args(args).args(["--server", server]).args(more);
    command.arg("--ca").arg(authority.file()).env_remove("CORELANE_TOKEN");
    tools::run(&mut command, Duration::from_secs(60))
}

#[track_caller]
fn expect(output: &Output, good: bool, text: &str) {
    let message = [&output.stdout[..], &output.stderr].concat();
    let message = String::from_utf8_lossy(&message);
    assert!(
        output.status.success() == good && message.contains(text),
        "{}: {message}",
        output.status
    );
}

/// Waits for a log line containing `text`. Another thread writes the line after the response.
#[track_caller]
fn expect_logged(node: &Node, text: &str) {
    eventually(text, Duration::from_secs(10), || node.output().contains(text));
}

fn sum(token: &str) -> String {
    let mut command = Command::new("bash");
    command.args(["-c", "printf %s \"$1\" | sha256sum", "-", token]);
    let sum = tools::must(&mut command, Duration::from_secs(10));
    sum.split(' ').next().expect("a sum").to_owned()
}

#[test]
#[ignore = "ci: slow"]
fn by_token_and_by_certificate_with_roles() {
    let (authority, dir) = (Authority::new(), Folder::new());
    let access = format!(
        "# who    role   known by\nviewer read sha256:{}\ndeploy write sha256:{}\nalice.test admin \
         certificate\n",
        sum("looks"),
        sum("deploys")
    );
    let (node, server) = start(&authority, &dir, &access);
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    let file = dir.write("service.yaml", service).display().to_string();
    let apply = ["apply", "-f", &file];

    expect(&run(&authority, &server, &["status"], &[]), false, "--admin-access");
    expect(&run(&authority, &server, &["status"], &["--token", "other"]), false, "--admin-access");
    expect(&run(&authority, &server, &["status"], &["--token", "looks"]), true, "revision 0");
    expect(&run(&authority, &server, &apply, &["--token", "looks"]), false, "the role Read");
    expect(&run(&authority, &server, &apply, &["--token", "deploys"]), true, "revision 1");
    // Readers may run commands that change nothing.
    let changed = dir.write("changed.yaml", &service.replace("80", "81")).display().to_string();
    let diff = ["diff", "-f", &changed];
    expect(&run(&authority, &server, &diff, &["--token", "looks"]), true, "port: 81");
    let dry = ["apply", "--dry-run", "-f", &changed];
    expect(&run(&authority, &server, &dry, &["--token", "looks"]), true, "configured (dry run)");
    let dry = ["delete", "service", "a", "--dry-run"];
    expect(&run(&authority, &server, &dry, &["--token", "looks"]), true, "deleted (dry run)");
    expect(&run(&authority, &server, &diff, &["--token", "other"]), false, "--admin-access");
    let start = ["job", "run", "a"];
    expect(&run(&authority, &server, &start, &["--token", "looks"]), false, "the role Read");
    dir.write("access", &format!("somebody reads\n{access}"));
    expect(&run(&authority, &server, &["status"], &["--token", "looks"]), true, "revision 1");
    expect_logged(&node, "line 1: expected NAME");
    let invite = ["cluster", "token"];
    expect(&run(&authority, &server, &invite, &["--token", "deploys"]), false, "the role Write");

    let alice = authority.issue("alice", "alice.test");
    let both = dir.path("alice.pem");
    let pem = [&alice.certificate, &alice.key].map(|file| fs::read(file).expect("read"));
    fs::write(&both, pem.concat()).expect("write");
    let cert_args = ["--cert", &both.display().to_string()].map(str::to_owned);
    let cert_args = cert_args.each_ref().map(String::as_str);
    expect(&run(&authority, &server, &["delete", "service", "a"], &cert_args), true, "deleted");
    expect(
        &run(&authority, &server, &["cluster", "backup", &file], &cert_args),
        true,
        "revision 2",
    );

    // The audit log names the user. A change of the access file revokes removed credentials.
    let log = run(&authority, &server, &["audit", "-o", "json"], &["--token", "looks"]);
    let log: Value = serde_json::from_slice(&log.stdout).expect("JSON");
    let by = |n: usize| log["entries"][n]["by"].as_str().expect("a name").to_owned();
    assert!(by(1).starts_with("alice.test") && by(2).starts_with("deploy"), "{log}");
    assert_eq!(log["entries"][0]["what"], "cluster backup", "access to secrets is audited");
    assert_eq!(log["entries"][0]["from"], "127.0.0.1");
    expect_logged(&node, "Service a deleted");
    dir.write("access", "");
    expect(&run(&authority, &server, &["status"], &["--token", "looks"]), false, "--admin-access");

    // Health checks need no credentials, but metrics do.
    let curl = |path: &str| {
        let mut command = Command::new("curl");
        command.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--cacert"]);
        command.arg(authority.file()).arg(format!("{server}{path}"));
        tools::must(&mut command, Duration::from_secs(20))
    };
    assert_eq!((&*curl("/healthz"), &*curl("/metrics")), ("200", "401"));
    let (status, _, _) = http::get(node.admin, "/metrics");
    assert_eq!(status, 200, "loopback is as it was");
}

/// Finds the fields that a response lacks although its schema requires them.
fn missing(document: &Value, schema: &Value, response: &Value, at: &str) -> Vec<String> {
    if let Some(name) = schema["$ref"].as_str() {
        let schema =
            document.pointer(name.trim_start_matches('#')).expect("a schema of the document");
        return missing(document, schema, response, at);
    }
    let mut lacks = Vec::new();
    for field in schema["required"].as_array().into_iter().flatten() {
        let field = field.as_str().expect("a name");
        if response.get(field).is_none() {
            lacks.push(format!("{at}.{field}"));
        }
    }
    for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
        let inner = response.get(field).filter(|inner| !inner.is_null());
        lacks.extend(
            inner.iter().flat_map(|it| missing(document, schema, it, &format!("{at}.{field}"))),
        );
    }
    if let Some(first) = response.get(0) {
        lacks.extend(missing(document, &schema["items"], first, &format!("{at}[0]")));
    }
    lacks
}

#[test]
fn the_api_matches_its_openapi_document() {
    let dir = Folder::new();
    let data = dir.path("data").display().to_string();
    let node = Node::start_with(Options::default().arg("--data-dir").arg(data));
    let text = manifests(&["127.0.0.1:9".parse().expect("an address")], "", "");
    support::commands::apply(node.admin, &text);
    let (status, _, text) = http::get(node.admin, "/api/v1/openapi.json");
    assert_eq!(status, 200);
    let document: Value = serde_json::from_str(&text).expect("JSON");
    let paths = document["paths"].as_object().expect("paths");
    assert!(paths.len() >= 15, "{paths:?}");
    for (path, operations) in paths {
        let Some(get) = operations.get("get") else { continue };
        let required = get["parameters"].as_array().into_iter().flatten();
        if required.into_iter().any(|it| it["required"] == true) {
            continue;
        }
        let (status, _, text) = http::get(node.admin, path);
        if status == 404 && text.contains("this node has no jobs") {
            continue;
        }
        // The key browser needs a role; `node::monitoring` calls it with one.
        if ["/api/v1/cache/keys", "/api/v1/cache/value"].contains(&path.as_str()) {
            assert_eq!(status, 401, "{path}: {text}");
            continue;
        }
        assert_eq!(status, 200, "{path}: {text}");
        let schema = &get["responses"]["200"]["content"]["application/json"]["schema"];
        let response: Value = serde_json::from_str(&text).expect("JSON");
        let lacks = missing(&document, schema, &response, path);
        assert!(lacks.is_empty(), "{lacks:?} in {response}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_wrong_token_is_called_unknown() {
    let (authority, dir) = (Authority::new(), Folder::new());
    let (node, server) = start(&authority, &dir, "");
    for server in [node.admin.to_string(), server] {
        for command in ["rollback 0", "job pause backup", "limit top"] {
            let words: Vec<_> = command.split(' ').collect();
            let output = run(&authority, &server, &words, &["--token", "mistyped"]);
            expect(&output, false, "does not know this token");
        }
    }

    let is_logged = || node.output().contains("rejected an unknown admin token");
    support::eventually("the log has the attempt", super::control_plane::SOON, is_logged);
    assert!(!node.output().contains("mistyped"));
}

#[test]
fn the_banner_and_the_root_lead_to_the_console() {
    let node = Node::start_with(Options::default());
    assert!(node.output().contains(&format!("console at http://{}/ui/", node.admin)));
    assert_eq!(http::get(node.admin, "/").0, 307);
}
