//! AccessPolicy, and client certificates on Gateway listeners.

use std::process::{Command, Output};
use std::time::Duration;

use support::certificates::{Authority, Certificate};
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, errors, manifests};
use support::http_server::Upstream;
use support::peer::free_address;
use support::{Node, Options, tools};

fn policy(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {{name: {name}}}\nspec: {spec}\n"
    )
}

/// Rules match by address, method and path. Unmatched requests are denied, or only counted in a dry
/// run.
fn requests_are_refused(driver: &str) {
    let (server, dir) = (Upstream::start(), Folder::new());
    let rules = "rules: [{paths: [/bytes], addresses: [192.0.2.0/24]}, {action: Deny, paths: [/bytes]}, \
                 {methods: [DELETE]}]";
    let start = |spec: &str| {
        let text = manifests(&[server.addr], "", &policy("a", spec));
        let options = Options::driver(driver).arg("--trusted-proxy").arg("127.0.0.1");
        Node::start_with(configured(options, &dir.write("a.yaml", &text)))
    };
    let asks = [
        ("GET", "/bytes/1", "192.0.2.7", 200),
        ("GET", "/bytes/1", "198.51.100.7", 403),
        ("GET", "/%62ytes/1", "198.51.100.7", 403),
        ("DELETE", "/chunked/1", "198.51.100.7", 200),
        ("GET", "/chunked/1", "192.0.2.7", 403),
    ];
    let status = |node: &Node, method: &str, path: &str, address: &str| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send(format!(
            "{method} {path} HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {address}\r\nConnection: close\r\n\r\n"
        ));
        let response =
            String::from_utf8(client.until_closed(Duration::from_secs(5))).expect("text");
        response.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0)
    };
    let node = start(&format!("{{targetRefs: [{{name: test}}], {rules}}}"));
    for (method, path, address, expected) in asks {
        assert_eq!(status(&node, method, path, address), expected, "{method} {path} {address}");
    }
    assert_eq!(errors(&node, "denied"), 3);
    let node = start(&format!("{{dryRun: true, {rules}}}"));
    for (method, path, address, _) in asks {
        assert_eq!(status(&node, method, path, address), 200, "{method} {path} {address}");
    }
    assert_eq!(counter(&node, "corelane_http_dry_run_denials_total", &[]), 3);
    let node = start("{}");
    assert_eq!(status(&node, "GET", "/bytes/1", "192.0.2.7"), 403, "it stands for nobody");
}

fn curl(authority: &Authority, certificate: Option<&Certificate>, url: &str) -> Output {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--cacert"]).arg(authority.file());
    if let Some(files) = certificate {
        command.arg("--cert").arg(&files.certificate).arg("--key").arg(&files.key);
    }
    tools::run(command.args(["--write-out", "%{http_code}", url]), Duration::from_secs(20))
}

/// A Gateway requires client certificates, and policies match the identities in them.
fn policies_match_certificate_identities(driver: &str) {
    const LIMIT: &str = "---\napiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: a}\n\
        spec: {targetRefs: [{name: test}], limits: [{name: a, rate: 1, period: 1h, key: [client.identity]}]}\n";
    let (authority, others, server) = (Authority::new(), Authority::new(), Upstream::start());
    let port = free_address().port();
    let indented = |path: &std::path::Path| {
        let text = std::fs::read_to_string(path).expect("a certificate");
        text.lines().map(|line| format!("    {line}\n")).collect::<String>()
    };
    let own = authority.issue("node", "localhost");
    let more = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  \
         listeners:\n  - name: a\n    port: {port}\n    protocol: HTTPS\n    tls:\n      \
         certificateRefs: [{{name: a}}]\n      \
         frontendValidation: {{caCertificateRefs: [{{kind: ConfigMap, name: clients}}]}}\n---\n\
         apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: clients}}\ndata:\n  ca.crt: |\n{}---\n\
         apiVersion: v1\nkind: Secret\nmetadata: {{name: a}}\ntype: kubernetes.io/tls\nstringData:\n  \
         tls.crt: |\n{}  tls.key: |\n{}---\n{}",
        indented(&authority.file()),
        indented(&own.certificate),
        indented(&own.key),
        policy("a", "{rules: [{identities: [ops.example, ci.example]}]}") + LIMIT
    );
    let file = authority.dir.write("a.yaml", &manifests(&[server.addr], "", &more));
    let _node = Node::start_with(configured(Options::driver(driver), &file));
    let url = format!("https://localhost:{port}/bytes/0");
    let status = |certificate: Option<&Certificate>| {
        String::from_utf8(curl(&authority, certificate, &url).stdout).expect("a status")
    };
    assert_eq!(status(Some(&authority.issue("ci", "ci.example"))), "200");
    let response = status(Some(&authority.issue("ci-again", "ci.example")));
    assert!(response.ends_with("429"), "a new certificate has the same bucket: {response}");
    assert_eq!(status(Some(&authority.issue("ops", "ops.example"))), "200");
    let response = status(Some(&authority.issue("dev", "dev.example")));
    assert!(response.ends_with("403"), "{response}");
    assert_eq!(status(None), "000", "TLS itself refuses who has none");
    assert_eq!(status(Some(&others.issue("ops", "ops.example"))), "000", "nobody vouches for it");
}

on_any_driver!(requests_are_refused, policies_match_certificate_identities);
