//! Interactions of policies and routes with TLS, trusted proxies, TCP routes and monitoring.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::tls::{LIMIT, indented, path, secret};
use support::certificates::Authority;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, errors, manifests};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::tcp_server::Server;
use support::{Node, Options, eventually, tools};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

fn document(kind: &str, name: &str, spec: &str) -> String {
    let api = if kind.ends_with("Policy") { "corelane.dev" } else { "gateway.networking.k8s.io" };
    format!("apiVersion: {api}/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n")
}

/// A TCP listener on `port` with a route to the Service of [`manifests`].
fn tcp_route(port: u16) -> String {
    let listeners = format!("{{listeners: [{{name: t, port: {port}, protocol: TCP}}]}}");
    let route = "{parentRefs: [{name: t}], rules: [{backendRefs: [{name: test, port: 80}]}]}";
    [document("Gateway", "t", &listeners), document("TCPRoute", "t", route)].join("---\n")
}

fn failing(line: &mut Line, _: &ScriptRequest) -> std::io::Result<bool> {
    line.write("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n").map(|()| true)
}

fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

#[test]
#[ignore = "ci: slow"]
fn listeners_and_identities_of_a_gateway() {
    let (authority, server, port) = (Authority::new(), Upstream::start(), free_address().port());
    let listener = |name| {
        format!(
            "{{name: {name}, hostname: {name}.test, port: {port}, protocol: HTTPS, tls: {{certificateRefs: [{{name: a}}]}}}}"
        )
    };
    let clients = "{frontend: {default: {validation: {caCertificateRefs: [{name: clients}]}}}}";
    let gateway = format!("{{tls: {clients}, listeners: [{}, {}]}}", listener("a"), listener("b"));
    let more = [
        document("Gateway", "default", &gateway),
        document("AccessPolicy", "trial", "{dryRun: true}"),
        document("AccessPolicy", "ops", "{rules: [{identities: ['*.ops.example']}]}"),
        secret("a", &authority.issue("node", "a.test")),
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: clients}}\ndata:\n  ca.crt: |\n{}",
            indented(&authority.file())
        ),
    ];
    let file = authority.dir.write("a.yaml", &manifests(&[server.addr], "", &more.join("---\n")));
    let log = authority.dir.path("access.log");
    let _node = Node::start_with(configured(
        Options::driver("epoll").arg("--access-log").arg(path(&log)),
        &file,
    ));
    let status = |name: &str, host: &str| {
        let own = authority.issue("client", name);
        let mut curl = Command::new("curl");
        curl.args(["-s", "-o/dev/null", "-w%{http_code}", "--cacert"]).arg(authority.file());
        curl.arg("--cert").arg(&own.certificate).arg("--key").arg(&own.key);
        curl.arg(format!("-HHost: {host}"))
            .arg(format!("-Htraceparent: 00-{TRACE}-00f067aa0ba902b7-01"));
        curl.args([
            "--resolve",
            &format!("a.test:{port}:127.0.0.1"),
            &format!("https://a.test:{port}/bytes/0"),
        ]);
        String::from_utf8(tools::run(&mut curl, LIMIT).stdout).expect("a status")
    };
    assert_eq!(status("x.ops.example", "a.test"), "200");
    assert_eq!(status("x.ops.example", "b.test"), "421");
    assert_eq!(status("x.ops.example", "c.test"), "404");
    assert_eq!(status("x.dev.example", "a.test"), "403");
    let denied = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["status"] == 403)
    };
    eventually("the denied request is logged", LIMIT, || denied().is_some());
    let line = denied().expect("a line");
    let fields = ["route", "trace_id", "identity", "denied_by", "dry_run_denied_by"];
    assert_eq!(
        fields.map(|name| line[name].as_str()),
        ["default/test", TRACE, "x.dev.example", "default/ops", "default/trial"].map(Some)
    );
}

#[test]
fn routes_match_the_headers_of_trusted_proxies_only() {
    let (server, dir) = (Upstream::start(), Folder::new());
    let rule = "{rules: [{matches: [{headers: [{name: X-Forwarded-Proto, value: http}]}], \
                filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]}";
    let file =
        dir.write("a.yaml", &manifests(&[server.addr], "", &document("HTTPRoute", "up", rule)));
    for (trusted, expected) in [("127.0.0.1", 302), ("192.0.2.1", 200)] {
        let options = Options::driver("epoll").arg("--trusted-proxy").arg(trusted);
        let node = Node::start_with(configured(options, &file));
        let mut client = HttpClient::connect(node.http[0]);
        client.send("GET /bytes/0 HTTP/1.1\r\nHost: a\r\nX-Forwarded-Proto: http\r\n\r\n");
        assert_eq!(client.response().status, expected, "{trusted}");
    }
}

