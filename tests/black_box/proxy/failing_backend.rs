//! Tests how a failing backend appears in the log, in `/routes` and in the metrics.

use std::time::Duration;

use support::held_port::HeldPort;
use support::http_node::{Folder, configured, counter, manifests, proxy, reload};
use support::http_server::{Upstream, site};
use support::peer::free_address;
use support::{Node, Options, eventually, http};

#[track_caller]
fn routes(node: &Node) -> String {
    http::get(node.admin, "/routes").2
}

/// A backend is reported as failing from its first failed request until its next success.
#[test]
fn a_backend_that_is_down_and_comes_back() {
    let backend = free_address();
    let node = proxy("epoll", &[backend]);
    assert!(routes(&node).ends_with(&format!("{backend} ready\n")), "{}", routes(&node));
    let ask = || http::get(node.http[0], "/bytes/1").0;
    assert_eq!(ask(), 502);
    let page = routes(&node);
    let failed = format!("{backend}: the last 1 request failed (connect_failed)\n");
    assert!(page.contains(&format!("{backend} ready\n")) && page.ends_with(&failed), "{page}");
    let expected_line =
        format!("a request to a backend has failed address={backend} cause=connect_failed");
    eventually("the log has it", Duration::from_secs(10), || {
        node.output().contains(&expected_line)
    });
    (1..5).for_each(|_| assert_eq!(ask(), 502));
    assert!(routes(&node).contains(&format!("{backend} ejected\n")), "{}", routes(&node));
    let _server = Upstream::with(backend, site);
    assert_eq!(ask(), 200, "an only endpoint gets all requests");
    assert!(routes(&node).ends_with(&format!("{backend} ready\n")), "{}", routes(&node));
    assert_eq!(node.output().matches(&expected_line).count(), 1, "{}", node.output());
}

/// Checks that a request succeeds when two of three endpoints refuse connections, because each of
/// its three connection attempts goes to a different endpoint.
#[test]
fn the_only_working_endpoint_is_found() {
    let server = Upstream::start();
    for _ in 0..5 {
        let (one, two) = (HeldPort::new(), HeldPort::new());
        let node = proxy("epoll", &[one.addr, two.addr, server.addr]);
        (0..8).for_each(|_| assert_eq!(http::get(node.http[0], "/bytes/1").0, 200));
    }
}

/// `/routes` shows a backend's error response by its status.
#[test]
fn a_backend_that_returns_503() {
    let server = Upstream::start();
    let node = proxy("epoll", &[server.addr]);
    assert_eq!(http::get(node.http[0], "/status/503").0, 503);
    assert!(routes(&node).ends_with("(status 503)\n"), "{}", routes(&node));
    let page = http::get(node.admin, "/routes?format=json").2;
    assert!(
        page.contains("\"failure\": \"status 503\"") && page.contains("\"failures\": 1"),
        "{page}"
    );
}

/// `/routes` distinguishes failed health checks from failed requests.
#[test]
fn a_backend_whose_health_checks_fail() {
    let server = Upstream::start();
    let policy = "apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: test}\nspec:\n  \
                  targetRefs: [{name: test}]\n  healthCheck: {path: /status/500, interval: 50ms, timeout: 1m}\n";
    let dir = Folder::new();
    let file = dir.write("a.yaml", &manifests(&[server.addr], "", policy));
    let node = Node::start_with(configured(Options::driver("epoll"), &file));
    let failing = format!("{}: its health checks fail (status 500)\n", server.addr);
    eventually("a check fails", Duration::from_secs(10), || routes(&node).ends_with(&failing));
    assert!(routes(&node).contains(&format!("{} ejected\n", server.addr)), "{}", routes(&node));
    assert_eq!(http::get(node.http[0], "/bytes/1").0, 200, "there is no other");
    eventually("the log says so", Duration::from_secs(10), || {
        node.output().contains("an endpoint fails its health checks; it still gets requests")
    });
    let page = http::get(node.admin, "/routes?format=json").2;
    assert!(page.contains("\"failedCheck\": \"status 500\""), "{page}");
    dir.write("a.yaml", &manifests(&[server.addr], "", &policy.replace("500, ", "200, ")));
    assert!(reload(&node));
    let ready = format!("{} ready\n", server.addr);
    eventually("it is well again", Duration::from_secs(10), || routes(&node).ends_with(&ready));
}

/// Each route and service has its own request, error and duration metrics, which survive a reload.
#[test]
#[ignore = "ci: slow"]
fn requests_by_route_and_service() {
    let server = Upstream::start();
    let limit = "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: a}\nspec:\n  \
                 targetRefs: [{kind: HTTPRoute, name: test}]\n  limits: [{name: a, rate: 3, period: 1h}]\n";
    let dir = Folder::new();
    let file = dir.write("a.yaml", &manifests(&[server.addr], "", limit));
    let options = Options::driver("epoll").arg("--shards").arg("2");
    let node = Node::start_with(configured(options, &file));
    for (path, status) in [("/bytes/1", 200), ("/slow/30/1", 200), ("/status/503", 503), ("/", 429)]
    {
        assert_eq!(http::get(node.http[0], path).0, status);
    }
    let of = |name: &str, labels: &[&str]| counter(&node, &format!("corelane_{name}"), labels);
    let route = "route=\"default/test\"";
    let classes = ["2xx", "4xx", "5xx"]
        .map(|class| of("route_requests_total", &[route, &format!("class=\"{class}\"")]));
    assert_eq!(classes, [2, 1, 1]);
    let service = "service=\"default/test:80\"";
    assert_eq!(of("service_requests_total", &[service]), 3, "one was refused before");
    assert_eq!(of("service_request_seconds_count", &[service]), 3);
    assert!(of("service_request_seconds_bucket", &[service, "le=\"0.025\""]) <= 2);
    assert_eq!(of("service_request_seconds_bucket", &[service, "le=\"+Inf\""]), 3);
    assert!(reload(&node), "{}", node.output());
    assert_eq!(of("route_requests_total", &[route]), 4, "they outlive a change");
}

/// Rejected requests are excluded from the duration metric, so that they do not mask backend
/// latency.
#[test]
fn rejected_requests_are_excluded_from_durations() {
    let server = Upstream::start();
    let route = format!("/bytes=http://{}", server.addr);
    let node = Node::start_with(Options::driver("epoll").arg("--proxy").arg(route));
    let measured = || counter(&node, "corelane_http_request_seconds_count", &[]);
    assert_eq!(http::get(node.http[0], "/elsewhere").0, 404);
    assert_eq!(measured(), 0);
    assert_eq!(http::get(node.http[0], "/bytes/1").0, 200);
    assert_eq!(measured(), 1);
}
