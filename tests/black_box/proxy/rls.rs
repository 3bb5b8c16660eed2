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
    let address = rls_address(&node);
    (node, address)
}

fn rls_address(node: &Node) -> SocketAddr {
    let output = node.output();
    let address = output.lines().find_map(|line| line.strip_prefix("rls listening on "));
    address.expect("the address is announced").parse().expect("an address")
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

/// A file of Envoy's own service, for the descriptors that `http_peers::envoy` sends.
const DOMAIN_FILE: &str = "\
domain: test
descriptors:
- key: generic_key
  value: per-user
  descriptors:
  - {key: user, rate_limit: {unit: year, requests_per_unit: 2}}
  - {key: user, value: 'u:1', rate_limit: {unit: YEAR, requests_per_unit: 4}}
  - {key: user, value: 'u:2', rate_limit: {unlimited: true}}
  - {key: user, value: 'u:3', rate_limit: {unit: year, requests_per_unit: 1}, shadow_mode: true}
  - {key: user, value: 'u:4', rate_limit: {unit: second, requests_per_unit: 0}}
  - {key: user, value: 'u:5'}
";

fn convert_ratelimit(dir: &Folder, texts: &[&str]) -> std::process::Output {
    let mut command = Command::new(support::node::binary());
    command.args(["convert", "ratelimit"]);
    for (index, text) in texts.iter().enumerate() {
        command.arg(dir.write(&format!("{index}.yaml"), text));
    }

    tools::run(&mut command, Duration::from_secs(60))
}

#[test]
#[ignore = "ci: needs Envoy"]
fn envoy_keeps_its_configuration_with_a_converted_file() {
    let backend = Upstream::start();
    let dir = Folder::new();
    let converted = convert_ratelimit(&dir, &[DOMAIN_FILE]);
    assert!(converted.status.success() && converted.stderr.is_empty(), "{converted:?}");

    let file = dir.write("a.yaml", &String::from_utf8_lossy(&converted.stdout));
    let options = Options::default().arg("--shards").arg("4").arg("--rls=127.0.0.1:0");
    let node = Node::start_with(configured(options, &file));
    let envoy = http_peers::envoy(backend.addr, Some(rls_address(&node)));

    let mut client = HttpClient::connect(envoy.addr);
    let admitted = [0, 1, 2, 3, 4, 5, 6]
        .map(|user| (0..5).filter(|_| get_as(&mut client, user).status == 200).count());
    assert_eq!(admitted, [2, 4, 5, 5, 0, 5, 2]);
}

#[test]
fn the_converter_reports_what_it_leaves_out() {
    let more = "- {key: path, value: '/a*'}\n\
        - {key: plan, rate_limit: {unit: hour, requests_per_unit: 1, replaces: [{name: a}]}}\n";
    let converted = convert_ratelimit(&Folder::new(), &[&format!("{DOMAIN_FILE}{more}")]);
    let errors = String::from_utf8_lossy(&converted.stderr);

    assert!(!converted.status.success() && !converted.stdout.is_empty());
    assert!(errors.contains("descriptors[1].value: a wildcard"), "{errors}");
    assert!(errors.contains("descriptors[2].rate_limit.replaces: not converted"), "{errors}");
}

#[test]
fn the_converter_merges_a_domain_and_reads_scalars_as_that_service() {
    let first = "domain: a\ndescriptors:\n\
        - {key: k, rate_limit: {unit: day, requests_per_unit: 1000, replaces: []}}\n";
    let second = "domain: a\ndescriptors:\n- {key: k, value: True}\n\
        - {key: k, value: 1.10, rate_limit: {unit: day, requests_per_unit: 1}, shadow_mode: yes}\n";
    let converted = convert_ratelimit(&Folder::new(), &[first, second]);
    let documents = String::from_utf8_lossy(&converted.stdout);

    assert!(converted.status.success(), "{converted:?}");
    assert_eq!(documents.matches("kind: RateLimitPolicy").count(), 2, "{documents}");
    assert!(documents.contains("except: ['True', '1.10']"), "{documents}");
    assert!(documents.contains("dryRun: true"), "{documents}");
    assert!(String::from_utf8_lossy(&converted.stderr).contains("overdraft"));

    let repeated = convert_ratelimit(&Folder::new(), &[first, first]);
    let errors = String::from_utf8_lossy(&repeated.stderr);
    assert!(errors.contains("1.yaml: descriptors[0].key: expected"), "{errors}");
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
