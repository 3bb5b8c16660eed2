//! Guards that depend on the kind of their rule's match: exact paths, queries, several matches, and
//! regular expressions with escapes.

use super::ordinary::{Case, check};
use super::{
    API_KEY, FILES, FORBIDDEN, NOT_FOUND, Stage, TO_APP, lua, named_rule, policy, regex_rewrite,
    replace_prefix, route, rule, rule_with,
};

fn all() -> String {
    rule("/", &[], "$APP")
}

fn exact(path: &str, filters: &[&str], backend: &str) -> String {
    let fields = format!("name: guarded, matches: [{{path: {{type: Exact, value: {path}}}}}]");
    rule_with(&fields, filters, backend)
}

#[test]
fn a_last_slash_passes_no_exact_rule() {
    let strip = || rule("/en", &[&replace_prefix("/")], "$APP");
    let exempt = "{type: RequestOptions, requestOptions: {clientPathOnly: true}}";
    let ok = "{type: DirectResponse, directResponse: {status: 200}}";
    let add_slash = lua("req.respond(301, '', {Location = '/a/'})");
    let closed =
        &[("/a/", "403"), ("//a/", "403"), ("/a%2F", "403"), ("/en/a/", "403"), ("/a/b", "/a/b")];
    let open = &[("/a/", "/a/")];

    let cases: [Case; 9] = [
        ("closed", vec![exact("/a", &[FORBIDDEN], ""), strip(), all()], closed),
        ("policy", vec![exact("/a", &[], "$APP"), strip(), all()], closed),
        ("script", vec![exact("/a", &[&lua("req.respond(401)")], "$APP"), strip(), all()], closed),
        (
            "handing-on",
            vec![
                exact("/a", &[FORBIDDEN], ""),
                strip(),
                rule("/", &[TO_APP], ""),
                named_rule("app", &[], "$APP"),
            ],
            closed,
        ),
        ("exempt", vec![exact("/a", &[exempt, FORBIDDEN], ""), all()], open),
        ("success", vec![exact("/a", &[ok], ""), all()], open),
        ("add-slash", vec![exact("/a", &[&add_slash], ""), all()], open),
        ("other-backend", vec![exact("/a", &[], "$OTHER"), all()], open),
        (
            "directory",
            vec![exact("/docs", &[NOT_FOUND], ""), rule("/", &[FILES], "")],
            &[("/docs/", "/docs/index.html")],
        ),
    ];
    check(&cases, &["policy", "other-backend"].map(|site| policy(site, "AuthPolicy", API_KEY)));
}

#[test]
fn a_built_query_passes_no_rule_unless_it_is_fixed() {
    let deleting = "name: guarded, \
        matches: [{path: {value: /api}, queryParams: [{name: action, value: delete}]}]";
    let whole =
        "{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /api}}}";
    let named =
        "{type: Reroute, reroute: {pattern: '^/named/(.*)', path: '/api?action=$1', rule: app}}";
    let rules = |guard: String| {
        vec![
            guard,
            rule("/do", &[&regex_rewrite("^/do/(.*)$", "/api?action=$1")], "$APP"),
            rule("/reset", &[&regex_rewrite("^/reset$", "/api?action=delete")], "$APP"),
            rule("/whole", &[whole], "$APP"),
            rule("/named", &[named], ""),
            rule("/api/header", &[&lua("req.set_query({action = req.get('header:Do')})")], "$APP"),
            rule("/api/reset", &[&lua("req.set_query({action = 'delete'})")], "$APP"),
            named_rule("app", &[], "$APP"),
            all(),
        ]
    };
    let everywhere = deleting.replace("/api}", "/api/header}");

    let cases: [Case; 4] = [
        (
            "closed",
            rules(rule_with(deleting, &[FORBIDDEN], "")),
            &[
                ("/do/delete", "403"),
                ("/do/list", "/api?action=list"),
                ("/named/delete", "403"),
                ("/named/list", "/api?action=list"),
                ("/whole?action=delete", "403"),
                ("/whole?action=list", "/api?action=list"),
                ("/reset", "/api?action=delete"),
                ("/reset?page=2", "/api?action=delete&page=2"),
            ],
        ),
        (
            "policy",
            rules(rule_with(deleting, &[], "$APP")),
            &[("/do/delete", "403"), ("/named/delete", "403"), ("/do/list", "/api?action=list")],
        ),
        (
            "script",
            rules(rule_with(&everywhere, &[FORBIDDEN], "")),
            &[("/api/header Do: delete", "403"), ("/api/header Do: a", "/api/header?action=a")],
        ),
        (
            "fixed-by-script",
            rules(rule_with(&everywhere.replace("header", "reset"), &[FORBIDDEN], "")),
            &[("/api/reset", "/api/reset?action=delete"), ("/api/reset?action=delete", "403")],
        ),
    ];
    check(&cases, &[policy("policy", "AuthPolicy", API_KEY)]);
}

#[test]
fn neither_another_match_nor_an_escape_in_an_expression_opens_a_path() {
    let both = "matches: [{path: {value: /admin}}, {path: {value: /api}}]";
    let by_escapes = "name: guarded, \
        matches: [{path: {type: RegularExpression, value: '/(%40corp|a%5B1%5D)/.*'}}]";
    let strip = || rule("/api/open", &[&replace_prefix("/")], "$APP");
    let escapes =
        &[("/@corp/x", "403"), ("/a[1]/x", "403"), ("/api/open/@corp/x", "403"), ("/@a", "/@a")];

    let cases: [Case; 4] = [
        (
            "two-matches",
            vec![rule_with(both, &[FORBIDDEN], ""), strip(), all()],
            &[("/api/open/admin", "403"), ("/api/open/news", "/news")],
        ),
        ("closed", vec![rule_with(by_escapes, &[FORBIDDEN], ""), strip(), all()], escapes),
        ("policy", vec![rule_with(by_escapes, &[], "$APP"), strip(), all()], escapes),
        (
            "escaped-delimiters",
            vec![rule("~.*(%2F|%3B|%2E).*", &[FORBIDDEN], ""), all()],
            &[("/a/b.c;d", "/a/b.c;d")],
        ),
    ];
    check(&cases, &[policy("policy", "AuthPolicy", API_KEY)]);
}

#[test]
fn a_dry_run_that_reaches_its_deadline_exempts_nothing() {
    let endless = lua("while not req.get('path'):find('^/en/') do end")
        .replace("timeout: 1m", "timeout: 200ms, maxSteps: 10000000000");
    let rules = [rule("/", &[&endless, &regex_rewrite("^/en/", "/")], "$APP")];

    let stage = Stage::new(&[]);
    assert_eq!(stage.start(&[route("site", &rules)]).outcome("site", "/en/news", ""), "503");
}
