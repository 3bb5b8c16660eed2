//! Guards that depend on the kind of their rule's match: exact paths, queries, several matches, and
//! regular expressions with escapes.

use super::ordinary::{Case, check};
use super::{
    API_KEY, FORBIDDEN, NOT_FOUND, Stage, lua, named_rule, policy, regex_rewrite, replace_prefix,
    route, rule, rule_with,
};

fn all() -> String {
    rule("/", &[], "$APP")
}

#[test]
fn a_last_slash_and_the_escapes_of_an_expression_close_no_other_path() {
    let exact = rule_with("matches: [{path: {type: Exact, value: /a}}]", &[NOT_FOUND], "");

    let cases: [Case; 2] = [
        ("slash", vec![exact, all()], &[("/a", "404"), ("/a/", "/a/")]),
        (
            "escapes",
            vec![rule("~.*(%27|%40|%2F|%3B).*", &[FORBIDDEN], ""), all()],
            &[("/it's", "/it's"), ("/@a/b;c", "/@a/b;c"), ("/it%27s", "403")],
        ),
    ];
    check(&cases, &[]);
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
    let by_token = "matches: [{path: {value: /files}, queryParams: [{name: token, value: a}]}]";

    let cases: [Case; 6] = [
        (
            "other-script",
            rules(rule_with(deleting, &[&lua("req.respond(403)")], "$APP")),
            &[("/do/delete", "403"), ("/do/list", "/api?action=list")],
        ),
        (
            "dropped-token",
            vec![
                rule_with(by_token, &[&regex_rewrite("^(/.*)$", "$1?")], "$APP"),
                rule_with("name: guarded", &[], "$APP"),
            ],
            &[("/files/a?token=a", "/files/a"), ("/files/a", "401")],
        ),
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
            rules(rule_with(&everywhere, &[], "$APP")),
            &[("/api/header Do: delete", "403"), ("/api/header Do: a", "/api/header?action=a")],
        ),
        (
            "fixed-by-script",
            rules(rule_with(&everywhere.replace("header", "reset"), &[FORBIDDEN], "")),
            &[("/api/reset", "/api/reset?action=delete"), ("/api/reset?action=delete", "403")],
        ),
    ];
    check(
        &cases,
        &["policy", "script", "dropped-token"].map(|site| policy(site, "AuthPolicy", API_KEY)),
    );
}

#[test]
fn another_match_of_a_rule_opens_no_path() {
    let both = "matches: [{path: {value: /admin}}, {path: {value: /api}}]";
    let strip = rule("/api/open", &[&replace_prefix("/")], "$APP");

    let cases: [Case; 1] = [(
        "two-matches",
        vec![rule_with(both, &[FORBIDDEN], ""), strip, all()],
        &[("/api/open/admin", "403"), ("/api/open/news", "/news")],
    )];
    check(&cases, &[]);
}

#[test]
fn a_dry_run_that_reaches_its_deadline_exempts_nothing() {
    let endless = lua("while not req.get('path'):find('^/en/') do end")
        .replace("timeout: 1m", "timeout: 200ms, maxSteps: 10000000000");
    let rules = [rule("/", &[&endless, &regex_rewrite("^/en/", "/")], "$APP")];

    let stage = Stage::new(&[]);
    assert_eq!(stage.start(&[route("site", &rules)]).outcome("site", "/en/news", ""), "503");
}
