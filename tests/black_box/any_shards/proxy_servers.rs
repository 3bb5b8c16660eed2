//! The proxy with real backends: nginx, HAProxy, Python and Node.js. They close idle connections,
//! compress, use chunked encoding and respond early, and no client may see an error.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use support::http_client::{HttpClient, content, difference};
use support::http_load::Load;
use support::http_node::{Folder, counter, errors, proxy, proxy_on};
use support::http_peers::{self, Process};
use support::http_server::Upstream;
use support::{Node, eventually};

/// Body sizes from empty to many packets.
const LENGTHS: [usize; 6] = [0, 1, 900, 20_000, 70_001, 400_000];

/// Loads the proxy, first without pauses and then with pauses of `idle`, so that requests race with
/// the backend's idle timeout.
#[track_caller]
fn hammer(node: &Node, paths: &[&str], idle: Duration) {
    let load = Load::start(node.http[0], 6, paths, Duration::ZERO);
    load.wait_for(500);
    load.stop().expect_no_failures(500);
    let load = Load::start(node.http[0], 12, paths, idle);
    load.wait_for(300);
    load.stop().expect_no_failures(300);
}

/// Posts bodies of varying size and framing to `/echo`, and checks the responses.
#[track_caller]
fn echoes(addr: SocketAddr, rounds: usize) {
    let mut web = HttpClient::connect(addr);
    for n in 0..rounds {
        let body = content("echo", 1 + n * 7_919 % 200_000);
        if n % 2 == 0 {
            let len = body.len();
            web.send(format!("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n"));
            web.send(&body);
        } else {
            web.send("POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n");
            for part in body.chunks(30_011) {
                web.send([format!("{:X}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
            }
            web.send("0\r\n\r\n");
        }
        let response = web.response();
        assert_eq!(response.status, 200, "{}{}", response.head, response.text());
        assert_eq!(difference(&body, &response.body), None, "round {n}");
        if response.closes() {
            web = HttpClient::connect(addr);
        }
    }
}

/// Creates one file per test body size, to be served as `/files/SIZE`.
fn files() -> Folder {
    let dir = Folder::new();
    for len in LENGTHS {
        let name = len.to_string();
        fs::write(dir.path(&name), content(&format!("/files/{len}"), len)).expect("write");
    }
    dir
}

fn nginx(driver: &str) {
    let (files, behind) = (files(), Upstream::start());
    let server = http_peers::nginx(&files.0, behind.addr);
    let node = proxy(driver, &[server.addr]);
    let paths: Vec<String> = LENGTHS.iter().map(|len| format!("/files/{len}")).collect();
    let mut paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    paths.extend(["/bytes/3000", "/chunked/90000", "/close/4000", "/trailers/300"]);
    hammer(&node, &paths, Duration::from_millis(300));
    assert!(counter(&node, "corelane_http_reused_connections_total", &[]) > 500);
    // A POST is not retried, and nginx is just now closing the idle connections of the first node.
    echoes(proxy(driver, &[server.addr]).http[0], 60);
    for len in LENGTHS {
        for kind in ["gzip", "sub"] {
            packed_alike(&node, &server, &format!("/{kind}/{len}"));
        }
    }
    behind.expect_no_complaints();
    // nginx closes without a response, also on the retry, so the client gets a 502 that names the
    // cause.
    let response = HttpClient::connect(node.http[0]).get("/drop");
    assert_eq!(response.status, 502, "{}", response.head);
    assert!(response.text().contains("upstream_closed"), "{}", response.text());
    assert_eq!(errors(&node, "upstream_closed"), 1);
    assert_eq!(counter(&node, "corelane_http_errors_total", &["status=\"5"]), 1);
}

/// Asserts that a compressed or filtered response is the same with and without the proxy.
#[track_caller]
fn packed_alike(node: &Node, server: &Process, path: &str) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n");
    let ask = |addr| {
        let mut web = HttpClient::connect(addr);
        web.send(&request);
        web.response()
    };
    let (direct, through) = (ask(server.addr), ask(node.http[0]));
    assert_eq!(through.status, 200, "{path}: {}", through.head);
    assert_eq!(difference(&direct.body, &through.body), None, "{path}");
    for field in ["content-encoding", "transfer-encoding", "content-length", "last-modified"] {
        assert_eq!(direct.field(field), through.field(field), "{path}: {field}");
    }
}

fn haproxy(driver: &str) {
    let behind = Upstream::start();
    let server = http_peers::haproxy(behind.addr, Duration::from_millis(40));
    let node = proxy(driver, &[server.addr]);
    let paths = ["/bytes/10", "/bytes/100000", "/chunked/50000", "/trailers/2000", "/close/3000"];
    hammer(&node, &paths, Duration::from_millis(40));
    // POST is not retried, so use a backend whose idle timeout cannot race with it.
    let patient = http_peers::haproxy(behind.addr, Duration::from_secs(10));
    echoes(proxy(driver, &[patient.addr]).http[0], 60);
    behind.expect_no_complaints();
    assert_eq!(counter(&node, "corelane_http_errors_total", &[]), 0);
}

fn python(driver: &str) {
    let server = http_peers::python("1.0");
    let node = proxy(driver, &[server.addr]);
    hammer(&node, &["/bytes/0", "/bytes/17", "/bytes/50000"], Duration::from_millis(5));
    let reused = counter(&node, "corelane_http_reused_connections_total", &[]);
    assert_eq!(reused, 0, "it keeps no connection");
    let server = http_peers::python("1.1");
    let node = proxy(driver, &[server.addr]);
    let paths = ["/bytes/0", "/bytes/50000", "/chunked/30000", "/close/5000"];
    hammer(&node, &paths, Duration::from_millis(5));
    assert!(counter(&node, "corelane_http_reused_connections_total", &[]) > 100);
    let dir = Folder::new();
    fs::create_dir(dir.path("files")).expect("a folder");
    for len in LENGTHS {
        let path = format!("files/{len}");
        fs::write(dir.path(&path), content(&format!("/{path}"), len)).expect("write");
    }
    let server = http_peers::python_files(&dir.0);
    let node = proxy(driver, &[server.addr]);
    hammer(&node, &["/files/900", "/files/400000", "/files/0"], Duration::from_millis(5));
}

fn node_js(driver: &str) {
    let server = http_peers::node("one", 0, Duration::from_millis(30));
    let node = proxy(driver, &[server.addr]);
    let paths = ["/bytes/0", "/bytes/70000", "/chunked/40000", "/trailers/3000", "/slow/20/100"];
    hammer(&node, &paths, Duration::from_millis(30));
    // POST is not retried, so use a backend whose idle timeout cannot race with it.
    let patient = http_peers::node("one", 0, Duration::from_secs(10));
    echoes(proxy(driver, &[patient.addr]).http[0], 40);
    let mut web = HttpClient::connect(node.http[0]);
    web.send("GET /trailers/3000 HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: TE\r\n\r\n");
    let response = web.response();
    assert_eq!(response.trailers.to_lowercase(), "x-sum: 42\n", "{}", response.head);
    assert_eq!(counter(&node, "corelane_http_errors_total", &[]), 0);
}

/// A response that the backend sends before the request body ends reaches the client, even one that
/// reads only after sending its whole body (RFC 9112 section 9.6).
fn early_responses(driver: &str) {
    let server = http_peers::node("early", 0, Duration::from_secs(5));
    let behind = Upstream::start();
    for addr in [server.addr, behind.addr] {
        let node = proxy(driver, &[addr]);
        for len in [100, 50_000, 4 << 20] {
            // The body is made first, since the proxy waits only a second for it after its response.
            let body = content("early", len);
            let mut web = HttpClient::connect(node.http[0]);
            web.send(format!("POST /early HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n"));
            web.send(body);
            let response = web.response();
            assert_eq!(
                (response.status, response.text()),
                (200, "early".into()),
                "{len} to {addr}"
            );
            let mut web = HttpClient::connect(node.http[0]);
            web.send(format!("POST /early HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\nab"));
            let response = web.response();
            assert_eq!((response.status, response.text()), (200, "early".into()), "2 of {len}");
        }
        assert_eq!(HttpClient::connect(node.http[0]).get("/bytes/9").status, 200);
        assert_eq!(counter(&node, "corelane_http_errors_total", &["status=\"5"]), 0);
    }
}

/// A shard without an idle backend connection borrows one from another shard. It opens a new
/// connection only if borrowing takes too long, which a metric counts.
fn idle_connections_are_borrowed(driver: &str) {
    // After one late loan each shard has a connection, and borrows no more. So each attempt needs a
    // new node.
    eventually("loans arrive in time", Duration::from_secs(10), || borrows_in_time(driver));
}

/// Sends sequential requests through a fresh two-shard node. Returns whether a shard more often
/// borrowed the other shard's idle backend connection than it gave up waiting and opened a new one.
fn borrows_in_time(driver: &str) -> bool {
    let behind = Upstream::start();
    let node = proxy_on(driver, 2, &[behind.addr]);
    // The shards get new clients in rotation.
    let mut clients: Vec<HttpClient> = (0..4).map(|_| HttpClient::connect(node.http[0])).collect();
    // Ten requests for each shard, which may borrow that often in a second.
    for round in 0..5 {
        for web in &mut clients {
            assert_eq!(web.get("/bytes/100").status, 200, "round {round}");
        }
    }
    let late = counter(&node, "corelane_http_late_loans_total", &[]);
    assert_eq!(behind.accepted(), 1 + late, "one request at a time needs one connection");
    counter(&node, "corelane_http_borrowed_connections_total", &[]) > late
}

#[test]
#[ignore = "ci: slow"]
fn frequent_requests_stop_borrowing() {
    const SHARDS: u16 = 4;
    let behind = Upstream::start();
    let node = proxy_on("epoll", SHARDS, &[behind.addr]);
    let mut clients: Vec<_> = (0..SHARDS).map(|_| HttpClient::connect(node.http[0])).collect();
    let borrowed = || counter(&node, "corelane_http_borrowed_connections_total", &[]);

    eventually("each shard has its own connection", Duration::from_secs(60), || {
        let before = borrowed();
        for _ in 0..20 {
            for web in &mut clients {
                assert_eq!(web.get("/bytes/100").status, 200);
            }
        }

        borrowed() == before
    });
}

on_each_driver!(
    #[ignore = "ci: needs nginx"]
    nginx,
    #[ignore = "ci: needs HAProxy"]
    haproxy,
    #[ignore = "ci: needs Python"]
    python,
    #[ignore = "ci: needs Node.js"]
    node_js,
    #[ignore = "ci: needs Node.js"]
    early_responses,
    #[ignore = "ci: slow"]
    idle_connections_are_borrowed,
);
