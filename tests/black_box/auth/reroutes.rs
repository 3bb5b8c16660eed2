//! Requests that are routed again, with files, the response cache, authentication and HTTP/2. The
//! scripted cases in `reroute.http` cover the rest.

use std::fs;
use std::process::Command;

use serde_json::Value;
use support::commands::must;
use support::curl::{self, MULTIPLEXED, with_http3};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::peer::free_address;
use support::{Node, Options, http, tools};

use super::{LIMIT, Mock, await_log, policy, response, routes, send, start};

pub(super) const INTERNAL: &str = "{type: RequestOptions, requestOptions: {visibility: Internal}}";
pub(super) const NAMED: &str = "{type: RequestOptions, requestOptions: {visibility: Named}}";
const CACHE: &str = "{type: Cache, cache: {defaultTTL: 10m}}";

pub(super) fn at(prefix: &str) -> String {
    format!("matches: [{{path: {{value: {prefix}}}}}]")
}

pub(super) fn to(backend: &Mock) -> String {
    format!("backendRefs: [{{url: '{}'}}]", backend.url())
}

/// A directory with files that contain their own names, and the filter that serves it.
pub(super) fn site(names: &[&str]) -> (Folder, String) {
    let dir = Folder::new();
    for name in names {
        fs::create_dir_all(dir.path(name).parent().expect("a parent")).expect("mkdir");
        dir.write(name, name);
    }
    let filter = format!("{{type: StaticFiles, staticFiles: {{root: '{}'}}}}", dir.0.display());
    (dir, filter)
}

/// The status of the response to a GET, and the first line of its body.
pub(super) fn summary(node: &Node, path: &str, headers: &[&str]) -> String {
    let response = send(node.http[0], &format!("GET {path}"), headers);
    format!("{} {}", response.status, response.text().lines().next().unwrap_or_default())
}

pub(super) fn explain(node: &Node, path: &str) -> String {
    must(node.admin, &["explain", "request", "GET", &format!("http://{}{path}", node.http[0])])
}

#[test]
fn try_files_serves_what_exists_and_routes_the_rest() {
    let (files, serve) = site(&["a.css", "about.html", "docs/index.html", "admin/key.html"]);
    let (dir, app) = (Folder::new(), Mock::echo());
    let try_files = format!(
        "{{type: TryFiles, tryFiles: {{root: '{}', paths: ['${{path}}', '${{path}}.html', '${{path}}/'], \
         otherwise: {{path: '/app/index.php?${{query}}'}}}}}}",
        files.0.display()
    );
    let rules = format!(
        "{{filters: [{try_files}, {serve}]}}, {{{}, filters: [{INTERNAL}], {}}}",
        at("/app"),
        to(&app)
    );
    let access = "defaultAction: Allow, rules: [{action: Deny, paths: [/admin/key.html]}]";
    let node = start(&dir, Options::default(), &(routes(&rules) + &policy("AccessPolicy", access)));
    for (path, expected) in [
        ("/a.css", "200 a.css"),
        ("/about?x=1", "200 about.html"),
        ("/docs/", "200 docs/index.html"),
        ("/docs", "301"),
        ("/admin/key", "403"),
        ("/app/index.php", "404"),
        ("/post/1?secret=2", "200 GET /app/index.php?secret=2 HTTP/1.1"),
    ] {
        let summary = summary(&node, path, &[]);
        assert!(summary.starts_with(expected), "{path}: {summary}");
    }
    let log = await_log(&dir, "/post/1");
    let lines: Vec<Value> =
        log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let rerouted: Vec<_> = lines.iter().filter_map(|line| line.get("reroutes")).collect();
    assert_eq!(rerouted, [&serde_json::json!(["/app/index.php"])], "{log}");
    assert_eq!(log.matches("/post/1").count(), 1, "{log}");
    let text = explain(&node, "/post/1");
    assert!(
        text.contains("GET /app/index.php is routed again") && text.contains("goes to"),
        "{text}"
    );
    assert!(explain(&node, "/about").contains("/about.html exists"));
    assert!(explain(&node, "/app/index.php").contains("the rule is internal"));
}

