//! `corelane apply` and the other configuration commands on a single node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use support::commands::{apply, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_load::Load;
use support::http_node::{Folder, configured, manifests};
use support::node::binary;
use support::{Node, Options, eventually, http, http_peers, tools};

fn options(dir: &Folder) -> Options {
    Options::default().arg("--data-dir").arg(dir.path("data").display().to_string())
}

/// Alternates two configurations under load without a failed request, then rolls back and restarts.
#[test]
#[ignore = "ci: needs Node.js"]
fn apply_fails_no_request_and_survives_a_restart() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let two = http_peers::node("two", 0, Duration::from_secs(5));
    let texts = [&one, &two].map(|server| manifests(&[server.addr], "", ""));
    let dir = Folder::new();
    let mut node = Node::start_with(options(&dir));
    let output = apply(node.admin, &texts[0]);
    assert!(
        output.contains("HTTPRoute test created\n") && output.ends_with("revision 1\n"),
        "{output}"
    );
    let load = Load::start(node.http[0], 4, &["/bytes/100", "/bytes/20000"], Duration::ZERO);
    load.wait_for(20);
    for n in 2..=20 {
        let output = apply(node.admin, &texts[(n + 1) % 2]);
        assert!(output.contains("EndpointSlice test-0 configured\n"), "{output}");
        assert!(output.ends_with(&format!("revision {n}\n")), "{output}");
    }
    load.wait_for(20);
    let done = load.stop();
    done.expect_no_failures(100);
    assert!(done.servers["one"] > 0 && done.servers["two"] > 0, "{:?}", done.servers);
    let server = |node: &Node| {
        let response = HttpClient::connect(node.http[0]).get("/bytes/10");
        response.field("x-server").expect("the server's name").to_owned()
    };
    assert_eq!(server(&node), "two");
    assert!(must(node.admin, &["rollback", "19"]).ends_with("revision 21\n"));
    assert_eq!(server(&node), "one");
    // SIGHUP has no files to read here, and changes nothing.
    node.signal(Signal::HUP);
    node.signal(Signal::TERM);
    assert!(node.wait(Duration::from_secs(40)).success());
    drop(node);
    let node = Node::start_with(options(&dir));
    assert_eq!(server(&node), "one");
    let history = must(node.admin, &["history"]);
    assert!(history.lines().nth(1).is_some_and(|line| line.starts_with("21 ")), "{history}");
    assert!(must(node.admin, &["status"]).starts_with("revision 21\n"));
}

#[test]
fn documents_are_shown_compared_and_deleted() {
    let dir = Folder::new();
    let node = Node::start_with(options(&dir));
    let text = manifests(&["127.0.0.1:9".parse().expect("an address")], "", "");
    apply(node.admin, &text);
    assert!(apply(node.admin, &text).lines().all(|line| line.ends_with(" unchanged")));
    let table = must(node.admin, &["get", "httproutes"]);
    assert_eq!(table.lines().count(), 2, "{table}");
    // `apply` accepts the output of `get`, and rejects it once the document has changed again.
    let route = must(node.admin, &["get", "httproute", "test", "-o", "yaml"]);
    let changed = route.replace("name: all", "name: every");
    assert_ne!(route, changed);
    let diff = run_with(node.admin, &["diff", "-f", "-"], &changed).out;
    let lines: Vec<_> = diff.lines().filter(|line| line.contains("name: ")).collect();
    assert!(lines.iter().any(|line| line.starts_with('-') && line.contains("all")), "{diff}");
    assert!(lines.iter().any(|line| line.starts_with('+') && line.contains("every")), "{diff}");
    let dry = run_with(node.admin, &["apply", "--dry-run", "-f", "-"], &changed);
    assert_eq!(dry.out, "HTTPRoute test configured (dry run)\n");
    apply(node.admin, &changed);
    let late = run_with(node.admin, &["apply", "-f", "-"], &changed.replace("every", "none"));
    assert!(!late.good && late.err.contains("has changed since, in revision 2"), "{late:?}");
    // Deleting a referenced Service fails and names the route that uses it.
    let used = refused(node.admin, &["delete", "service", "test"]);
    assert!(used.contains("HTTPRoute test: "), "{used}");
    assert_eq!(used.matches("HTTPRoute test").count(), 1, "{used}");
    must(node.admin, &["delete", "httproute", "test"]);
    must(node.admin, &["delete", "endpointslice", "test-0"]);
    must(node.admin, &["delete", "service", "test"]);
    assert!(refused(node.admin, &["get", "service", "test"]).contains("there is no Service test"));
    let all: serde_json::Value =
        serde_json::from_str(&must(node.admin, &["get", "all", "-o", "json"])).expect("JSON");
    assert_eq!(all["items"].as_array().map(Vec::len), Some(0), "{all}");
}

