//! Backends that are resolved through DNS.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use support::dns_server::{DnsServer, Record};
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, errors, reload};
use support::http_server::{Upstream, site};
use support::peer::free_address;
use support::{Client, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(20);

fn proxy(driver: &str, dns: &DnsServer, url: &str) -> Node {
    let options = Options::driver(driver).arg("--dns").arg(dns.addr.to_string());
    Node::start_with(options.arg("--proxy").arg(url))
}

/// Starts two backends on the same port of different addresses.
fn pair() -> (Upstream, Upstream) {
    let first = Upstream::start();
    let other = SocketAddr::from(([127, 0, 0, 2], first.addr.port()));
    (first, Upstream::with(other, site))
}

fn status(node: &Node) -> u16 {
    HttpClient::connect(node.http[0]).get("/bytes/5").status
}

/// Requests follow a DNS change, and keep the last addresses while lookups fail.
fn a_name_whose_address_changes(driver: &str) {
    let (dns, (first, second)) = (DnsServer::start(), pair());
    dns.point("shop.test", &["127.0.0.1"]);
    let node = proxy(driver, &dns, &format!("http://shop.test:{}", first.addr.port()));
    assert_eq!((status(&node), first.requests(), second.requests()), (200, 1, 0));
    dns.point("shop.test", &["127.0.0.2"]);
    eventually("requests go to the other server", SOON, || {
        status(&node) == 200 && second.requests() > 0
    });
    dns.set("shop.test", &[Record::Failure]);
    eventually("a look-up has failed", SOON, || {
        counter(&node, "corelane_name_lookups_total", &["outcome=\"failed\""]) > 0
    });
    let before = first.requests();
    assert_eq!((status(&node), first.requests()), (200, before), "the last answer stays");
    eventually("the failure is logged", SOON, || {
        node.output().contains("its last addresses stay in use")
    });
}

/// An unresolvable name affects neither startup nor other routes.
fn a_name_that_is_not_known_yet(driver: &str) {
    let (dns, server) = (DnsServer::start(), Upstream::start());
    let options = Options::driver(driver).arg("--dns").arg(dns.addr.to_string());
    let url = format!("http://later.test:{}", server.addr.port());
    let options = options.arg("--proxy").arg(url);
    let node =
        Node::start_with(options.arg("--proxy").arg(format!("/bytes/7=http://{}", server.addr)));
    let mut client = HttpClient::connect(node.http[0]);
    let refused = client.get("/");
    assert_eq!(refused.status, 503);
    assert!(refused.text().contains("unresolved"), "{}", refused.text());
    assert_eq!(client.get("/bytes/7").status, 200);
    assert_eq!(errors(&node, "unresolved"), 1);
    assert_eq!(counter(&node, "corelane_unresolved_names", &[]), 1);
    dns.point("later.test", &["127.0.0.1"]);
    eventually("it is found", SOON, || status(&node) == 200);
    assert_eq!(counter(&node, "corelane_unresolved_names", &[]), 0);
}

/// SRV records provide the port. TCP routes resolve names, too.
fn services_and_tcp_routes(driver: &str) {
    let (dns, server) = (DnsServer::start(), Upstream::start());
    dns.point("a.test", &["127.0.0.1"]);
    dns.set("_http._tcp.shop.test", &[Record::Service(server.addr.port(), "a.test".into())]);
    let node = proxy(driver, &dns, "http://_http._tcp.shop.test");
    assert_eq!((status(&node), server.requests()), (200, 1));

    let at = free_address();
    let behind = Node::start(driver);
    let url = format!(":{}=tcp://a.test:{}", at.port(), behind.resp.port());
    let _node = proxy(driver, &dns, &url);
    assert_eq!(Client::connect(at).call("PING").text(), "PONG");
}

/// `localhost` also reaches a backend that listens only on ::1.
fn localhost_has_two_addresses(driver: &str) {
    // Another test may listen on 127.0.0.1 with a port that the kernel picks for ::1.
    let server = Upstream::with((Ipv6Addr::LOCALHOST, free_address().port()).into(), site);
    let url = format!("http://localhost:{}", server.addr.port());
    let node = Node::start_with(Options::driver(driver).arg("--proxy").arg(url));
    for _ in 0..20 {
        assert_eq!(status(&node), 200);
    }
    assert_eq!(server.requests(), 20);
}

fn documents(name: &str, port: u16) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: a}}\nspec:\n  \
         rules: [{{backendRefs: [{{name: a, port: 80}}]}}]\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: a}}\nspec: {{ports: [{{port: 80}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: a\n  \
         labels: {{kubernetes.io/service-name: a}}\naddressType: FQDN\n\
         endpoints: [{{addresses: [{name}]}}]\nports: [{{port: {port}}}]\n"
    )
}

/// A reload resolves the new names before it activates the configuration.
fn names_in_documents(driver: &str) {
    let (dns, (first, second), dir) = (DnsServer::start(), pair(), Folder::new());
    dns.point("one.test", &["127.0.0.1"]);
    dns.point("two.test", &["127.0.0.2"]);
    let port = first.addr.port();
    let file = dir.write("a.yaml", &documents("one.test", port));
    let options = Options::driver(driver).arg("--dns").arg(dns.addr.to_string());
    let node = Node::start_with(configured(options, &file));
    assert_eq!((status(&node), first.requests()), (200, 1));
    dir.write("a.yaml", &documents("two.test", port));
    assert!(reload(&node), "{}", node.output());
    assert_eq!((status(&node), second.requests()), (200, 1));
    assert_eq!(errors(&node, "unresolved"), 0);
}

on_any_driver!(
    a_name_whose_address_changes,
    a_name_that_is_not_known_yet,
    services_and_tcp_routes,
    #[ignore = "ci: needs IPv6"]
    localhost_has_two_addresses,
    names_in_documents,
);