#[test]
fn the_result_of_an_accel_redirect_is_not_cached_under_the_first_url() {
    let (_files, serve) = site(&["files/report"]);
    let app = Mock::start(|head| match http::header(head, "x-pass") {
        Some(_) => response(
            200,
            "X-Accel-Redirect: /files/report\r\nCache-Control: public, max-age=99\r\nContent-Type: text/csv\r\n",
            "unused",
        ),
        None => response(403, "", "no"),
    });
    let filters = "{type: RequestOptions, requestOptions: {accelRedirect: true}}, {type: Cache}";
    let rules = format!(
        "{{filters: [{filters}], {}}}, {{{}, filters: [{INTERNAL}, {serve}]}}",
        to(&app),
        at("/files")
    );
    let dir = Folder::new();
    let node = start(&dir, Options::default(), &routes(&rules));
    let response = send(node.http[0], "GET /report", &["X-Pass: 1"]);
    assert_eq!(response.text(), "files/report");
    assert_eq!(response.field("content-type"), Some("text/csv"));
    assert_eq!(response.field("x-accel-redirect"), None);
    assert_eq!(summary(&node, "/report", &["X-Pass: 1", "Range: bytes=6-"]), "206 report");
    assert_eq!(summary(&node, "/report", &[]), "403 no");
    assert_eq!(send(node.http[0], "GET /files/report", &[]).status, 404);
}

#[test]
fn the_cache_tells_apart_the_urls_that_a_backend_gets_in_a_header() {
    let app = Mock::start(|head| {
        response(200, "Cache-Control: max-age=99\r\n", http::header(head, "x-url").expect("a URL"))
    });
    let header = "{type: HeaderTemplate, headerTemplate: {request: [{name: X-Url, value: '${request.uri}'}]}}";
    let front = "{filters: [{type: Reroute, reroute: {path: /index}}]}";
    let rules = format!(
        "{front}, {{{}, filters: [{header}, {{type: Cache}}], {}}}",
        at("/index"),
        to(&app)
    );
    let dir = Folder::new();
    let node = start(&dir, Options::default(), &routes(&rules));
    for path in ["/a", "/b", "/a", "/a?q", "/index"] {
        assert_eq!(summary(&node, path, &[]), format!("200 {path}"));
    }
    assert_eq!(app.heads().len(), 4);
}

/// Whether a GET for `path` succeeds without a request to `backend`.
fn is_hit(node: &Node, backend: &Mock, path: &str) -> bool {
    let before = backend.heads().len();
    assert_eq!(send(node.http[0], &format!("GET {path}"), &[]).status, 200, "{path}");
    backend.heads().len() == before
}

#[test]
fn purges_and_unsafe_requests_use_the_url_of_the_client() {
    let (dir, app) = (Folder::new(), Mock::echo());
    let rules = [
        "{filters: [{type: Reroute, reroute: {path: '/index.php?page=${path}'}}]}".into(),
        format!("{{matches: [{{method: DELETE, path: {{value: /blog}}}}], {}}}", to(&app)),
        format!("{{{}, filters: [{INTERNAL}, {CACHE}], {}}}", at("/index.php"), to(&app)),
    ];
    let node = start(&dir, Options::default(), &routes(&rules.join(", ")));
    let hits = || ["/blog/%61", "/blog/b?x=1", "/about"].map(|path| is_hit(&node, &app, path));
    assert_eq!(hits(), [false; 3]);
    assert_eq!(hits(), [true; 3]);
    must(node.admin, &["purge", "shop.test/blog/a"]);
    assert_eq!(hits(), [false, true, true]);
    must(node.admin, &["purge", "--prefix", "shop.test/blog/"]);
    assert_eq!(hits(), [false, false, true]);
    for (request, expected) in [
        ("POST /contact", [true; 3]),
        ("POST /blog/b?x=1", [true, false, true]),
        ("DELETE /blog/a", [false, true, true]),
    ] {
        assert_eq!(send(node.http[0], request, &["Content-Length: 0"]).status, 200);
        assert_eq!(hits(), expected, "{request}");
    }
}

