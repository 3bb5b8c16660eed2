//! HTTPRoute filters, regular expressions and ReferenceGrants, with the semantics of the Gateway
//! API's conformance tests. The backend echoes each request head.

use std::net::SocketAddr;

use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::peer::free_address;
use support::{Node, Options};

/// Responds with the request head as the body.
fn echo(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    let fields = "X-Server: a\r\nX-Secret: b\r\nAccess-Control-Allow-Origin: *\r\n";
    line.head(&format!("{fields}Content-Length: {}\r\n", request.head.len()))?;
    line.write(&request.head).map(|()| true)
}

fn documents(server: SocketAddr, rules: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: a}}\nspec:\n  \
         rules:\n{rules}---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: a, namespace: shop}}\n\
         spec: {{ports: [{{port: 80}}]}}\n---\n\
         apiVersion: gateway.networking.k8s.io/v1beta1\nkind: ReferenceGrant\n\
         metadata: {{name: a, namespace: shop}}\nspec:\n  \
         from: [{{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: default}}]\n  \
         to: [{{group: '', kind: Service}}]\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: a\n  \
         namespace: shop\n  labels: {{kubernetes.io/service-name: a}}\naddressType: IPv4\n\
         endpoints: [{{addresses: ['{}']}}]\nports: [{{port: {}}}]\n",
        server.ip(),
        server.port()
    )
}

/// Returns a rule that forwards to the backend. `more` has its other fields.
fn rule(path: &str, more: &str) -> String {
    format!(
        "  - backendRefs: [{{name: a, namespace: shop, port: 80}}]\n    \
         matches: [{{path: {{value: {path}}}}}]\n    {more}\n"
    )
}

struct Stage {
    node: Node,
    dir: Folder,
    _server: Upstream,
}

impl Stage {
    fn new(driver: &str, rules: &[String]) -> Self {
        let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), echo);
        let dir = Folder::new();
        let file = dir.write("a.yaml", &documents(server.addr, &rules.concat()));
        let node = Node::start_with(configured(Options::driver(driver), &file));
        Self { node, dir, _server: server }
    }

    fn ask(&self, method: &str, path: &str, fields: &str) -> Response {
        ask(&self.node, 0, method, path, fields)
    }
}

/// Sends a request to one of the node's listeners.
fn ask(node: &Node, listener: usize, method: &str, path: &str, fields: &str) -> Response {
    let mut client = HttpClient::connect(node.http[listener]);
    let fields = fields.replace('\n', "\r\n");
    client.send(format!("{method} {path} HTTP/1.1\r\nHost: shop.test:81\r\n{fields}\r\n"));
    client.response()
}

fn headers_are_changed(driver: &str) {
    let changes = "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-Set, \
                   value: new}], add: [{name: X-Add, value: more}], remove: [X-Remove]}}, {type: \
                   ResponseHeaderModifier, responseHeaderModifier: {set: [{name: X-Server, value: c}], \
                   add: [{name: X-More, value: d}], remove: [x-secret]}}]";
    let stage = Stage::new(driver, &[rule("/", changes)]);
    let fields = "x-set: old\nx-set: older\nX-Add: one\nX-Remove: gone\nOther: stays\n";
    let response = stage.ask("GET", "/", fields);
    let (text, head) = (response.text(), &response.head);
    for there in ["X-Set: new\r\n", "X-Add: one\r\n", "X-Add: more\r\n", "Other: stays\r\n"] {
        assert!(text.contains(there), "{there}: {text}");
    }
    for gone in ["old", "X-Remove"] {
        assert!(!text.contains(gone), "{gone}: {text}");
    }
    assert_eq!(
        (response.field("x-server"), response.field("x-more")),
        (Some("c"), Some("d")),
        "{head}"
    );
    assert_eq!(response.field("x-secret"), None, "{head}");
}

fn forwarding_headers_are_changed(driver: &str) {
    let changes = "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: \
                   X-Forwarded-Proto, value: https}, {name: x-forwarded-host, value: b.test}], add: \
                   [{name: Via, value: 1.1 edge}], remove: [x-request-id, X-Forwarded-For, Forwarded]}}]";
    let stage = Stage::new(driver, &[rule("/", changes)]);
    let text = stage.ask("GET", "/", "X-Request-Id: mine\nX-Forwarded-Proto: ftp\n").text();
    assert_eq!(
        text.trim_end().split("\r\n").collect::<Vec<_>>(),
        [
            "GET / HTTP/1.1",
            "Host: shop.test:81",
            "Via: 1.1 corelane",
            "X-Real-IP: 127.0.0.1",
            "X-Forwarded-Proto: https",
            "x-forwarded-host: b.test",
            "Via: 1.1 edge",
        ]
    );
}

