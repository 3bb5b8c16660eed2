//! The other paths of a static file, for requests and in `corelane explain request`.

use std::process::Command;

use super::{API_KEY, FILES, FORBIDDEN, KEYS, NOT_FOUND, Stage, policy, route, rule, rule_with};

const GZIP: &str = "Accept-Encoding: gzip";

#[test]
fn a_closed_sibling_gives_way_to_its_original() {
    let files = || rule("/", &[FILES], "");
    let guarded = "name: guarded, matches: [{path: {value: /a.sql.gz}}]";
    let documents = [
        route("closed", &[rule("/a.sql.gz", &[FORBIDDEN], ""), files()]),
        route("policy", &[rule_with(guarded, &[FILES], ""), files()]),
        route("hidden", &[rule(r"~.*\.gz", &[NOT_FOUND], ""), files()]),
        route("original", &[rule("/a.sql", &[FORBIDDEN], ""), files()]),
        policy("policy", "AuthPolicy", API_KEY),
        KEYS.into(),
    ];
    let stage = Stage::new(&["/a.sql", "/a.sql.gz", "/b.js", "/b.js.gz"]);
    let mut sites = stage.start(&documents);

    for (site, target, expected, explanation) in [
        ("closed", "/a.sql", "/a.sql", "/a.sql.gz is closed"),
        ("closed", "/b.js", "/b.js.gz", "answered with a file"),
        ("policy", "/a.sql", "/a.sql", "/a.sql.gz is closed"),
        ("hidden", "/a.sql", "/a.sql.gz", "answered with a file"),
        ("original", "/a.sql.gz", "403", "403 Forbidden"),
    ] {
        assert_eq!(sites.outcome(site, target, &format!("{GZIP}\r\n")), expected, "{site}");

        let mut explain = Command::new(support::node::binary());
        explain.args([
            "explain",
            "request",
            "GET",
            &format!("http://{site}.test{target}"),
            "-H",
            GZIP,
        ]);
        let output = explain.arg(format!("--server={}", sites.node.admin)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();

        assert!(text.contains(explanation), "{site} {target}: {text}");
        assert_eq!(text.contains("is closed"), expected == target, "{site} {target}: {text}");
    }
}
