//! No rewrite leads past a policy that depends on the path.

use std::process::Command;

use serde_json::json;
use support::commands::{must, run_with};
use support::http_node::{Folder, errors, reload};
use support::upgrade::Installation;
use support::{Node, Options, http, tools};

use super::{Issuer, LIMIT, Mock, policy, response, routes, send, start};

const TO_V2: &str =
    "{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}";

fn regex(pattern: &str, replacement: &str) -> String {
    format!(
        "{{type: RegexRewrite, regexRewrite: {{pattern: '{pattern}', replacement: '{replacement}'}}}}"
    )
}

fn rule(prefix: &str, filters: &str, backend: &str) -> String {
    format!(
        "{{matches: [{{path: {{value: {prefix}}}}}], filters: [{filters}], backendRefs: [{{url: '{backend}'}}]}}"
    )
}

fn statuses<const N: usize>(node: &Node, paths: [&str; N]) -> [u16; N] {
    paths.map(|path| send(node.http[0], &format!("GET {path}"), &[]).status)
}

#[test]
fn the_service_judges_both_paths() {
    let service = Mock::start(|head| match http::header(head, "x-forwarded-uri").expect("a URI") {
        "/admin" | "/en/secret" => response(403, "", "no"),
        "/account" => response(401, "", ""),
        uri => response(200, &format!("X-User: {uri}\r\n"), ""),
    });
    let (dir, backend) = (Folder::new(), Mock::echo());
    let documents = |more: &str| {
        let forward = format!("url: '{}', responseHeaders: [X-User]{more}", service.url());
        routes(&rule("/", &regex("^/en(/.*)", "$1"), &backend.url()))
            + &policy("AuthPolicy", &format!("optional: true, forward: {{{forward}}}"))
    };
    let node = start(&dir, Options::default(), &documents(""));
    assert_eq!(statuses(&node, ["/en/admin", "/en/secret", "/en/account"]), [403, 403, 401]);
    assert!(backend.heads().is_empty());
    let asked = service.heads().len();
    let head = send(node.http[0], "GET /en/a?b", &[]).text();
    assert!(head.starts_with("GET /a?b ") && head.contains("X-User: /en/a?b\r\n"), "{head}");
    assert_eq!(head.matches("X-User").count(), 1);
    assert_eq!((statuses(&node, ["/a"]), service.heads().len()), ([200], asked + 3));
    dir.write("a.yaml", &documents(", clientPathOnly: true"));
    assert!(reload(&node));
    assert_eq!(statuses(&node, ["/en/admin", "/en/secret"]), [200, 403]);
}

#[test]
fn only_the_protector_of_a_path_can_let_rewrites_lead_to_it() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let url = backend.url();
    let documents = |more: &str| {
        let named = |name: &str, filters: &str| {
            rule(&format!("/{name}"), filters, &url).replacen('{', &format!("{{name: {name}, "), 1)
        };
        let of_rule = |kind, name: &str, spec: &str| {
            let target = format!("name: shop, sectionName: {name}}}");
            policy(kind, &format!("{spec}{more}")).replace("name: shop}", &target)
        };
        let internal =
            format!("{{type: RequestOptions, requestOptions: {{visibility: Internal{more}}}}}");
        let own = "{type: RequestOptions, requestOptions: {clientPathOnly: true}}";
        let rules = [
            named("en", &format!("{own}, {}", regex("^/en(/.*)", "$1"))),
            named("office", ""),
            named("staff", ""),
            named("files", &internal),
        ];
        routes(&rules.join(", "))
            + &of_rule("AccessPolicy", "office", "rules: [{addresses: [10.0.0.0/8]}]")
            + &of_rule("AuthPolicy", "staff", &format!("jwt: {{issuer: '{url}'}}"))
    };
    let rewritten = ["/en/office", "/en/staff", "/en/files"];
    let node = start(&dir, Options::default(), &documents(""));
    assert_eq!(statuses(&node, rewritten), [403, 403, 404]);
    dir.write("a.yaml", &documents(", clientPathOnly: true"));
    assert!(reload(&node));
    assert_eq!(statuses(&node, rewritten), [200; 3]);
    assert_eq!(statuses(&node, ["/office", "/staff", "/files"]), [403, 401, 404]);
}

