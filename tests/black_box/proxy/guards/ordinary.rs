//! Sites that must keep working beside a guard, and the responses that refused paths get.

use super::{
    API_KEY, CLEAN_URLS, FASTCGI, FILES, FORBIDDEN, KEYS, NOT_FOUND, Stage, TO_APP,
    expect_no_faults, lua, named_rule, policy, regex_rewrite, replace_prefix, route, rule,
    rule_with,
};
use crate::node::manual::{blocks, page};

const FILE_PATHS: [&str; 7] = [
    "/about.html",
    "/docs/index.html",
    "/docs/intro.html",
    "/docs/a.tar.gz",
    "/a;b.txt",
    "/private/a.png",
    "/uploads/x.php",
];

/// A site's name and rules, and its requests, each with the path that is delivered or else the status.
pub(super) type Case = (&'static str, Vec<String>, &'static [(&'static str, &'static str)]);

pub(super) fn check(cases: &[Case], more: &[String]) {
    let routes = cases.iter().map(|(name, rules, _)| route(name, rules));
    let documents: Vec<_> = routes.chain(more.iter().cloned()).chain([KEYS.into()]).collect();
    let stage = Stage::new(&FILE_PATHS);
    let mut sites = stage.start(&documents);

    let mut faults = Vec::new();
    for (name, _, requests) in cases {
        for (request, expected) in *requests {
            let (target, header) = request.split_once(' ').unwrap_or((request, "Accept: */*"));
            let outcome = sites.outcome(name, target, &format!("{header}\r\n"));

            if outcome != *expected {
                faults.push(format!("{name}: {request} gives {outcome} instead of {expected}"));
            }
        }
    }
    expect_no_faults(&faults);
}

#[test]
fn spellings_that_applications_need_reach_them() {
    let to_login = "{type: RequestRedirect, requestRedirect: {hostname: login.test}}";

    let cases: [Case; 6] = [
        (
            "npm",
            vec![rule("~/[^/]+", &[], "$APP"), rule("/", &[NOT_FOUND], "")],
            &[("/@scope%2fname", "/@scope%2Fname"), ("/a/b", "404")],
        ),
        (
            "gitlab",
            vec![
                rule("~/api/v4/projects/[^/]+/issues", &[], "$APP"),
                rule("/api/v4/internal", &[FORBIDDEN], ""),
                rule("/", &[to_login], ""),
            ],
            &[("/api/v4/projects/a%2Fb/issues", "/api/v4/projects/a%2Fb/issues")],
        ),
        (
            "s3",
            vec![rule("/bucket", &[], "$APP"), rule("/metrics", &[FORBIDDEN], "")],
            &[("/bucket/a//b%2Fc;d%5B", "/bucket/a//b%2Fc;d%5B")],
        ),
        (
            "servlet",
            vec![
                rule("/", &[], "$APP"),
                rule("/shop", &[TO_APP], ""),
                rule("/manager", &[FORBIDDEN], ""),
                named_rule("app", &[], "$APP"),
            ],
            &[
                ("/cart;jsessionid=1", "/cart;jsessionid=1"),
                ("/shop;jsessionid=1", "/shop;jsessionid=1"),
                ("/manager;jsessionid=1", "403"),
            ],
        ),
        (
            "names",
            vec![rule("/", &[FILES], ""), rule("/a", &[FORBIDDEN], "")],
            &[("/a;b.txt", "/a;b.txt"), ("//about.html", "301")],
        ),
        (
            "escapes",
            vec![rule("/a%5B1%5D", &[], "$APP"), rule_with("name: guarded", &[], "$APP")],
            &[("/a%5B1%5D/x", "/a%5B1%5D/x"), ("/x", "401")],
        ),
    ];
    check(&cases, &[policy("escapes", "AuthPolicy", API_KEY)]);
}