#[test]
fn fast_errors_attract_no_traffic() {
    let (good, bad, dir) = (Upstream::start(), Upstream::with(any_port(), failing), Folder::new());
    let node = Node::start_with(configured(
        Options::driver("epoll"),
        &dir.write("a.yaml", &manifests(&[good.addr, bad.addr], "", "")),
    ));
    let mut client = HttpClient::connect(node.http[0]);
    let started = std::time::Instant::now();
    let errors = (0..200).filter(|_| client.get("/bytes/0").status == 500).count() as u64;
    assert!(errors <= 4 + started.elapsed().as_secs(), "{errors}: three, then one per second");
}

#[test]
fn an_open_circuit_has_a_metric() {
    let (bad, dir) = (Upstream::with(any_port(), failing), Folder::new());
    let spec = "{targetRefs: [{name: test}], circuitBreaker: {errorPercent: 50, minRequests: 1}}";
    let file =
        dir.write("a.yaml", &manifests(&[bad.addr], "", &document("TrafficPolicy", "p", spec)));
    let node = Node::start_with(configured(Options::driver("epoll"), &file));
    let open = || {
        counter(&node, "corelane_service_circuit_breaker_open", &["service=\"default/test:80\""])
    };
    assert_eq!(open(), 0);
    assert_eq!(HttpClient::connect(node.http[0]).get("/").status, 500);
    eventually("the circuit is open", LIMIT, || open() == 1);
}

/// Starts a backend whose requests share its time.
pub(crate) fn time_sharing_backend() -> Server {
    let active = AtomicU64::new(0);
    Server::start(move |mut stream| {
        while stream.read(&mut [0; 4_096]).is_ok_and(|len| len > 0) {
            thread::sleep(Duration::from_millis(10 * (1 + active.fetch_add(1, Relaxed))));
            active.fetch_sub(1, Relaxed);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    })
}

/// Sends requests on 80 connections for a while, or until one is rejected.
fn is_rejected_in_overload(address: SocketAddr) -> bool {
    let has_rejected = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..80 {
            scope.spawn(|| {
                let mut client = HttpClient::connect(address);
                for _ in (0..20).take_while(|_| !has_rejected.load(Relaxed)) {
                    has_rejected.fetch_or(client.get("/").status == 503, Relaxed);
                }
            });
        }
    });
    has_rejected.into_inner()
}

/// Overloads a [`time_sharing_backend`] until a request is rejected, and waits for the end of the
/// limit. The simulation in `routing::adaptive` checks the rates.
pub(crate) fn check_adaptive_limit(address: SocketAddr, is_limited: impl Fn() -> bool) {
    const TIMEOUT: Duration = Duration::from_secs(400);
    let mut client = HttpClient::connect(address);
    assert!((0..40).all(|_| client.get("/").status == 200) && !is_limited());
    eventually("the excess is rejected, and the metric shows a limit", TIMEOUT, || {
        let is_done = is_rejected_in_overload(address) && is_limited();
        if !is_done {
            // Pauses of a busy machine can hide the queue, whose latency then counts as idle.
            (0..600).for_each(|_| assert_eq!(client.get("/").status, 200));
        }
        is_done
    });
    eventually("the limit is lifted", TIMEOUT, || {
        (0..10).for_each(|_| assert_eq!(client.get("/").status, 200));
        !is_limited()
    });
}

#[test]
fn an_adaptive_limit_of_all_shards_rejects_the_excess_and_is_lifted_again() {
    let (backend, dir) = (time_sharing_backend(), Folder::new());
    let spec = "{targetRefs: [{name: test}], circuitBreaker: {adaptiveConcurrency: {}}}";
    let file =
        dir.write("a.yaml", &manifests(&[backend.at], "", &document("TrafficPolicy", "p", spec)));
    let node = Node::start_with(configured(Options::default().arg("--shards").arg("4"), &file));
    let is_limited = || counter(&node, "corelane_service_concurrency_limit", &[]) < u64::MAX;
    check_adaptive_limit(node.http[0], is_limited);
    assert!(errors(&node, "overloaded") > 0);
}