#[test]
fn the_targets_of_accel_redirects_and_errors_are_cached_under_their_own_urls() {
    let app = Mock::start(|head| match head.starts_with("GET /download") {
        true => response(200, "X-Accel-Redirect: /files/report\r\n", ""),
        false => response(404, "", ""),
    });
    let (dir, files) = (Folder::new(), Mock::echo());
    let filters = "{type: RequestOptions, requestOptions: {accelRedirect: true}}, {type: ErrorRoutes, \
        errorRoutes: {backendErrors: true, routes: [{statuses: [404], path: /files/page, status: 200}]}}";
    let rules = [
        format!("{{filters: [{filters}], {}}}", to(&app)),
        format!("{{{}, filters: [{INTERNAL}, {CACHE}], {}}}", at("/files"), to(&files)),
    ];
    let node = start(&dir, Options::default(), &routes(&rules.join(", ")));
    for (first, target) in [("/download", "/files/report"), ("/missing", "/files/page")] {
        assert!(!is_hit(&node, &files, &format!("{first}/1")));
        must(node.admin, &["purge", "--prefix", &format!("shop.test{first}")]);
        assert!(is_hit(&node, &files, &format!("{first}/2")));
        must(node.admin, &["purge", &format!("shop.test{target}")]);
        assert!(!is_hit(&node, &files, &format!("{first}/2")));
    }
    assert_eq!(app.heads().len(), 6);
}

#[test]
fn ignore_query_does_not_cover_the_query_of_a_step() {
    let (dir, app) = (Folder::new(), Mock::echo());
    let front = "{filters: [{type: Reroute, reroute: {path: '/index?page=${query:p}'}}]}";
    let cache = "{type: Cache, cache: {defaultTTL: 10m, ignoreQuery: true}}";
    let rules = format!("{front}, {{{}, filters: [{cache}], {}}}", at("/index"), to(&app));
    let node = start(&dir, Options::default(), &routes(&rules));
    for page in ["a", "b", "a"] {
        let expected = format!("200 GET /index?page={page} HTTP/1.1");
        assert_eq!(summary(&node, &format!("/?p={page}"), &[]), expected);
    }
    assert_eq!(app.heads().len(), 2);
}

#[test]
fn ignore_query_does_not_cover_a_built_query_that_equals_the_clients() {
    let (dir, app) = (Folder::new(), Mock::echo());
    let gate = Mock::start(|head| {
        let id = http::header(head, "x-id").expect("an ID");
        response(200, &format!("X-Accel-Redirect: /index?id={id}\r\n"), "")
    });
    let cache = "{type: Cache, cache: {defaultTTL: 10m, ignoreQuery: true}}";
    let accel = "{type: RequestOptions, requestOptions: {accelRedirect: true}}";
    let rules = [
        "{filters: [{type: Reroute, reroute: {path: '/index?id=${header:X-Id}'}}]}".into(),
        format!("{{{}, filters: [{accel}], {}}}", at("/accel"), to(&gate)),
        format!("{{{}, filters: [{cache}], {}}}", at("/index"), to(&app)),
    ];
    let node = start(&dir, Options::default(), &routes(&rules.join(", ")));
    for (path, id) in [("/", 1), ("/", 2), ("/accel", 3), ("/accel", 4)] {
        let summary = summary(&node, &format!("{path}?id={id}"), &[&format!("X-Id: {id}")]);
        assert_eq!(summary, format!("200 GET /index?id={id} HTTP/1.1"));
    }
}

#[test]
#[ignore = "ci: needs nghttp"]
fn a_grpc_content_type_does_not_bypass_an_accel_redirect() {
    let ((_files, serve), dir) = (site(&["files/report"]), Folder::new());
    let app = Mock::start(|_| response(200, "X-Accel-Redirect: /files/report\r\n", "discarded"));
    let accel = "{type: RequestOptions, requestOptions: {accelRedirect: true}}";
    let rules = [
        format!("{{filters: [{accel}], {}}}", to(&app)),
        format!("{{{}, filters: [{INTERNAL}, {serve}]}}", at("/files")),
    ];
    let node = start(&dir, Options::default(), &routes(&rules.join(", ")));
    let mut command = Command::new("nghttp");
    command.args(["-H", "content-type: application/grpc", &format!("http://{}/", node.http[0])]);
    assert_eq!(tools::must(&mut command, LIMIT), "files/report");
}