#[test]
fn catch_alls_and_fixed_texts_refuse_no_rewrite() {
    let strip = replace_prefix("/");
    let exempt = "{type: RequestOptions, requestOptions: {clientPathOnly: true}}";
    let no_html = lua("if req.get('path'):find('%.html$') then req.respond(404) end");
    let only_english = lua("if not req.get('path'):find('^/en/') then req.respond(404) end");
    let counter = lua("if redis.call('INCR', req.get('path')) > 9 then req.respond(429) end");
    let existing = "{type: TryFiles, tryFiles: {root: '$ROOT', paths: ['${path}', '${path}//'], otherwise: {status: 404}}}";
    let no_language = regex_rewrite("^/en/", "/");

    let cases: [Case; 9] = [
        (
            "catch-all",
            vec![
                rule("/api/open", &[&replace_prefix("/api")], "$APP"),
                rule("/api", &[NOT_FOUND], ""),
                rule("/", &[], "$APP"),
            ],
            &[("/api/open/x", "/api/x"), ("/api/x", "404")],
        ),
        (
            "hidden-prefix",
            vec![
                rule("/api", &[&replace_prefix("/v1")], "$APP"),
                rule("~/v1/.*", &[FORBIDDEN], ""),
                rule("/", &[], "$APP"),
            ],
            &[("/api/x", "/v1/x"), ("/v1/x", "403")],
        ),
        (
            "clean-urls",
            vec![rule(r"~.*\.html", &[NOT_FOUND], ""), rule("/", &[CLEAN_URLS, FILES], "")],
            &[("/about", "/about.html"), ("/docs/", "/docs/index.html"), ("/about.html", "404")],
        ),
        (
            "clean-docs",
            vec![rule("/docs", &[&no_html, CLEAN_URLS, FILES], "")],
            &[("/docs/intro", "/docs/intro.html"), ("/docs/intro.html", "404")],
        ),
        (
            "downloads",
            vec![rule("/", &[existing, FILES], "")],
            &[("/docs/a.tar.gz", "/docs/a.tar.gz"), ("/docs/", "/docs/index.html")],
        ),
        (
            "other-backend",
            vec![
                rule("/grafana", &[&strip], "$OTHER"),
                rule("/metrics", &[FORBIDDEN], ""),
                rule("/", &[], "$APP"),
            ],
            &[("/grafana/metrics", "/metrics")],
        ),
        (
            "exempt",
            vec![
                rule("/en", &[&strip], "$APP"),
                rule("/metrics", &[exempt, FORBIDDEN], ""),
                rule("/", &[], "$APP"),
            ],
            &[("/en/metrics", "/metrics"), ("//metrics", "403")],
        ),
        (
            "allow-list",
            vec![rule("/", &[&only_english, &no_language], "$APP")],
            &[("/en/news", "/news"), ("/news", "404")],
        ),
        ("counter", vec![rule("/", &[&no_language, &counter], "$APP")], &[("/en/news", "/news")]),
    ];
    check(&cases, &[]);
}

#[test]
fn a_spelling_gets_the_response_of_its_reading_and_a_rewrite_gets_403() {
    let strip = replace_prefix("/");
    let gone = "{type: DirectResponse, directResponse: {status: 410}}";
    let moved = "{type: RequestRedirect, requestRedirect: {hostname: b.test}}";
    let to_gone = "{type: Reroute, reroute: {pattern: '^/tested', rule: gone}}";
    let failing = lua("if req.get('header:X-Token'):len() == 0 then req.respond(403) end");
    let error_page =
        "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [500], path: /error.html}]}}";
    let files_or_app =
        "{type: TryFiles, tryFiles: {root: '$ROOT', paths: ['${path}'], otherwise: {rule: app}}}";

    let cases: [Case; 4] = [
        (
            "table",
            vec![
                rule("/en", &[&strip], "$APP"),
                rule("/gone", &[gone], ""),
                rule("/moved", &[moved], ""),
                rule("/", &[to_gone], "$APP"),
                named_rule("gone", &[gone], ""),
            ],
            &[
                ("//gone", "410"),
                ("//moved", "302"),
                ("//tested", "410"),
                ("/en/gone", "403"),
                ("/en/tested", "403"),
                ("/en/moved", "/moved"),
            ],
        ),
        (
            "uploads",
            vec![rule(r"~/uploads/.*", &[FILES], ""), rule("/", &[FASTCGI], "$PHP")],
            &[("//uploads/x.php", "/uploads/x.php"), ("//uploads/y.php", "404")],
        ),
        (
            "handing-on",
            vec![
                rule_with("name: guarded", &[&regex_rewrite("^/en/", "/"), TO_APP], ""),
                named_rule("app", &[], "$APP"),
            ],
            &[
                ("/en/news X-API-Key: key-of-ann", "/news"),
                ("/a%40b X-API-Key: key-of-ann", "/a%40b"),
                ("/en/news", "401"),
            ],
        ),
        (
            "failed-script",
            vec![
                rule("/admin", &[&failing, error_page], "$APP"),
                rule("/", &[files_or_app, FILES], ""),
                named_rule("app", &[], "$APP"),
            ],
            &[("/admin X-Token: 1", "/admin"), ("/admin", "500")],
        ),
    ];
    check(&cases, &[policy("handing-on", "AuthPolicy", API_KEY)]);
}

