//! HTTP/3 with real clients. The simulator tests frames, timers, faults and errors.

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::certificates::Authority;
use support::http_node::{Folder, counter, flags};
use support::http_server::Upstream;
use support::node::binary;
use support::upgrade::Installation;
use support::{Node, Options, eventually, http_peers, root, tools};

use super::tls::{path, port};

const LIMIT: Duration = Duration::from_secs(120);

/// An address whose port is free for both TCP and UDP.
fn free_address() -> SocketAddr {
    loop {
        let address = support::peer::free_address();
        if UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

fn options(driver: &str, authority: &Authority, backend: SocketAddr) -> Options {
    let options = Options::driver(driver)
        .arg(format!("--https={}", free_address()))
        .arg("--http3")
        .arg("--shards")
        .arg("4");
    let options =
        authority.issue("node", "localhost").flags().into_iter().fold(options, Options::arg);

    flags(options, &[backend])
}

fn aioquic(node: &Node, authority: &Authority) -> Command {
    let mut command = Command::new(tools::python());
    command.arg(root().join("tests/clients/aioquic_client.py"));
    command.arg(port(node, "https").to_string()).arg(authority.file());
    command
}

fn requests(node: &Node) -> u64 {
    counter(node, "corelane_http3_requests_total", &[])
}

fn aioquic_and_ngtcp2_are_served(driver: &str) {
    let authority = Authority::new();
    let server = Upstream::start();
    let node = Node::start_with(options(driver, &authority, server.addr));

    tools::must(&mut aioquic(&node, &authority), LIMIT);
    assert_eq!(requests(&node), 6);

    let port = port(&node, "https").to_string();
    let downloads = Folder::new();
    let mut ngtcp2 = Command::new("gtlsclient");
    ngtcp2.args(["--quiet", "--exit-on-all-streams-close", "--download", &path(&downloads.0)]);
    ngtcp2.args(["127.0.0.1", &port, "https://localhost/bytes/300000"]);
    tools::must(&mut ngtcp2, LIMIT);

    assert_eq!(downloads.path("300000").metadata().expect("the download").len(), 300_000);
    server.expect_no_complaints();
}

on_each_driver!(aioquic_and_ngtcp2_are_served);

#[test]
fn the_load_generator_gets_all_responses() {
    let authority = Authority::new();
    let server = Upstream::start();
    let node = Node::start_with(options("epoll", &authority, server.addr));

    let mut bench = Command::new(binary().with_file_name("corelane-bench"));
    bench.arg("run").arg(format!("https://127.0.0.1:{}/bytes/100000", port(&node, "https")));
    bench.args(["--http3", "--insecure", "--closed", "--json", "-"]);
    bench.args(["-c4", "-m8", "-d1s", "--warmup=0", "-T30"]);
    let report: serde_json::Value = serde_json::from_str(&tools::must(&mut bench, LIMIT)).unwrap();

    assert!(requests(&node) > 0, "{report}");
    assert_eq!(report["wrong"], serde_json::json!({}), "{report}");
    assert_eq!(report["unanswered"], 0, "{report}");
}

/// Ends the process that serves an admin port. After an upgrade, it is no child of the test.
struct Successor(SocketAddr);

impl Drop for Successor {
    fn drop(&mut self) {
        let (_, _, body) = support::http::get(self.0, "/api/v1/process");
        let process: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();

        if let Some(pid) = process["pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32)) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[test]
fn uploads_survive_two_upgrades() {
    let authority = Authority::new();
    let server = Upstream::start();
    let installation = Installation::new();
    let node = Node::start_with(installation.options(options("epoll", &authority, server.addr)));
    let _successor = Successor(node.admin);

    let mut client = aioquic(&node, &authority);
    client.arg(installation.program()).args(["upgrade", "--server", &node.admin.to_string()]);
    tools::must(&mut client, LIMIT);

    assert_eq!(requests(&node), 8, "the third process has served the last uploads");
    server.expect_no_complaints();
}

#[test]
fn chromium_switches_through_alt_svc() {
    let authority = Authority::new();
    let site = Folder::new();
    let script = "setInterval(() => fetch('/', {cache: 'no-store'}), 200)";
    site.write("index.html", &format!("<script>{script}</script>"));
    let server = http_peers::python_files(&site.0);
    let node = Node::start_with(options("epoll", &authority, server.addr));

    let digest =
        "openssl pkey -in node.key -pubout -outform der | openssl dgst -sha256 -binary | base64";
    let digest =
        tools::must(Command::new("sh").args(["-c", digest]).current_dir(&authority.dir.0), LIMIT);
    let trust = format!("--ignore-certificate-errors-spki-list={}", digest.trim());

    // Naming another port forces nothing, but allows QUIC with a private CA for the host.
    let flags = [
        "--origin-to-force-quic-on=localhost:1",
        "--host-resolver-rules=MAP localhost 127.0.0.1",
        &trust,
    ];
    let url = format!("https://localhost:{}/", port(&node, "https"));
    let _browser = http_peers::chromium_with(&url, &flags);

    eventually("Chromium uses HTTP/3", LIMIT, || requests(&node) > 0);
}