#[test]
fn a_request_that_could_not_be_authenticated_goes_no_further_than_its_error_target() {
    let (dir, app, service) = (Folder::new(), Mock::echo(), Mock::start(|_| String::new()));
    let errors = "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [403], path: /on, status: Target}]}}";
    let rules = [
        format!("{{name: own, filters: [{errors}], {}}}", to(&app)),
        format!("{{{}, filters: [{{type: Reroute, reroute: {{rule: app}}}}]}}", at("/on")),
        format!("{{name: app, filters: [{NAMED}], {}}}", to(&app)),
    ];
    let auth = policy("AuthPolicy", &format!("forward: {{url: '{}'}}", service.url()));
    let auth = auth.replace("name: shop}", "name: shop, sectionName: own}");
    let node = start(&dir, Options::default(), &(routes(&rules.join(", ")) + &auth));
    assert!(send(node.http[0], "GET /", &[]).status == 403 && app.heads().is_empty());
    await_log(&dir, r#""reroutes":["/on"]"#);
}

#[test]
fn a_rejection_by_the_login_service_leads_to_its_page() {
    let service = Mock::start(|head| match http::header(head, "x-pass") {
        Some(_) => response(200, "", ""),
        None => response(401, "WWW-Authenticate: Basic\r\n", "who?"),
    });
    let (dir, app) = (Folder::new(), Mock::echo());
    let errors = "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [401], rule: login, path: '/login?next=${path}'}]}}";
    let rules = [
        format!("{{{}, filters: [{{type: Reroute, reroute: {{path: /own}}}}]}}", at("/short")),
        format!("{{name: own, {}, filters: [{errors}], {}}}", at("/own"), to(&app)),
        format!("{{name: login, filters: [{NAMED}], {}}}", to(&app)),
    ];
    let auth = policy("AuthPolicy", &format!("forward: {{url: '{}'}}", service.url()));
    let auth = auth.replace("name: shop}", "name: shop, sectionName: own}");
    let node = start(&dir, Options::default(), &(routes(&rules.join(", ")) + &auth));
    assert_eq!(summary(&node, "/short", &["X-Pass: 1"]), "200 GET /own HTTP/1.1");
    let response = send(node.http[0], "GET /short", &[]);
    assert_eq!((response.status, response.field("www-authenticate")), (401, Some("Basic")));
    assert!(response.text().starts_with("GET /login?next="), "{}", response.text());
    await_log(&dir, r#""reroutes":["/own","@login"]"#);
}

#[test]
fn a_request_keeps_its_listener_host_and_namespace() {
    let (dir, app) = (Folder::new(), Mock::echo());
    let [own, other] = [free_address().port(), free_address().port()];
    let api = "---\napiVersion: gateway.networking.k8s.io/v1";
    let shared = "protocol: HTTP, allowedRoutes: {namespaces: {from: All}}";
    let mut documents = format!(
        "{api}\nkind: Gateway\nmetadata: {{name: edge}}\nspec: {{listeners: [\
         {{name: own, port: {own}, {shared}}}, {{name: other, port: {other}, {shared}}}]}}\n"
    );
    // Each route has the rules `/NAME` and `@NAME`. The first one also routes requests to all of them.
    let places = [
        ("same", "own", "shop.test", "default"),
        ("listener", "other", "shop.test", "default"),
        ("host", "own", "other.test", "default"),
        ("namespace", "own", "shop.test", "other"),
    ];
    let front = "{matches: [{path: {value: /by}}], filters: [\
        {type: Reroute, reroute: {pattern: '^/by/path(.*)', path: '$1'}}, \
        {type: Reroute, reroute: {pattern: '^/by/name/same', rule: same}}, \
        {type: Reroute, reroute: {pattern: '^/by/name/listener', rule: listener}}, \
        {type: Reroute, reroute: {pattern: '^/by/name/host', rule: host}}]}, ";
    for (name, listener, host, namespace) in places {
        let (front, to) = (if name == "same" { front } else { "" }, to(&app));
        let matches = at(&format!("/{name}"));
        documents += &format!(
            "{api}\nkind: HTTPRoute\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{\
             parentRefs: [{{name: edge, namespace: default, sectionName: {listener}}}], hostnames: [{host}], \
             rules: [{front}{{{matches}, {to}}}, {{name: {name}, filters: [{NAMED}], {to}}}]}}\n"
        );
    }
    let node = start(&dir, Options::default(), &documents);
    let status = |port: u16, host: &str, path: &str| {
        let address = node.http.iter().find(|it| it.port() == port).expect("a listener");
        let mut client = HttpClient::connect(*address);
        client.send(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
        client.response().status
    };
    for (name, listener, host, _) in places {
        let port = if listener == "own" { own } else { other };
        assert_eq!(status(port, host, &format!("/{name}")), 200, "{name}");
    }
    for (path, expected) in [
        ("/by/path/same", 200),
        ("/by/path/listener", 404),
        ("/by/path/host", 404),
        ("/by/path/namespace", 500),
        ("/by/name/same", 200),
        ("/by/name/listener", 500),
        ("/by/name/host", 500),
    ] {
        assert_eq!(status(own, "shop.test", path), expected, "{path}");
    }
    assert_eq!(app.heads().len(), places.len() + 2);
}

#[test]
#[ignore = "ci: needs curl with HTTP/3"]
fn a_multiplexed_request_takes_its_body_along() {
    let (dir, app) = (Folder::new(), Upstream::start());
    let errors = "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [502], rule: app, status: Target, keepMethod: true}]}}";
    let down = format!("backendRefs: [{{url: 'unix:{}'}}]", dir.path("missing").display());
    let rules = [
        "{filters: [{type: Reroute, reroute: {rule: down}}]}".into(),
        format!("{{name: down, filters: [{NAMED}, {errors}], {down}}}"),
        format!("{{name: app, filters: [{NAMED}], backendRefs: [{{url: 'http://{}'}}]}}", app.addr),
    ];
    let node = start(&dir, with_http3(Options::default()), &routes(&rules.join(", ")));

    let body = "0123456789".repeat(5_000);
    for version in MULTIPLEXED {
        for len in [1, 50_000] {
            let file = format!("@{}", dir.write("body", &body[..len]).display());
            let mut curl = curl::request(&node, version, "/echo");
            let echo = tools::must(curl.args(["-sS", "--data-binary", &file]), LIMIT);
            assert!(echo == body[..len], "{version:?}: {len} bytes came back as {}", echo.len());
        }
    }
}

#[test]
fn validate_reports_wrong_targets() {
    for (filter, error) in [
        ("Reroute, reroute: {rule: app}", "has a rule app with visibility: Named"),
        ("Reroute, reroute: {}", "expected path or rule"),
        ("Reroute, reroute: {path: '$uri'}", "not $uri"),
        ("RequestOptions, requestOptions: {visibility: Named}", "name is required"),
        ("TryFiles, tryFiles: {root: /srv, paths: ['/a?b']}", "has no query"),
        (
            "ErrorRoutes, errorRoutes: {routes: [{statuses: [404], path: /, status: 204}]}",
            "with a body",
        ),
        (
            "ErrorRoutes, errorRoutes: {routes: [{statuses: [404], path: /, resendBody: true}]}",
            "keepMethod",
        ),
    ] {
        let dir = Folder::new();
        let file = dir.write("a.yaml", &routes(&format!("{{filters: [{{type: {filter}}}]}}")));
        let output =
            tools::run(Command::new(support::node::binary()).arg("validate").arg(file), LIMIT);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && text.contains(error), "{filter}: {text}");
    }
}