fn the_first_of_two_matches_for_a_header_counts(driver: &str) {
    let rule = "  - backendRefs: [{name: a, namespace: shop, port: 80}]\n    \
                matches: [{headers: [{name: X-A, value: one}, {name: x-a, value: two}]}]\n";
    let stage = Stage::new(driver, &[rule.into()]);
    assert_eq!(stage.ask("GET", "/", "x-a: one\n").status, 200);
    assert_eq!(stage.ask("GET", "/", "x-a: two\n").status, 404);
}

fn paths_and_hosts_are_rewritten(driver: &str) {
    let rewrite = |what: &str| format!("filters: [{{type: URLRewrite, urlRewrite: {{{what}}}}}]");
    let prefix = |to: &str| {
        rewrite(&format!("path: {{type: ReplacePrefixMatch, replacePrefixMatch: {to}}}"))
    };
    let rules = [
        rule("/prefix/one", &prefix("/one")),
        rule("/strip", &prefix("/")),
        rule("/full", &rewrite("path: {type: ReplaceFullPath, replaceFullPath: /all}")),
        rule("/host", &rewrite("hostname: one.example.org")),
    ];
    let stage = Stage::new(driver, &rules);
    for (path, expect) in [
        ("/prefix/one/two?a=b", "GET /one/two?a=b HTTP/1.1\r\nHost: shop.test:81\r\n"),
        ("/prefix/%6fne", "GET /one HTTP/1.1\r\n"),
        ("/strip", "GET / HTTP/1.1\r\n"),
        ("/strip/a//b", "GET /a//b HTTP/1.1\r\n"),
        ("/full/x?q", "GET /all?q HTTP/1.1\r\n"),
        ("/host/x", "GET /host/x HTTP/1.1\r\nHost: one.example.org\r\n"),
    ] {
        let text = stage.ask("GET", path, "").text();
        assert!(text.starts_with(expect), "{path}: {text}");
        assert!(text.contains("X-Forwarded-Host: shop.test:81\r\n"), "{path}: {text}");
    }
}