#[test]
fn health_checks_begin_with_the_proxy_header() {
    for (check, expected) in [("HTTP", "PROXY UNKNOWN\r\nGET / "), ("TCP", "PROXY UNKNOWN\r\n")] {
        let (sender, received) = mpsc::channel();
        let server = Server::start(move |stream| {
            let mut text = String::new();
            let _ = stream.take(expected.len() as u64).read_to_string(&mut text);
            let _ = sender.send(text);
        });
        let spec = format!(
            "{{targetRefs: [{{name: test}}], proxyProtocol: v1, healthCheck: {{type: {check}, timeout: 1m}}}}"
        );
        let more = [tcp_route(free_address().port()), document("TrafficPolicy", "p", &spec)];
        let dir = Folder::new();
        let file = dir.write("a.yaml", &manifests(&[server.at], "", &more.join("---\n")));
        let _node = Node::start_with(configured(Options::driver("epoll"), &file));
        assert_eq!(received.recv_timeout(LIMIT).expect("a check"), expected);
    }
}

#[test]
fn a_warning_names_tcp_routes_that_a_policy_leaves_open() {
    let (dir, more) = (Folder::new(), [tcp_route(1_234), document("AccessPolicy", "all", "{}")]);
    let file = dir.write("a.yaml", &manifests(&[free_address()], "", &more.join("---\n")));
    let output = tools::run(Command::new(support::node::binary()).arg("validate").arg(file), LIMIT);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert!(
        output.status.success() && text.contains("TCPRoute default/t accepts all clients"),
        "{text}"
    );
}

/// A Python backend that sends a megabyte over TLS and closes without close_notify, as Python's
/// `ssl` module does.
const ABRUPT_BACKEND: &str = "
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
listener = socket.create_server(('127.0.0.1', 0))
listener.settimeout(60)
print(listener.getsockname()[1], flush=True)
for _ in range(2):
    with context.wrap_socket(listener.accept()[0], server_side=True) as stream:
        stream.recv(9999)
        stream.sendall(b'HTTP/1.0 200 OK\\r\\n\\r\\n' + b'#' * 1000000)
";

fn data_before_a_missing_close_notify_arrives(driver: &str) {
    let (authority, port) = (Authority::new(), free_address().port());
    let own = authority.issue("backend", "localhost");
    let mut python = Command::new(tools::python());
    python.args(["-c", ABRUPT_BACKEND]).args([&own.certificate, &own.key]);
    let mut backend = python.stdout(std::process::Stdio::piped()).spawn().expect("python");
    let mut line = String::new();
    let mut output = std::io::BufReader::new(backend.stdout.take().expect("a pipe"));
    std::io::BufRead::read_line(&mut output, &mut line).expect("the port");
    let address = SocketAddr::from(([127, 0, 0, 1], line.trim().parse().expect("a port")));
    let policy = "apiVersion: gateway.networking.k8s.io/v1\nkind: BackendTLSPolicy\nmetadata: {name: p}\n\
                  spec: {targetRefs: [{group: '', kind: Service, name: test}], \
                  validation: {hostname: localhost, wellKnownCACertificates: System}}\n";
    let text = manifests(&[address], "", &format!("{}---\n{policy}", tcp_route(port)));
    let options = Options::driver(driver).arg("--upstream-ca").arg(path(&authority.file()));
    let node = Node::start_with(configured(options, &authority.dir.write("a.yaml", &text)));
    for address in [SocketAddr::from(([127, 0, 0, 1], port)), node.http[0]] {
        let mut client = TcpStream::connect(address).expect("a connection");
        client.set_read_timeout(Some(LIMIT)).expect("a timeout");
        client.write_all(b"GET / HTTP/1.0\r\nHost: a\r\n\r\n").expect("a request");
        let (mut buffer, mut body_bytes) = ([0; 16 << 10], 0);
        let end = loop {
            match client.read(&mut buffer) {
                Ok(len @ 1..) => {
                    body_bytes += buffer[..len].iter().filter(|it| **it == b'#').count()
                }
                end => break end.map_err(|error| error.kind()),
            }
            std::thread::sleep(std::time::Duration::from_millis(2)); // fills the kernel's queue
        };
        assert_eq!((body_bytes, end), (1_000_000, Err(std::io::ErrorKind::ConnectionReset)));
    }
    assert!(backend.wait().expect("python ends").success());
}

on_any_driver!(
    #[ignore = "ci: needs Python"]
    data_before_a_missing_close_notify_arrives,
);
