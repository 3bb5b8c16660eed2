//! Sticky sessions, redacted queries, error pages from files, and the validation of filters. The
//! scripted cases in `filters.http` cover the other filters.

use std::fs;
use std::process::Command;
use std::time::Duration;

use support::commands::apply_soon;
use support::curl::{self, VERSIONS, with_http3};
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, manifests, reload};
use support::http_server::Upstream;
use support::peer::free_address;
use support::{Node, Options, eventually, tools};

use crate::control::control_plane::{start, token};

pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// Returns an HTTPRoute with the given rules, each in YAML flow style.
pub(super) fn route(rules: &[String]) -> String {
    let rules: String = rules.iter().map(|rule| format!("  - {{{rule}}}\n")).collect();
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: site}}\n\
         spec:\n  rules:\n{rules}"
    )
}

/// Sends a request on a new connection. `headers` are lines that end with `\n`.
pub(super) fn request(node: &Node, method: &str, path: &str, headers: &str) -> Response {
    let mut client = HttpClient::connect(node.http[0]);
    let headers = headers.replace('\n', "\r\n");
    client.send(format!("{method} {path} HTTP/1.1\r\nHost: site.test\r\n{headers}\r\n"));
    client.try_answer(method == "HEAD").expect("a response")
}

#[test]
fn a_session_keeps_its_endpoint_on_all_nodes() {
    let (dir, servers) = (Folder::new(), [(); 3].map(|()| Upstream::start()));
    let addresses = servers.each_ref().map(|server| server.addr);
    let rule = "    sessionPersistence: {sessionName: s, absoluteTimeout: 1h, \
                cookieConfig: {lifetimeType: Permanent}}\n";
    let file = dir.write("a.yaml", &manifests(&addresses, rule, ""));
    let nodes = [(); 2].map(|()| Node::start_with(configured(Options::default(), &file)));
    let set_cookie = |node: &Node, cookie: &str| {
        let response = request(node, "GET", "/bytes/1", &format!("Cookie: a=b; {cookie}\n"));
        assert_eq!(response.status, 200);
        response.field("set-cookie").map(str::to_owned)
    };
    let first = set_cookie(&nodes[0], "s=1").expect("a cookie");
    let (cookie, attributes) = first.split_once("; ").expect("attributes");
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax; Max-Age=3600");
    for node in nodes.iter().cycle().take(20) {
        assert_eq!(set_cookie(node, cookie), None);
    }
    let own = servers.iter().position(|server| server.requests() == 21).expect("one endpoint");
    // The digits after the endpoint's ID are the session's age.
    let forged = format!("{}f{}", &cookie[..20], &cookie[21..]);
    assert!(set_cookie(&nodes[0], &forged).is_some());
    let others: Vec<_> = addresses.into_iter().filter(|it| *it != addresses[own]).collect();
    dir.write("a.yaml", &manifests(&others, rule, ""));
    assert!(reload(&nodes[0]));
    let moved = set_cookie(&nodes[0], cookie).expect("a cookie for another endpoint");
    assert_ne!(moved[..18], cookie[..18]);
}

#[test]
#[ignore = "ci: slow"]
fn session_cookies_are_signed_with_a_secret() {
    let (dir, server) = (Folder::new(), Upstream::start());
    let text = manifests(&[server.addr], "    sessionPersistence: {sessionName: s}\n", "");
    let file = dir.write("a.yaml", &text);
    let with_key = |key: &str| {
        let flag = format!("--session-key-file={}", dir.write("key", key).display());
        Node::start_with(configured(Options::default().arg(flag), &file))
    };
    let first = start(&dir, "a", &[]);
    let second = start(&dir, "b", &["--join", &token(&first)]);
    apply_soon(first.admin, &text);
    eventually("the route is served", LIMIT, || {
        request(&second, "GET", "/bytes/1", "").status == 200
    });
    let keyless = Node::start_with(configured(Options::default(), &file));
    let [one, same, other] =
        ["0123456789abcdef", "0123456789abcdef\n", "fedcba9876543210"].map(with_key);
    let accepts = |node: &Node, issuer: &Node| {
        let issued = request(issuer, "GET", "/bytes/1", "");
        let cookie =
            issued.field("set-cookie").and_then(|it| it.split(';').next()).expect("a cookie");
        request(node, "GET", "/bytes/1", &format!("Cookie: {cookie}\n"))
            .field("set-cookie")
            .is_none()
    };
    assert!(accepts(&second, &first) && accepts(&same, &one));
    assert!(!accepts(&second, &keyless) && !accepts(&one, &keyless) && !accepts(&one, &other));
}

#[test]
fn a_retry_moves_on_to_another_backend() {
    let (dir, server) = (Folder::new(), Upstream::start());
    let failing = Upstream::with(([127, 0, 0, 1], 0).into(), |line, _| {
        line.write("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n").map(|()| true)
    });
    let urls =
        [free_address(), failing.addr, server.addr].map(|it| format!("{{url: 'http://{it}'}}"));
    let rule = format!("retry: {{attempts: 2, codes: [503]}}, backendRefs: [{}]", urls.join(", "));
    let node =
        Node::start_with(configured(Options::default(), &dir.write("a.yaml", &route(&[rule]))));
    for _ in 0..40 {
        assert_eq!(request(&node, "GET", "/bytes/1", "").status, 200);
    }
    assert!(failing.requests() > 0);
}