#[test]
fn a_decoded_path_selects_the_rule_and_the_backend_gets_a_spelling_that_has_passed() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let url = backend.url();
    let decodes = "{type: RequestOptions, requestOptions: {decodePath: ForMatching}}";
    let rest = rule("/", decodes, &url).replacen('{', "{name: rest, ", 1);
    let routes = routes(&format!("{}, {rest}", rule("/api", decodes, &url)));
    let node = start(&dir, Options::default(), &routes);
    let target = |path: &str| {
        let head = send(node.http[0], &format!("GET {path}"), &[]).text();
        head.split(' ').nth(1).expect("a target").to_owned()
    };
    assert_eq!(target("//api/a%2fb"), "//api/a%2fb");
    let auth = policy("AuthPolicy", &format!("jwt: {{issuer: '{url}'}}"));
    dir.write("a.yaml", &(routes + &auth.replace("name: shop}", "name: shop, sectionName: rest}")));
    assert!(reload(&node));
    assert_eq!(target("//api/a"), "/api/a");
    assert_eq!(statuses(&node, ["/api%2Fa", "//other"]), [403, 401]);
}

#[test]
fn the_service_judges_a_rewritten_query() {
    let service = Mock::start(|head| {
        let uri = http::header(head, "x-forwarded-uri").expect("a URI");
        response(if uri.contains("role=admin") { 403 } else { 200 }, "", "")
    });
    let (dir, backend) = (Folder::new(), Mock::echo());
    let documents = routes(&rule("/", &regex("^/a$", "/a?role=${query:as}"), &backend.url()))
        + &policy("AuthPolicy", &format!("forward: {{url: '{}'}}", service.url()));
    let node = start(&dir, Options::default(), &documents);
    assert_eq!(statuses(&node, ["/a?as=admin", "/a?as=guest"]), [403, 200]);
    assert_eq!((service.heads().len(), backend.heads().len()), (4, 1));
}

#[test]
fn a_limit_for_a_path_counts_its_rewritten_requests_once() {
    for algorithm in ["tokenBucket", "slidingLog"] {
        let (dir, backend) = (Folder::new(), Mock::echo());
        let limits = format!(
            "limits: [{{name: all, rate: 6, period: 1000h}}, {{name: admin, algorithm: {algorithm}, \
             rate: 3, period: 1000h, key: [path], when: {{path: [/admin, /en/admin/both]}}}}]"
        );
        let documents = routes(&rule("/", &regex("^/(en|de)(/.*)", "$2"), &backend.url()))
            + &policy("RateLimitPolicy", &limits);
        let node = start(&dir, Options::default(), &documents);
        let both = send(node.http[0], "GET /en/admin/both", &[]);
        assert_eq!(both.head.matches("RateLimit: \"admin\";r=2").count(), 1, "{}", both.head);
        let paths = ["/en/admin", "/admin", "/de/admin", "/en/admin", "/en/a", "/a"];
        assert_eq!(statuses(&node, paths), [200, 200, 200, 429, 200, 429], "{algorithm}");
    }
}

#[test]
fn explain_shows_the_checks_of_a_rewritten_path() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let filters = [regex("^/en/", "/"), regex("^/old$", "/admin")].join(", ");
    let limits = "limits: [{name: search, rate: 1, period: 1000h, when: {path: /search}}]";
    let documents = routes(&rule("/", &filters, &backend.url()))
        + &policy("AccessPolicy", "defaultAction: Allow, rules: [{action: Deny, paths: [/admin]}]")
        + &policy("RateLimitPolicy", limits)
        + &policy("AuthPolicy", &format!("forward: {{url: '{}'}}", backend.url()));
    let node = start(&dir, Options::default(), &documents);
    assert_eq!(statuses(&node, ["/en/search", "/en/search", "/en/old"]), [200, 429, 403]);
    for (path, step, result) in [
        ("/en/old", "the path is rewritten to /admin; AccessPolicy", "403 Forbidden"),
        ("/en/search", "which has 0 of 1 left", "429 Too Many Requests"),
        ("/en/a", "forward would ask again for /a", "the request goes to"),
    ] {
        let url = format!("http://{}{path}", node.http[0]);
        let text = must(node.admin, &["explain", "request", "GET", &url]);
        assert!(text.contains(step) && text.contains(result), "{text}");
    }
}

