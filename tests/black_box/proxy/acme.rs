//! Automatic HTTPS against the ACME test server Pebble: the three challenge types, renewal,
//! storage, clusters and failures.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use support::commands::{apply, apply_soon, must};
use support::curl::free_https_address;
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, counter, reload};
use support::http_server::Upstream;
use support::pebble::Pebble;
use support::peer::free_address;
use support::upgrade::Installation;
use support::{Node, Options, eventually, tools};

use super::tls::{LIMIT, subject};
use crate::control::control_plane::{make_leader, settled, token};

const DAY: Duration = Duration::from_secs(86_400);

fn route(names: &[&str], upstream: &Upstream) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: site}}\nspec:\n  \
         hostnames: {names:?}\n  rules: [{{backendRefs: [{{url: 'http://{}'}}]}}]\n",
        upstream.addr
    )
}

/// Returns options for a node that listens on the ports where `ca` validates challenges.
fn reachable(ca: &Pebble, options: Options) -> Options {
    ca.options(options, ca.http, ca.https)
}

fn stored(dir: &Folder, name: &str) -> Options {
    Options::default().arg("--data-dir").arg(dir.path(name).display().to_string())
}

fn proxied(options: Options, names: &[&str], upstream: &Upstream) -> Options {
    let flag = |name: &&str| format!("--proxy={name}=http://{}", upstream.addr);
    names.iter().map(flag).fold(options, Options::arg)
}

/// Whether a client that trusts only `ca` gets a response from the backend of `name`.
fn is_served(ca: &Pebble, https: SocketAddr, name: &str, version: &str) -> bool {
    let mut curl = Command::new(tools::http3_curl());
    curl.args(["-sf", "--noproxy", "*", version, "--cacert"]).arg(ca.root());
    curl.args(["--connect-to", &format!("::{https}"), &format!("https://{name}/bytes/7")]);
    tools::run(&mut curl, LIMIT).stdout.len() == 7
}

#[track_caller]
fn wait_for(ca: &Pebble, https: SocketAddr, name: &str) {
    eventually(&format!("{name} has a certificate"), LIMIT, || {
        is_served(ca, https, name, "--http2")
    });
}

fn plain(http: SocketAddr, name: &str, target: &str) -> Response {
    let mut client = HttpClient::connect(http);
    client.send(format!("GET {target} HTTP/1.1\r\nHost: {name}\r\n\r\n"));
    client.response()
}

fn expiry(node: &Node, name: &str) -> u64 {
    counter(node, "corelane_certificate_expiry_timestamp_seconds", &[&format!("\"acme:{name}\"")])
}

