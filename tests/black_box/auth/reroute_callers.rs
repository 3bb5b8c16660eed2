//! The caller of a request that is routed again: its limits, its login service and its cookies.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use support::http_node::Folder;
use support::{Options, http};

use super::reroutes::{INTERNAL, NAMED, at, explain, site, summary, to};
use super::{Mock, policy, response, routes, secret, send, start};

const ANN: &str = "X-Api-Key: key-of-ann";
const BOB: &str = "X-Api-Key: key-of-bob";
const PLAN: &str = "limits: [{name: plan, rate: 2, period: 1000h, key: [client.consumer]}]";

fn for_rule(policy: &str, rule: &str) -> String {
    policy.replace("name: shop}", &format!("name: shop, sectionName: {rule}}}"))
}

fn keys_for(rule: &str) -> String {
    for_rule(&policy("AuthPolicy", "apiKey: {secretRef: {name: keys}}"), rule)
        + &secret("keys", &json!({"ann": "key-of-ann", "bob": "key-of-bob"}))
}

/// A login service that sets the cookie `s=N` in its Nth response, and replaces `Authorization`.
fn login_service() -> (Mock, String) {
    let count = AtomicUsize::new(0);
    let service = Mock::start(move |head| {
        let number = count.fetch_add(1, Ordering::Relaxed) + 1;
        let status = if http::header(head, "authorization") == Some("client") { 200 } else { 401 };
        response(status, &format!("Set-Cookie: s={number}\r\nAuthorization: service\r\n"), "")
    });
    let forward =
        format!("url: '{}', passCookies: true, responseHeaders: [Authorization]", service.url());
    (service, policy("AuthPolicy", &format!("forward: {{{forward}}}")))
}

fn cookies(head: &str) -> Vec<&str> {
    head.lines().filter_map(|line| line.strip_prefix("Set-Cookie: ")).collect()
}

#[test]
fn the_limit_of_an_open_rule_counts_the_caller_of_the_next_rule() {
    let ((files, serve), app) = (site(&["a.css"]), Mock::echo());
    let try_files = format!(
        "{{type: TryFiles, tryFiles: {{root: '{}', paths: ['${{path}}'], otherwise: {{rule: app}}}}}}",
        files.0.display()
    );
    let rules = format!(
        "{{name: open, filters: [{try_files}, {serve}]}}, {{name: app, filters: [{NAMED}], {}}}",
        to(&app)
    );
    let plan = policy("RateLimitPolicy", PLAN);
    for plan in [for_rule(&plan, "open"), plan] {
        let dir = Folder::new();
        let node = start(&dir, Options::default(), &(routes(&rules) + &keys_for("app") + &plan));
        let status = |request, key| send(node.http[0], request, &[key]).status;
        assert!(explain(&node, "/a.css").contains("from the bucket plan:"));
        assert!(explain(&node, "/").contains("401"));
        let anonymous = ["GET /a.css", "GET /", "GET /", "GET /a.css"];
        assert_eq!(anonymous.map(|it| status(it, "X-Api-Key: wrong")), [200, 401, 429, 429]);
        assert_eq!([ANN, ANN, ANN, BOB].map(|key| status("GET /", key)), [200, 200, 429, 200]);
    }
}

#[test]
fn a_deferred_limit_counts_the_requests_that_a_filter_rejects() {
    let ((files, serve), dir) = (site(&["a.css"]), Folder::new());
    let try_files = format!(
        "{{type: TryFiles, tryFiles: {{root: '{}', paths: ['${{path}}.css'], reroute: true, otherwise: {{status: 410}}}}}}",
        files.0.display()
    );
    let rules = routes(&format!("{{filters: [{try_files}, {serve}]}}"));
    let node = start(&dir, Options::default(), &(rules + &policy("RateLimitPolicy", PLAN)));
    assert_eq!(["GET /b"; 3].map(|it| send(node.http[0], it, &[]).status), [410, 410, 429]);
}

#[test]
fn a_rule_without_an_auth_policy_keeps_the_caller() {
    let (dir, app) = (Folder::new(), Mock::echo());
    let rewrite = "{type: RegexRewrite, regexRewrite: {pattern: '^/in', replacement: '/of/${client.consumer}'}}";
    let rules = format!(
        "{{name: front, {}, filters: [{{type: Reroute, reroute: {{rule: app, path: /in}}}}]}}, \
         {{name: app, filters: [{NAMED}, {rewrite}], {}}}",
        at("/front"),
        to(&app)
    );
    let plan = for_rule(&policy("RateLimitPolicy", PLAN), "app");
    let node = start(&dir, Options::default(), &(routes(&rules) + &keys_for("front") + &plan));
    for (key, expected) in
        [(ANN, "200 GET /of/ann"), (ANN, "200"), (ANN, "429"), (BOB, "200 GET /of/bob")]
    {
        let summary = summary(&node, "/front", &[key]);
        assert!(summary.starts_with(expected), "{summary}");
    }
}

#[test]
fn a_login_service_is_asked_again_only_about_another_url() {
    let (dir, app, (service, auth)) = (Folder::new(), Mock::echo(), login_service());
    let rules = [
        format!("{{{}, filters: [{{type: Reroute, reroute: {{rule: app}}}}]}}", at("/same")),
        format!("{{{}, filters: [{{type: Reroute, reroute: {{path: /same}}}}]}}", at("/other")),
        format!("{{name: app, filters: [{NAMED}], {}}}", to(&app)),
    ];
    let node = start(&dir, Options::default(), &(routes(&rules.join(", ")) + &auth));
    for (path, expected) in [("/same", &["s=1"][..]), ("/other", &["s=2", "s=3"])] {
        let response = send(node.http[0], &format!("GET {path}"), &["Authorization: client"]);
        assert_eq!((response.status, &cookies(&response.head)[..]), (200, expected));
        assert_eq!(http::header(&response.text(), "authorization"), Some("service"));
        assert!(!response.text().contains("client"), "{}", response.text());
    }
    assert_eq!(service.heads().len(), 3);
}

#[test]
fn a_rerouted_websocket_keeps_its_upgrade_and_its_cookies() {
    const UPGRADE: [&str; 3] =
        ["Upgrade: websocket", "Connection: Upgrade", "Authorization: client"];
    let (dir, (_service, auth)) = (Folder::new(), login_service());
    let app = Mock::start(|head| match head.split(' ').nth(1) {
        Some("/accel") => response(200, "X-Accel-Redirect: /in\r\nSet-Cookie: app=1\r\n", ""),
        Some("/in") if http::header(head, "upgrade").is_some() => {
            "HTTP/1.1 101 X\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n".into()
        }
        _ => response(503, "", ""),
    });
    let filters = "{type: RequestOptions, requestOptions: {accelRedirect: true}}, {type: ErrorRoutes, \
        errorRoutes: {backendErrors: true, routes: [{statuses: [503], path: /in, status: Target}]}}";
    let rules = format!(
        "{{name: front, filters: [{filters}], {0}}}, {{{1}, filters: [{INTERNAL}], {0}}}",
        to(&app),
        at("/in")
    );
    let node = start(&dir, Options::default(), &(routes(&rules) + &for_rule(&auth, "front")));
    for (path, expected) in [("/accel", &["app=1", "s=1"][..]), ("/down", &["s=2"])] {
        let response = send(node.http[0], &format!("GET {path}"), &UPGRADE);
        assert_eq!((response.status, &cookies(&response.head)[..]), (101, expected));
    }
}