fn redirect(pattern: &str, replacement: &str) -> String {
    regex_rewrite(pattern, replacement).replace("'}}", "', redirect: 301}}")
}

#[test]
fn a_reading_changes_no_ordinary_request() {
    let no_slash = redirect("^(.+)/$", "$1");
    let to_bob = "{type: RequestRedirect, requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /@bob}}}";
    let packages = "{type: Reroute, reroute: {pattern: '^/pkg/[^/]+$', rule: app}}";
    let files_or_app =
        "{type: TryFiles, tryFiles: {root: '$ROOT', paths: ['${path}'], otherwise: {rule: app}}}";
    let counter = lua("req.set_header('X-Hits', redis.call('INCR', req.get('path')))");
    let plain = lua("if not req.get('path'):find('^[%w/%%]*$') then req.respond(400) end");
    let app = || named_rule("app", &[], "$APP");
    let all = || rule("/", &[], "$APP");

    let cases: [Case; 11] = [
        (
            "rest-of-rule",
            vec![rule("/pkg", &[packages, NOT_FOUND], ""), app()],
            &[("/pkg/@s%2Fp", "/pkg/@s%2Fp"), ("/pkg/s/p", "404")],
        ),
        (
            "no-slash",
            vec![rule("/", &[&no_slash], "$APP")],
            &[("/b/dir%2F", "/b/dir%2F"), ("/a/;s=1", "/a/;s=1"), ("/a/", "301")],
        ),
        (
            "no-slash-rule",
            vec![rule("~/.+/", &[&no_slash], ""), rule("/admin", &[FORBIDDEN], ""), all()],
            &[("/b/dir%2F", "/b/dir%2F"), ("/admin%2F", "403")],
        ),
        (
            "loops",
            vec![rule("/%40bob", &[to_bob], ""), rule("~/", &[to_bob], ""), all()],
            &[("/@bob", "/@bob"), ("/%40bob", "302"), ("/;s=1", "/;s=1")],
        ),
        (
            "other-host",
            vec![rule("/@bob", &[], "$APP"), rule_with("name: guarded", &[], "$APP")],
            &[("/@bob/x", "/@bob/x"), ("/x", "401")],
        ),
        (
            "scope",
            vec![rule("/@corp", &[TO_APP], ""), all(), app()],
            &[("/@corp%2fpkg", "/@corp%2Fpkg")],
        ),
        (
            "session",
            vec![
                rule(r"~.*\.html", &[files_or_app, FILES], ""),
                rule("/", &[files_or_app, FILES], ""),
                app(),
            ],
            &[("/cart.html;s=1", "/cart.html;s=1")],
        ),
        (
            "behind-files",
            vec![
                rule("/@corp", &[files_or_app, FILES], ""),
                rule("/", &[files_or_app, FILES], ""),
                app(),
            ],
            &[("/@corp%2Fpkg", "/@corp%2Fpkg"), ("/@corp%2fa%7Eb", "/@corp%2Fa~b")],
        ),
        (
            "public",
            vec![rule("/public", &[TO_APP], ""), rule_with("name: guarded", &[], "$APP"), app()],
            &[("/public;a/x", "401"), ("/public;a/x X-API-Key: key-of-ann", "/public;a/x")],
        ),
        (
            "hits",
            vec![rule("/", &[&counter, &regex_rewrite("^/en/", "/")], "$APP")],
            &[("/a%5B1%5D", "/a%5B1%5D"), ("/en/a%7Cb", "/a%7Cb")],
        ),
        ("characters", vec![rule("/", &[&plain], "$APP")], &[("/a%5B1%5D", "/a%5B1%5D")]),
    ];
    check(&cases, &["other-host", "public"].map(|site| policy(site, "AuthPolicy", API_KEY)));
}