#[test]
#[ignore = "ci: needs Python"]
fn a_missing_claim_selects_no_other_tenant() {
    let issuer = Issuer::start(&json!({"own": {"org": "own"}, "none": {}, "empty": {"org": ""}}));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let host =
        "{type: HeaderTemplate, headerTemplate: {request: [{name: Host, value: '${claim:org}'}]}}";
    let redirect = regex("^/away", "/${claim:org}").replace("'}}", "', redirect: 302}}");
    let query = regex("^/query", "/q?org=${claim:org}");
    let rules = [
        ("/", &*regex("^/", "/t/${claim:org}/")),
        ("/host", host),
        ("/query", &query),
        ("/away", &redirect),
    ]
    .map(|(prefix, filter)| rule(prefix, filter, &backend.url()));
    let documents = routes(&rules.join(", ")) + &policy("AuthPolicy", &issuer.method());
    let node = start(&dir, Options::default(), &documents);
    let get = |request, token| send(node.http[0], request, &[&issuer.bearer(token)]);
    assert!(get("GET /acme/x", "own").text().starts_with("GET /t/own/acme/x "));
    assert!(get("GET /host", "own").text().contains("Host: own\r\n"));
    assert!(get("GET /query", "own").text().starts_with("GET /q?org=own "));
    assert_eq!(get("GET /away", "own").field("location"), Some("/own"));
    for token in ["none", "empty"] {
        let requests = ["GET /acme/x", "GET /host", "GET /query?org=acme"];
        assert_eq!(requests.map(|it| get(it, token).status), [403; 3]);
        assert_eq!(get("GET /away/acme.test", token).field("location"), Some("/acme.test"));
    }
    assert_eq!((backend.heads().len(), errors(&node, "missing_identity")), (3, 6));
}

#[test]
fn an_access_policy_can_judge_only_the_clients_path() {
    let (dir, backend, installation) = (Folder::new(), Mock::echo(), Installation::new());
    let documents = |more: &str| {
        routes(&rule("/", TO_V2, &backend.url()))
            + &policy("AccessPolicy", &format!("rules: [{{paths: [/orders]}}]{more}"))
    };
    let mut node =
        start(&dir, installation.options(Options::default()), &documents(", clientPathOnly: true"));
    assert_eq!(statuses(&node, ["/orders", "/other", "//orders/../x"]), [200, 403, 403]);
    dir.write("a.yaml", &documents(""));
    assert!(reload(&node));
    assert_eq!(statuses(&node, ["/orders"]), [403]);
    let upgrade = run_with(node.admin, &["upgrade"], "");
    assert!(upgrade.err.contains("HTTPRoute default/shop leads to /v2/orders"), "{}", upgrade.err);
    assert!(node.wait(LIMIT).success());
}

#[test]
#[ignore = "ci: slow"]
fn validate_names_the_routes_whose_rewrites_a_policy_judges() {
    let url = "http://127.0.0.1:1";
    let access = |spec: &str| policy("AccessPolicy", spec);
    let catch_all =
        format!("{}, {{name: rest, backendRefs: [{{url: '{url}'}}]}}", rule("/api", TO_V2, url));
    let of_rest = |kind, spec: &str| {
        policy(kind, spec).replace("name: shop}", "name: shop, sectionName: rest}")
    };
    let (all, api) = (rule("/", TO_V2, url), rule("/api", TO_V2, url));
    let forward = |more: &str| policy("AuthPolicy", &format!("forward: {{url: '{url}'{more}}}"));
    for (rules, policy, warning) in [
        (&all, access("rules: [{paths: [/orders]}]"), Some("/v2/orders, but AccessPolicy")),
        (&all, access("rules: [{paths: [/orders]}], clientPathOnly: true"), None),
        (&all, access("rules: [{addresses: [10.0.0.0/8]}]"), None),
        (&all, access("rules: [{action: Deny, paths: [/admin]}], defaultAction: Allow"), None),
        (&api, access("rules: [{paths: [/api/orders]}]"), None),
        (
            &rule("/", &regex("^/", "/v2/"), url),
            access("rules: [{paths: [/a]}]"),
            Some("RegexRewrite"),
        ),
        (
            &catch_all,
            of_rest("AccessPolicy", "rules: [{methods: [GET]}]"),
            Some("/v2, but AccessPolicy"),
        ),
        (
            &catch_all,
            of_rest("AuthPolicy", &format!("jwt: {{issuer: '{url}'}}")),
            Some("/v2, but AuthPolicy"),
        ),
        (
            &catch_all,
            of_rest("AuthPolicy", &format!("jwt: {{issuer: '{url}'}}, clientPathOnly: true")),
            None,
        ),
        (&api, forward(""), Some("must also allow the new one")),
        (&api, forward(", clientPathOnly: true"), None),
    ] {
        let dir = Folder::new();
        let file = dir.write("a.yaml", &(routes(rules) + &policy));
        let output =
            tools::run(Command::new(support::node::binary()).arg("validate").arg(file), LIMIT);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
        assert_eq!(text.contains("HTTPRoute default/shop"), warning.is_some(), "{policy}{text}");
        assert!(text.contains(warning.unwrap_or_default()), "{policy}{text}");
    }
}