#[test]
fn redacted_parameters_reach_the_backend_but_not_the_log() {
    let (dir, server) = (Folder::new(), Upstream::start());
    let rule = "    filters: [{type: RequestOptions, requestOptions: {redactQuery: [token]}}]\n";
    let (file, log) = (dir.write("a.yaml", &manifests(&[server.addr], rule, "")), dir.path("log"));
    let options = Options::default().arg("--access-log").arg(log.display().to_string());
    let node = Node::start_with(configured(options, &file));
    let path = "/bytes/1?a=\"&token=secret&%74oken=secret&token&mytoken=1";
    assert_eq!(request(&node, "GET", path, "User-Agent: test\n").status, 200);
    let read = || fs::read_to_string(&log).unwrap_or_default();
    eventually("the request is logged", LIMIT, || read().ends_with('\n'));
    let line: serde_json::Value = serde_json::from_str(&read()).expect("JSON");
    assert_eq!(line["path"], "/bytes/1?a=\"&token=REDACTED&%74oken=REDACTED&token&mytoken=1");
    assert_eq!(line["agent"], "test");
}

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn error_pages_come_from_files_over_all_versions() {
    let (dir, server) = (Folder::new(), Upstream::start());
    let page = dir.write("404.html", &"lost ".repeat(40_000));
    let rule = format!(
        "    filters: [{{type: ErrorPages, errorPages: {{backendErrors: true, pages: \
         [{{statuses: [404], file: {}}}, {{statuses: [500], file: /no/such/page}}]}}}}]\n",
        page.display()
    );
    let file = dir.write("a.yaml", &manifests(&[server.addr], &rule, ""));
    let node = Node::start_with(configured(with_http3(Options::default()), &file));
    for version in VERSIONS {
        for (status, expected) in [(404, "200000 text/html; charset=utf-8"), (500, "0 ")] {
            let format = "-w%{http_code} %{size_download} %{content_type}";
            let mut curl = curl::request(&node, version, &format!("/status/{status}"));
            let seen = tools::must(curl.args(["-sS", "-o/dev/null", format]), LIMIT);
            assert_eq!(seen, format!("{status} {expected}"));
        }
    }
    assert_eq!(request(&node, "HEAD", "/status/404", "").field("content-length"), Some("200000"));
    assert!(node.output().contains("cannot read /no/such/page"), "{}", node.output());
}

#[test]
fn mistakes_in_filters_are_reported() {
    let filter = |kind: &str, settings: &str| {
        let field = kind[..1].to_lowercase() + &kind[1..];
        format!("filters: [{{type: {kind}, {field}: {{{settings}}}}}]")
    };
    let header = |value: &str| format!("[{{name: A, value: '{value}'}}]");
    let policy = "---\napiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: p}\n\
                  spec: {rules: [{action: Deny, paths: [/admin]}, {action: Allow}]}\n";
    let strip = "matches: [{path: {value: /public}}], backendRefs: [{url: 'http://127.0.0.1:1'}], filters: \
                 [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]";
    for (rule, is_valid, message) in [
        (filter("RegexRewrite", "pattern: '(', replacement: /"), false, "no regular expression"),
        (filter("RegexRewrite", "pattern: (a), replacement: /$2"), false, "has no group 2"),
        (filter("RegexRewrite", "pattern: a, replacement: 'http://b'"), false, "needs redirect"),
        (filter("HeaderTemplate", &format!("request: {}", header("${x}"))), false, "variable 'x'"),
        (
            filter("HeaderTemplate", "response: [{name: Content-Length, value: '1'}]"),
            false,
            "itself",
        ),
        (filter("DirectResponse", "status: 204, body: a"), false, "has none"),
        (filter("ErrorPages", "pages: [{statuses: [404]}]"), false, "either body or file"),
        (filter("StaticFiles", "root: /srv, index: ../a"), false, "index: expected a name"),
        (filter("StaticFiles", "root: /srv, fallback: /../a"), false, "below the root"),
        (filter("ExtensionRef", "name: none"), false, "there is no HTTPFilter default/none"),
        (
            filter("RequestHeaderModifier", &format!("set: {}", header("$remote_addr"))),
            true,
            "$remote_addr is sent as it is",
        ),
        (strip.into(), true, "leads to /admin, but AccessPolicy default/p"),
    ] {
        let dir = Folder::new();
        let file = dir.write("a.yaml", &(route(std::slice::from_ref(&rule)) + policy));
        let output =
            tools::run(Command::new(support::node::binary()).arg("validate").arg(file), LIMIT);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success() == is_valid && text.contains(message), "{rule}: {text}");
    }
}