fn redirects_reach_no_server(driver: &str) {
    let redirect = |path: &str, what: &str| {
        format!(
            "  - matches: [{{path: {{value: {path}}}}}]\n    filters: [{{type: RequestRedirect, \
             requestRedirect: {{{what}}}}}]\n"
        )
    };
    let rules = [
        redirect("/https", "scheme: https, statusCode: 301"),
        redirect("/host", "hostname: example.org"),
        redirect(
            "/old",
            "path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}, statusCode: 308",
        ),
    ];
    let stage = Stage::new(driver, &rules);
    for (path, status, location) in [
        ("/https/a?b=c", 301, "https://shop.test/https/a?b=c"),
        ("/host", 302, "http://example.org:81/host"),
        ("/old/x", 308, "http://shop.test:81/new/x"),
    ] {
        let response = stage.ask("GET", path, "");
        assert_eq!(
            (response.status, response.field("location")),
            (status, Some(location)),
            "{path}"
        );
        assert!(response.body.is_empty() && !response.closes(), "{}", response.head);
    }
    // Behind a trusted proxy, the port comes from the forwarding headers or from `Host`.
    let options = |stage: &Stage| {
        let trusted = Options::driver(driver).arg("--trusted-proxy").arg("127.0.0.1");
        configured(trusted, &stage.dir.path("a.yaml"))
    };
    let node = Node::start_with(options(&stage));
    for (fields, location) in [
        ("X-Forwarded-Proto: https\n", "https://example.org:81/host"),
        ("X-Forwarded-Proto: https\nX-Forwarded-Port: 443\n", "https://example.org/host"),
        ("X-Forwarded-Port: 8443\n", "http://example.org:81/host"),
    ] {
        let response = ask(&node, 0, "GET", "/host", fields);
        assert_eq!(response.field("location"), Some(location), "{fields}");
    }
    // The request body is consumed, so the connection stays usable.
    let mut client = HttpClient::connect(stage.node.http[0]);
    client.send("POST /old HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
    assert_eq!(client.response().status, 308);
    assert_eq!(client.get("/host").status, 302);
}

/// A redirect without a scheme leads to the port of its Gateway, whatever port the client sent
/// (HTTPRouteRedirectPortAndScheme).
fn redirects_keep_the_port_of_the_gateway(driver: &str) {
    let port = free_address().port();
    let gateway = format!(
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\n\
         spec: {{listeners: [{{name: web, port: {port}, protocol: HTTP}}]}}\n"
    );
    let redirect = |path: &str, what: &str| {
        format!(
            "  - matches: [{{path: {{value: {path}}}}}]\n    filters: [{{type: RequestRedirect, \
             requestRedirect: {{{what}}}}}]\n"
        )
    };
    let rules =
        [redirect("/nil", "hostname: example.org"), redirect("/http", "scheme: http")].concat();
    let dir = Folder::new();
    let server = SocketAddr::from(([127, 0, 0, 1], 9));
    let file = dir.write("a.yaml", &(documents(server, &rules) + &gateway));
    let node = Node::start_with(configured(Options::driver(driver), &file));
    for (path, location) in [
        ("/nil", format!("http://example.org:{port}/nil")),
        ("/http", "http://shop.test/http".into()),
    ] {
        assert_eq!(ask(&node, 1, "GET", path, "").field("location"), Some(&*location));
    }
}

fn cors_requests(driver: &str) {
    let cors = "filters: [{type: CORS, cors: {allowOrigins: ['https://*.foo.com'], allowMethods: [GET, PUT], \
                allowCredentials: true, maxAge: 60}}]";
    let stage = Stage::new(driver, &[rule("/", cors)]);
    let preflight = "Access-Control-Request-Method: PUT\n";
    let allowed = stage.ask("OPTIONS", "/", &format!("Origin: https://a.foo.com\n{preflight}"));
    assert_eq!((allowed.status, allowed.body.len()), (200, 0));
    assert_eq!(allowed.field("access-control-allow-origin"), Some("https://a.foo.com"));
    assert_eq!(allowed.field("access-control-allow-methods"), Some("GET, PUT"));
    let refused = stage.ask("OPTIONS", "/", &format!("Origin: https://foo.org\n{preflight}"));
    assert_eq!(refused.field("access-control-allow-origin"), None);
    // The backend's own CORS headers are replaced.
    for (origin, expect) in
        [("https://a.foo.com", Some("https://a.foo.com")), ("https://b.org", None)]
    {
        let response = stage.ask("GET", "/", &format!("Origin: {origin}\n"));
        assert_eq!(response.field("access-control-allow-origin"), expect, "{}", response.head);
        assert_eq!(
            response.head.matches("ccess-Control-Allow-Origin").count(),
            expect.iter().count()
        );
    }
}

fn regular_expressions(driver: &str) {
    let pattern = |value: &str, name: &str| {
        format!(
            "  - backendRefs: [{{name: a, namespace: shop, port: 80}}]\n    matches: [{value}]\n    \
             filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{set: [{{name: rule, \
             value: {name}}}]}}}}]\n"
        )
    };
    let rules = [
        pattern("{path: {type: RegularExpression, value: '/users/[0-9]+'}}", "user"),
        pattern("{path: {value: /users}}", "users"),
        pattern("{headers: [{type: RegularExpression, name: X-V, value: '2|3'}]}", "version"),
    ];
    let stage = Stage::new(driver, &rules);
    for (path, fields, expect) in [
        ("/users/12", "", Some("user")),
        ("/users/%31", "", Some("user")),
        ("/users/12/x", "", Some("users")),
        ("/", "X-V: 3\n", Some("version")),
        ("/", "X-V: 33\n", None),
    ] {
        assert_eq!(stage.ask("GET", path, fields).field("rule"), expect, "{path} {fields}");
    }
}

on_any_driver!(
    headers_are_changed,
    forwarding_headers_are_changed,
    the_first_of_two_matches_for_a_header_counts,
    paths_and_hosts_are_rewritten,
    redirects_reach_no_server,
    redirects_keep_the_port_of_the_gateway,
    cors_requests,
    regular_expressions,
);