fn http_challenges_come_before_policies(driver: &str) {
    let (ca, upstream, dir) = (Pebble::new(), Upstream::start(), Folder::new());
    let policy = "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: a}\n\
                  spec: {rules: [{action: Allow, paths: [/bytes]}]}\n";
    let write =
        |names: &[&str]| dir.write("a.yaml", &format!("{}---\n{policy}", route(names, &upstream)));
    let file = write(&["a.test", "blocked.test", "intranet", "app.localhost", "*.b.test"]);
    // The CA cannot reach this port, so only HTTP-01 can succeed.
    let https = free_https_address();
    let options = configured(Options::driver(driver), &file).arg("--http3").arg("--access-log");
    let log = dir.path("access.log");
    let node = Node::start_with(ca.options(options.arg(log.display().to_string()), ca.http, https));
    wait_for(&ca, https, "a.test");
    assert!(is_served(&ca, https, "a.test", "--http1.1"));
    eventually("HTTP is redirected", LIMIT, || plain(ca.http, "a.test", "/").status == 308);
    let redirect = plain(ca.http, "a.test:80", "/a%20b?c=d");
    assert_eq!(redirect.field("location"), Some("https://a.test/a%20b?c=d"));
    // No rule has matched, whose `redactQuery` could name the secret parameters.
    eventually("the redirect is logged without its query", LIMIT, || {
        fs::read_to_string(&log).is_ok_and(|text| text.contains(r#""path":"/a%20b","#))
    });
    eventually("the failure is logged", LIMIT, || {
        node.output().contains("no new certificate for blocked.test")
    });
    for name in ["blocked.test", "intranet", "app.localhost", "x.b.test"] {
        assert_eq!(plain(ca.http, name, "/bytes/1").status, 200, "{name}");
    }
    write(&["a.test", "c.test"]);
    assert!(reload(&node));
    wait_for(&ca, https, "c.test");
    eventually("HTTP/3 has the new certificate", LIMIT, || {
        is_served(&ca, https, "c.test", "--http3-only")
    });
    assert_eq!(ca.issued(), 2);
}

fn tls_challenges_work_without_a_reachable_http_port(driver: &str) {
    let (ca, upstream) = (Pebble::new(), Upstream::start());
    let own = ca.authority.issue("own", "own.test");
    let options = own.flags().into_iter().fold(Options::driver(driver), Options::arg);
    let options = proxied(options.arg("--resp-tls=off"), &["a.test", "own.test"], &upstream);
    let _node = Node::start_with(ca.options(options, free_address(), ca.https));
    wait_for(&ca, ca.https, "a.test");
    assert_eq!((ca.issued(), &*subject(ca.https.port(), "own.test")), (1, "CN=own.test"));
}

on_any_driver!(
    #[ignore = "ci: needs Pebble"]
    http_challenges_come_before_policies,
    #[ignore = "ci: needs Pebble"]
    tls_challenges_work_without_a_reachable_http_port,
);

#[test]
#[ignore = "ci: needs Pebble"]
fn an_account_is_bound_to_an_external_one() {
    const KEY: &str = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3JldC0_Pz4";
    let mut ca = Pebble::stopped();
    ca.external_account_key = Some(KEY);
    ca.start(DAY);
    let upstream = Upstream::start();
    let options = || proxied(Options::default(), &["a.test"], &upstream);

    let unbound = Node::start_with(ca.options(options(), free_address(), free_address()));
    eventually("the failure names the flags", LIMIT, || {
        unbound.output().contains("--acme-eab-kid and --acme-eab-key-file")
    });

    let dir = Folder::new();
    let file = dir.write("key", &format!("{KEY}=\n")).display().to_string();
    let bound = options().arg("--acme-eab-kid=shop").arg("--acme-eab-key-file").arg(file);
    let node = Node::start_with(reachable(&ca, bound));
    wait_for(&ca, ca.https, "a.test");
    assert!(!node.output().contains(KEY));
}

#[test]
#[ignore = "ci: needs Pebble"]
fn wildcards_use_the_dns_hook() {
    let (ca, upstream) = (Pebble::new(), Upstream::start());
    let options = proxied(Options::default(), &["*.a.test"], &upstream);
    let _node = Node::start_with(reachable(&ca, options.arg("--acme-dns-hook").arg(ca.dns_hook())));
    wait_for(&ca, ca.https, "www.a.test");
    let calls = fs::read_to_string(ca.authority.dir.path("hook.log")).expect("the hook's log");
    assert_eq!(calls, "present _acme-challenge.a.test.\ncleanup _acme-challenge.a.test.\n");
}

#[test]
#[ignore = "ci: needs Pebble"]
fn https_shares_the_routes_of_a_gateway_on_the_http_port() {
    let (ca, upstream, dir) = (Pebble::new(), Upstream::start(), Folder::new());
    let gateway = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\n\
         spec: {{listeners: [{{name: http, port: {}, protocol: HTTP}}]}}\n---\n",
        ca.http.port()
    );
    let redirect = "parentRefs: [{name: default}]\n  rules: [{matches: [{path: {value: /old}}], \
                    filters: [{type: RequestRedirect, requestRedirect: {hostname: b.test}}]}, ";
    let file = dir
        .write("a.yaml", &(gateway + &route(&["a.test"], &upstream).replace("rules: [", redirect)));
    let _node = Node::start_with(reachable(&ca, configured(Options::default(), &file)));
    wait_for(&ca, ca.https, "a.test");
    let mut curl = Command::new("curl");
    curl.args([
        "-skI",
        "--noproxy",
        "*",
        "--connect-to",
        &format!("::{}", ca.https),
        "https://a.test/old",
    ]);
    let head = tools::must(&mut curl, LIMIT);
    assert!(head.contains(" https://b.test/old"), "{head}");
}

#[test]
#[ignore = "ci: needs Pebble"]
fn a_failing_ca_is_retried_and_certificates_are_renewed() {
    let (mut ca, upstream) = (Pebble::stopped(), Upstream::start());
    let node =
        Node::start_with(reachable(&ca, proxied(Options::default(), &["a.test"], &upstream)));
    eventually("the failure is logged", LIMIT, || {
        node.output().contains("no new certificate for a.test")
    });
    assert_eq!((plain(ca.http, "a.test", "/bytes/1").status, expiry(&node, "a.test")), (200, 0));
    ca.start(Duration::from_secs(12));
    eventually("a certificate arrives", LIMIT, || expiry(&node, "a.test") > 0);
    // The restarted CA has another root, and has forgotten the account.
    ca.start(DAY);
    wait_for(&ca, ca.https, "a.test");
}

#[test]
#[ignore = "ci: needs Pebble"]
fn certificates_survive_rollbacks_upgrades_and_restarts() {
    let (mut ca, upstream, dir) = (Pebble::new(), Upstream::start(), Folder::new());
    let (installation, options) = (Installation::new(), reachable(&ca, stored(&dir, "a")));
    let mut node = Node::start_with(options.clone());
    apply(node.admin, &route(&["intranet"], &upstream));
    apply(node.admin, &route(&["a.test"], &upstream));
    wait_for(&ca, ca.https, "a.test");
    ca.stop();
    must(node.admin, &["rollback", "1"]);
    apply(node.admin, &route(&["a.test"], &upstream));
    assert!(is_served(&ca, ca.https, "a.test", "--http2"));
    node.signal(Signal::KILL);
    node.wait(LIMIT);
    let mut node = Node::start_with(installation.options(options));
    assert!(is_served(&ca, ca.https, "a.test", "--http2"));
    node.signal(Signal::USR2);
    assert!(node.wait(LIMIT).success());
    assert!(is_served(&ca, ca.https, "a.test", "--http2"));
    assert_eq!(plain(ca.http, "a.test", "/").status, 308);
}

#[test]
#[ignore = "ci: needs Pebble"]
fn the_leader_orders_once_and_any_node_answers() {
    let (ca, upstream, dir) = (Pebble::new(), Upstream::start(), Folder::new());
    // The first node needs its peer port again, which the kernel could give away if it were ephemeral.
    let peers = [(); 3].map(|()| free_address());
    let member = |n: usize| stored(&dir, &n.to_string()).arg("--peer").arg(peers[n].to_string());
    let https = [free_address(), free_address(), ca.https];
    let mut first = Node::start_with(ca.options(member(0), free_address(), https[0]));
    let join = format!("--join={}", token(&first));
    let second = Node::start_with(ca.options(member(1).arg(&join), free_address(), https[1]));
    let _third = Node::start_with(reachable(&ca, member(2).arg(&join)));
    settled(&first, 3);
    make_leader(&second, "1");
    apply_soon(second.admin, &route(&["a.test"], &upstream));
    https.iter().for_each(|address| wait_for(&ca, *address, "a.test"));
    let issued = ca.issued();
    first.signal(Signal::KILL);
    first.wait(LIMIT);
    apply_soon(second.admin, &route(&["a.test", "b.test"], &upstream));
    https[1..].iter().for_each(|address| wait_for(&ca, *address, "b.test"));
    // An election at the wrong moment repeats an order, but only the leader ever makes one.
    assert!(issued < 3 && ca.issued() < issued + 3, "{}", ca.log());
    let _first = Node::start_with(ca.options(member(0), free_address(), https[0]));
    wait_for(&ca, https[0], "b.test");
}