#[test]
fn redirects_and_headers_keep_the_client_s_text() {
    let to_other = "{type: RequestRedirect, requestRedirect: {scheme: https, hostname: b.test}}";
    let no_twin = "{type: RequestHeaderModifier, requestHeaderModifier: {remove: [X_Key]}}";
    let rules = [
        rule("/@corp", &[to_other], ""),
        rule("/old", &[&redirect("^/old", "/new")], ""),
        rule("/search", &[&redirect("^/search/(.*)", "/find?text=$1")], ""),
        rule("/twin", &[no_twin], "$APP"),
        rule("/script", &[&lua("req.remove_header('X_Key')")], "$APP"),
        rule("/", &[], "$APP"),
    ];
    let stage = Stage::new(&[]);
    let mut sites = stage.start(&[route("site", &rules)]);

    for (target, location) in [
        ("//old", "/new"),
        ("//old/a%2Fb?q", "/new/a%2Fb?q"),
        ("//old/about/a;s=1", "/new/about/a;s=1"),
        ("//search/a%2Fb;c", "/find?text=a%2Fb%3Bc"),
        ("/@corp%2Fpkg", "https://b.test/@corp%2Fpkg"),
    ] {
        assert_eq!(sites.get("site", target, "").field("location"), Some(location), "{target}");
    }

    let response = sites.get("site", "/twin", "X-Key: real\r\nX_Key: forged\r\n");
    assert_eq!(response.text(), "delivered /twin with real");

    let response = sites.get("site", "/script", "X-Key: forged\r\nX_Key: forged\r\n");
    assert_eq!(response.text(), "delivered /script");
}

#[test]
fn only_a_refusal_of_all_that_a_rewrite_builds_exempts_it() {
    let strip = replace_prefix("/");
    let no_language = regex_rewrite("^/en/", "/");
    let deny = "if req.get('path'):find('^/admin') then req.respond(403) end";
    let counting = lua(&format!("local n = redis.call('INCR', req.get('path')) {deny}"));
    let stripping = lua(&format!("{deny} req.set_path(req.get('path'):sub(4))"));
    let only_english = lua("if not req.get('path'):find('^/en/') then req.respond(404) end");
    let other_host = strip.replace("{path:", "{hostname: b.test, path:");
    let exempt =
        "{type: RequestOptions, requestOptions: {visibility: Named, clientPathOnly: true}}";
    let all = || rule("/", &[], "$APP");
    let closed = || rule("/admin", &[FORBIDDEN], "");
    let admin = &[("/en/admin/x", "403"), ("/en/news", "/news")];

    let cases: [Case; 11] = [
        (
            "tenant",
            vec![
                rule("/", &[&lua("req.set_path('/tenants/a' .. req.get('path'))")], "$APP"),
                rule("/tenants", &[NOT_FOUND], ""),
            ],
            &[("/x", "/tenants/a/x"), ("/tenants/b", "404")],
        ),
        (
            "two-scripts",
            vec![rule("/", &[&only_english, &lua("req.set_path(req.get('path'):sub(4))")], "$APP")],
            &[("/en/news", "/news")],
        ),
        (
            "virtual-host",
            vec![rule("/blog", &[&other_host], "$APP"), closed(), all()],
            &[("/blog/admin", "/admin")],
        ),
        (
            "dot-files",
            vec![
                rule(r"~/(\..*|about\.html)", &[FORBIDDEN], ""),
                rule("/", &[CLEAN_URLS, FILES], ""),
            ],
            &[("/about", "403"), ("/docs/intro", "/docs/intro.html")],
        ),
        (
            "with-root",
            vec![rule("~/(admin.*)?", &[FORBIDDEN], ""), rule("/en", &[&strip], "$APP"), all()],
            admin,
        ),
        ("no-catch-all", vec![closed(), rule("/en", &[&strip], "$APP")], admin),
        (
            "closed-catch-all",
            vec![closed(), rule("/en", &[&strip], "$APP"), rule("/", &[NOT_FOUND], "")],
            admin,
        ),
        ("two-matches", vec![rule("~/(en|admin)/.*", &[&lua(deny), &no_language], "$APP")], admin),
        ("counting", vec![rule("/", &[&counting, &no_language], "$APP")], admin),
        ("stripping", vec![rule("/", &[&stripping], "$APP")], admin),
        (
            "exempt-rule",
            vec![
                rule("/en", &[&strip], "$APP"),
                rule("/admin", &["{type: Reroute, reroute: {rule: guarded}}"], ""),
                rule_with("name: guarded", &[exempt], "$APP"),
            ],
            admin,
        ),
    ];
    check(&cases, &[policy("exempt-rule", "AuthPolicy", API_KEY)]);
}

