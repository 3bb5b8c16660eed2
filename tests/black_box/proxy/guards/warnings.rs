//! `validate` names the rewrites that a guard may refuse, and the guards that a path can pass.

use std::process::Command;

use support::http_node::Folder;

use super::{
    API_KEY, CLEAN_URLS, FILES, FORBIDDEN, KEYS, NOT_FOUND, TO_APP, lua, named_rule, policy,
    regex_rewrite, replace_prefix, route, rule, rule_with,
};

#[test]
fn validate_names_refused_rewrites_and_open_guards() {
    let strip = |backend| rule("/en", &[&replace_prefix("/")], backend);
    let all = || rule("/", &[], "$APP");
    let closed = || rule("/admin", &[FORBIDDEN], "");
    let exempt = "{type: RequestOptions, requestOptions: {clientPathOnly: true}}";
    let by_path = lua("if req.get([[path]]) == '/admin' then req.respond(403) end");
    let to_closed = "{type: Reroute, reroute: {pattern: '^/admin', rule: closed}}";
    let fixed =
        "{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /}}}";
    let guarded = "name: guarded, matches: [{path: {value: /admin}}]";
    let by_query = "matches: [{path: {value: /api}, queryParams: [{name: action, value: delete}]}]";
    let to_query = || rule("/do", &[&regex_rewrite("^/do/(.*)$", "/api?action=$1")], "$APP");

    let cases = [
        (vec![rule_with(by_query, &[FORBIDDEN], ""), to_query(), all()], Some("the queries of")),
        (vec![rule_with(by_query, &[FORBIDDEN], ""), all()], None),
        (
            vec![
                rule_with(by_query, &[FORBIDDEN], ""),
                rule("/", &[&lua("req.set_query()")], "$APP"),
            ],
            None,
        ),
        (vec![strip("$APP"), closed(), all()], Some("can build /admin, which rule")),
        (vec![strip("$OTHER"), closed(), all()], None),
        (vec![strip("$OTHER"), closed()], Some("can build /admin, which rule")),
        (vec![rule(r"~.*\.png", &[FILES], ""), all()], Some("/a.png;jsessionid=1")),
        (vec![rule("/static", &[FILES], ""), all()], None),
        (
            vec![
                rule("/", &[&to_closed.replace("admin", "[^/]+/")], "$APP"),
                named_rule("closed", &[FORBIDDEN], ""),
            ],
            Some("such as /a%2Fb"),
        ),
        (vec![rule("/", &[to_closed], "$APP"), named_rule("closed", &[FORBIDDEN], "")], None),
        (vec![strip("$APP"), rule("/admin", &[exempt, FORBIDDEN], ""), all()], None),
        (vec![strip("$APP"), rule("/", &[NOT_FOUND], "")], None),
        (vec![rule(r"~.*\.html", &[NOT_FOUND], ""), rule("/", &[CLEAN_URLS, FILES], "")], None),
        (
            vec![rule("/a.html", &[NOT_FOUND], ""), rule("/", &[CLEAN_URLS, FILES], "")],
            Some("/a.html"),
        ),
        (
            vec![rule("/", &[&by_path, &regex_rewrite("^/en/", "/")], "$APP")],
            Some("reads the path"),
        ),
        (vec![rule("/", &[&by_path], "$APP")], None),
        (
            vec![
                strip("$APP"),
                rule("/", &[to_closed], "$APP"),
                named_rule("closed", &[FORBIDDEN], ""),
            ],
            Some("refuses some paths"),
        ),
        (vec![strip("$APP"), rule("/admin", &[fixed], "$APP")], Some("does not close it")),
        (vec![rule(r"~.*\.png", &[], "$APP"), closed(), all()], Some("/admin/x;.png")),
        (
            vec![
                rule("/en", &[&replace_prefix("/admin")], "$APP"),
                rule_with(guarded, &[TO_APP], ""),
                all(),
                named_rule("app", &[], "$APP"),
            ],
            Some("but AuthPolicy"),
        ),
    ];

    let mut documents = vec![KEYS.to_owned()];
    for (n, (rules, _)) in cases.iter().enumerate() {
        documents.push(route(&format!("s{n}-site"), rules));
    }
    documents.push(policy(&format!("s{}-site", cases.len() - 1), "AuthPolicy", API_KEY));

    let dir = Folder::new();
    let text = documents.join("\n---\n").replace("$ROOT", &dir.0.display().to_string());
    let text = text.replace("$APP", "http://127.0.0.1:1").replace("$OTHER", "http://127.0.0.1:2");
    let mut validate = Command::new(support::node::binary());
    let output = validate.arg("validate").arg(dir.write("sites.yaml", &text)).output().unwrap();
    let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{report}");

    for (n, (rules, expected)) in cases.iter().enumerate() {
        let name = format!("HTTPRoute default/s{n}-site");
        let lines: Vec<_> = report.lines().filter(|line| line.contains(&name)).collect();

        let is_right = match expected {
            Some(text) => lines.iter().any(|line| line.contains(text)),
            None => lines.is_empty(),
        };
        assert!(is_right, "{rules:?} should give {expected:?}: {lines:?}");
    }
}
