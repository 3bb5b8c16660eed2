//! Node-wide timeouts and size limits from ProxySettings.

use std::time::{Duration, Instant};

use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, errors, manifests, reload};
use support::http_server::Upstream;
use support::{Node, Options};

const LIMIT: Duration = Duration::from_secs(10);

pub(super) fn settings(spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {{name: default}}\nspec: {{{spec}}}\n"
    )
}

fn post(client: &mut HttpClient, head: &str, body: &str) -> u16 {
    client.send(format!("POST /echo HTTP/1.1\r\nHost: a\r\n{head}\r\n\r\n{body}"));
    client.response().status
}

#[test]
fn size_limits_are_enforced() {
    let (server, dir) = (Upstream::start(), Folder::new());
    let write = |spec: &str| dir.write("a.yaml", &manifests(&[server.addr], "", &settings(spec)));
    let file = write("maxBodySize: 10, maxHeadSize: 4kb");
    let node = Node::start_with(configured(Options::driver("epoll"), &file));
    let ask = |head: &str, body: &str| post(&mut HttpClient::connect(node.http[0]), head, body);
    assert_eq!(ask("Content-Length: 10", "0123456789"), 200);
    assert_eq!(ask("Content-Length: 11", "0123456789a"), 413);
    assert_eq!(ask("Transfer-Encoding: chunked", "a\r\n0123456789\r\n0\r\n\r\n"), 200);
    assert_eq!(ask("Transfer-Encoding: chunked", "b\r\n0123456789a\r\n0\r\n\r\n"), 413);
    // A partial oversized chunk closes the connection, so its rest cannot be parsed as a request.
    let mut client = HttpClient::connect(node.http[0]);
    let head = "POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    client.send(format!("{head}20\r\n0123456789a"));
    let response = client.response();
    assert_eq!((response.status, response.closes()), (413, true));
    assert_eq!(errors(&node, "body_too_large"), 3);
    let labels = ["route=\"default/test\"", "class=\"4xx\""];
    assert_eq!(counter(&node, "corelane_route_requests_total", &labels), 3);
    let cookie = |kib: usize| format!("Cookie: {}\r\nContent-Length: 0", "x".repeat(kib << 10));
    assert_eq!((ask(&cookie(3), ""), ask(&cookie(5), "")), (200, 431));

    write("maxHeadSize: 256kb");
    assert!(reload(&node), "{}", node.output());
    assert_eq!(ask(&cookie(200), ""), 200);
    assert_eq!(ask("Content-Length: 11", "0123456789a"), 200);
}

#[test]
fn server_timing_is_sent_only_on_request() {
    let (server, dir) = (Upstream::start(), Folder::new());
    let write = |spec: &str| dir.write("a.yaml", &manifests(&[server.addr], "", &settings(spec)));
    let node = Node::start_with(configured(Options::driver("epoll"), &write("maxBodySize: 10")));
    let get = || HttpClient::connect(node.http[0]).get("/echo");
    assert_eq!(get().field("server-timing"), None);

    write("serverTiming: true");
    assert!(reload(&node), "{}", node.output());
    let response = get();
    let timing = response.field("server-timing").unwrap();
    let (proxy, backend) =
        timing.strip_prefix("proxy;dur=").unwrap().split_once(", backend;dur=").unwrap();
    assert!(
        proxy.parse::<f64>().unwrap() >= 0.0 && backend.parse::<f64>().unwrap() > 0.0,
        "{timing}"
    );
}

/// Most clients read only after sending the whole body. The 413 must still be readable after a slow
/// upload.
#[test]
fn a_rejected_upload_still_gets_its_response() {
    let (server, dir) = (Upstream::start(), Folder::new());
    let file = dir.write("a.yaml", &manifests(&[server.addr], "", &settings("maxBodySize: 10")));
    let node = Node::start_with(configured(Options::driver("epoll"), &file));
    let mut client = HttpClient::connect(node.http[0]);
    client.send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n");
    for _ in 0..25 {
        std::thread::sleep(Duration::from_millis(100));
        client.send(vec![b'x'; 40_000]);
    }
    let response = client.response();
    assert_eq!((response.status, response.closes()), (413, true));
}

#[test]
fn timeouts_are_enforced() {
    let (server, dir) = (Upstream::start(), Folder::new());
    let spec = "keepAliveTimeout: 2s, responseTimeout: 2s, headTimeout: 2s, bodyTimeout: 2s";
    let file = dir.write("a.yaml", &manifests(&[server.addr], "", &settings(spec)));
    let node = Node::start_with(configured(Options::driver("epoll"), &file));
    let mut client = HttpClient::connect(node.http[0]);
    let since = Instant::now();
    assert_eq!(client.get("/bytes/1").status, 200);
    assert_eq!(client.until_closed(LIMIT), b"");
    assert!(since.elapsed() >= Duration::from_millis(1_900), "{:?}", since.elapsed());
    assert_eq!(HttpClient::connect(node.http[0]).get("/hold").status, 504);
    let mut client = HttpClient::connect(node.http[0]);
    client.send("GET / HT");
    assert_eq!(client.response().status, 408);
    assert_eq!(post(&mut HttpClient::connect(node.http[0]), "Content-Length: 10", "0"), 408);
    let counts = ["response_timeout", "slow_head", "slow_body"].map(|cause| errors(&node, cause));
    assert_eq!(counts, [1; 3]);
}