#[test]
fn the_manual_s_scripts_work_with_spellings_and_rewrites() {
    let examples = blocks(&page("docs/proxy/lua.md"), "yaml");
    assert!(examples.iter().any(|example| example.contains("url-secret")), "{examples:?}");

    let rewrite = format!("\n  - {}\n  backendRefs:", regex_rewrite("^/en/", "/"));
    let routes = examples.iter().enumerate().map(|(n, rules)| {
        let rules = rules.replacen("\n  backendRefs:", &rewrite, 1).replace('\n', "\n  ");
        let rules = rules.replace("user: gateway", "user: default");
        assert!(rules.contains("request: |"), "{rules}");
        let rules = rules.replace("request: |", "timeout: 1m\n        request: |");
        let rules = rules
            .replace("http://127.0.0.1:9001", "$APP")
            .replace("http://127.0.0.1:9002", "$OTHER");

        format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: s{n}}}\n\
             spec:\n  hostnames: [s{n}.test]\n  {rules}"
        )
    });
    let signer = lua("req.respond(200, hash.hmac_sha256('secret', req.get('header:Text')))");
    let by_hash = lua(
        "if hash.sha256(req.get('path.exact')) ~= hash.sha256(req.get('header:Path')) then req.respond(403) end",
    );
    let own = [
        route("signer", &[rule("/", &[&signer], "")]),
        route("exact", &[rule("/", &[&by_hash], "$APP")]),
    ];

    let stage = Stage::new(&[]);
    let mut sites = stage.start(&routes.chain(own).collect::<Vec<_>>());
    let mut redis = sites.node.client();
    redis.call("MSET url-secret secret room:secret secret room:admitted 100");

    for path in ["/report%20%281%29.pdf", "/Q%26A;1.pdf", "/a%5B1%5D//b", "/en/logo%402x.png"] {
        let signature = sites.get("signer", "/", &format!("Text: {path}:9999999999\r\n")).text();
        let target = format!("{path}?expires=9999999999&signature={signature}");
        let expected = path.strip_prefix("/en").unwrap_or(path);

        for (n, example) in examples.iter().enumerate() {
            redis.call(&format!("HSET tenant:s{n}.test name shop plan basic"));
            redis.call("DEL quota:127.0.0.1");

            let outcome = sites.outcome(&format!("s{n}"), &target, "Authorization: Bearer a\r\n");
            assert_eq!(outcome.split('?').next(), Some(expected), "{example}");

            if example.contains("url-secret") {
                assert_eq!(sites.outcome(&format!("s{n}"), &format!("/x{target}"), ""), "403");
            }
        }
        assert_eq!(sites.outcome("exact", path, &format!("Path: {path}\r\n")), path);
    }
}
