//! Envoy's rate-limit service, with an unmodified Envoy and with grpcio.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, counter, manifests};
use support::http_server::Upstream;
use support::{Node, Options, http_peers, root, tools};

const POLICIES: &str = "\
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: plain}
spec:
  targetRefs: [{kind: HTTPRoute, name: test}]
  limits: [{name: per-user, rate: 3, period: 24h, burst: 3, key: ['header:x-user']}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: managed}
spec:
  allOrNothing: true
  limits:
  - {name: log, algorithm: slidingLog, rate: 5, period: 1h}
  - {name: slots, algorithm: concurrency, rate: 1, period: 1h}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: budget}
spec:
  limits: [{name: budget, algorithm: slidingWindow, rate: 100, period: 1000h, overdraft: true}]
";

/// Starts a node with three shards, so that most rate limit buckets are on a different shard than
/// the connection.
fn start(driver: &str, backend: SocketAddr, dir: &Folder) -> (Node, SocketAddr) {
    let file = dir.write("a.yaml", &manifests(&[backend], "", POLICIES));
    let options = Options::driver(driver).arg("--shards").arg("3").arg("--rls=127.0.0.1:0");
    let node = Node::start_with(configured(options.arg("--limit-buckets=300"), &file));
    let output = node.output();
    let address = output.lines().find_map(|line| line.strip_prefix("rls listening on "));
    let address = address.expect("the address is announced").parse().expect("an address");
    (node, address)
}

fn get_as(client: &mut HttpClient, user: usize) -> Response {
    client.send(format!("GET /bytes/2 HTTP/1.1\r\nHost: a\r\nx-user: u:{user}\r\n\r\n"));
    client.response()
}

fn envoy_and_routes_share_buckets(driver: &str) {
    let (backend, dir) = (Upstream::start(), Folder::new());
    let (node, rls) = start(driver, backend.addr, &dir);
    let envoy = http_peers::envoy(backend.addr, Some(rls));
    let [mut through_envoy, mut direct] = [envoy.addr, node.http[0]].map(HttpClient::connect);
    for user in 0..8 {
        let first = get_as(&mut through_envoy, user);
        assert_eq!((first.status, first.field("x-ratelimit-remaining")), (200, Some("2")));
        let limit = first.field("x-ratelimit-limit").expect("a value");
        assert!(limit.contains("3;w=86400"), "{limit}");
        assert_eq!(get_as(&mut direct, user).status, 200);
        assert_eq!(get_as(&mut through_envoy, user).status, 200);
        let rejected = get_as(&mut through_envoy, user);
        assert_eq!(rejected.status, 429);
        assert!(rejected.field("retry-after").is_some());
        assert_eq!(get_as(&mut direct, user).status, 429);
    }
    let count = |label| counter(&node, "corelane_rls_descriptors_total", &[label]);
    assert_eq!([count("result=\"ok\""), count("result=\"over_limit\"")], [16, 8]);
}

fn calls_of_grpcio(driver: &str) {
    let (backend, dir) = (Upstream::start(), Folder::new());
    let (_node, rls) = start(driver, backend.addr, &dir);
    let mut python = Command::new(tools::python());
    python.arg(root().join("tests/clients/rls_calls.py")).arg(rls.to_string());
    tools::must(&mut python, Duration::from_secs(120));
    assert_eq!(HttpClient::connect(rls).get("/bytes/2").status, 404, "no route is served");
}

on_any_driver!(
    #[ignore = "ci: needs Envoy"]
    envoy_and_routes_share_buckets,
    #[ignore = "ci: needs Python"]
    calls_of_grpcio,
);