/// `corelane diff` masks Secret values, and `--exit-code` reports whether anything differs.
#[test]
fn diff_masks_secrets_and_sets_the_exit_status() {
    let dir = Folder::new();
    let node = Node::start_with(options(&dir));
    let secret = |key: &str| {
        format!(
            "apiVersion: v1\nkind: Secret\nmetadata: {{name: s}}\nstringData: {{key: {key}, b: same}}\n"
        )
    };
    apply(node.admin, &secret("hidden"));
    let file = dir.write("secret.yaml", &secret("other")).display().to_string();
    let diff = |more: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["diff", &file, "--server", &node.admin.to_string()]).args(more);
        let output = tools::run(&mut command, Duration::from_secs(20));
        (output.status.code(), String::from_utf8(output.stdout).expect("text"))
    };
    let (status, message) = diff(&[]);
    assert_eq!(status, Some(0), "{message}");
    let changed = |sign: char| message.lines().filter(move |line| line.starts_with(sign)).skip(1);
    assert!(changed('-').eq([r#"-  key: "*** (before)""#]), "{message}");
    assert!(changed('+').eq([r#"+  key: "*** (after)""#]), "{message}");
    assert_eq!(diff(&["--exit-code"]), (Some(1), message));
    dir.write("secret.yaml", &secret("hidden"));
    assert_eq!(diff(&["--exit-code"]), (Some(0), String::new()));
    dir.write("secret.yaml", &secret("'*** (after)'"));
    assert_eq!((diff(&[]).0, diff(&["--exit-code"]).0), (Some(1), Some(2)), "no secret");
}

/// `apply` reports errors like `validate` does, and changes nothing.
#[test]
fn errors_have_line_and_column() {
    let dir = Folder::new();
    let node = Node::start_with(options(&dir));
    let file = dir.write(
        "wrong.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {prots: []}\n",
    );
    let file = file.display().to_string();
    let output = refused(node.admin, &["apply", "-f", &file]);
    assert!(output.contains(&format!("{file}:4:8: ")), "{output}");
    assert!(must(node.admin, &["status"]).starts_with("revision 0\n"));
}

#[test]
fn writers_need_the_token() {
    let dir = Folder::new();
    let node = Node::start_with(options(&dir));
    let token = dir.path("data").join("admin.token");
    let mode = fs::metadata(&token).expect("the token").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let (status, _, _) = http::get(node.admin, "/api/v1/status");
    assert_eq!(status, 200, "reading needs none");
    fs::write(&token, "corelane-admin-wrong\n").expect("write");
    let output = run_with(node.admin, &["apply", "-f", "-"], "");
    assert!(!output.good && output.err.contains("admin.token"), "{output:?}");
}

#[test]
fn apply_on_a_statically_configured_node_explains_the_migration() {
    let dir = Folder::new();
    let node = Node::start_with(options(&dir).arg("--proxy").arg("http://127.0.0.1:9"));
    let output = run_with(node.admin, &["apply", "-f", "-"], "");
    let expected = "corelane serve --print --proxy ... | corelane apply -f -";
    assert!(!output.good && output.err.contains(expected), "{output:?}");
    let node = Node::start_with(Options::default());
    let output = run_with(node.admin, &["apply", "-f", "-"], "");
    assert!(!output.good && output.err.contains("--data-dir"), "{output:?}");
}

/// Command-line flags override the configuration stored by `corelane apply`. The node logs this,
/// and keeps the stored configuration.
#[test]
#[ignore = "ci: needs Node.js"]
fn flags_that_override_an_applied_configuration_are_logged() {
    let server = http_peers::node("applied", 0, Duration::from_secs(5));
    let dir = Folder::new();
    let mut node = Node::start_with(options(&dir));
    assert!(!node.output().contains("It is not served"), "{}", node.output());
    apply(node.admin, &manifests(&[server.addr], "", ""));
    node.signal(Signal::TERM);
    assert!(node.wait(Duration::from_secs(40)).success());
    drop(node);
    let mut node = Node::start_with(options(&dir).arg("--proxy").arg("http://127.0.0.1:9"));
    let log = node.output();
    let expected = "3 documents from `corelane apply`. It is not served, since the node was started \
                    with --proxy. Restart it without --proxy to serve it";
    assert!(log.contains(expected), "{log}");
    node.signal(Signal::TERM);
    assert!(node.wait(Duration::from_secs(40)).success());
    drop(node);
    let node = Node::start_with(options(&dir));
    let response = HttpClient::connect(node.http[0]).get("/bytes/10");
    assert_eq!(response.field("x-server"), Some("applied"));
}

/// The hint about a missing route goes to the log, not to HTTP clients.
#[test]
fn error_responses_do_not_mention_flags() {
    let node = Node::start_with(Options::default());
    let response = HttpClient::connect(node.http[0]).get("/");
    let body = response.text();
    assert!(body.contains("urn:corelane:not_configured") && !body.contains("--"), "{body}");
    eventually("the log tells the operator", Duration::from_secs(10), || {
        let log = node.output();
        log.lines().any(|line| line.contains("requests get 404") && line.contains("--proxy"))
    });
}

/// `get` also shows documents that come from `--config` files.
#[test]
fn get_shows_documents_from_config_files() {
    let dir = Folder::new();
    let text =
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {ports: [{port: 80}]}\n";
    let file = dir.write("config.yaml", text);
    let node = Node::start_with(configured(Options::default(), &file));
    let table = must(node.admin, &["get", "all"]);
    assert!(table.contains("Service") && table.contains("web"), "{table}");
    assert!(must(node.admin, &["get", "service", "web", "-o", "yaml"]).contains("name: web"));
    assert!(
        refused(node.admin, &["get", "service", "other"]).contains("there is no Service other")
    );
}
