//! The other paths of a static file, for requests and in `corelane explain request`, and its links.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use support::small_disk::SmallDisk;
use support::tools;

use super::{
    API_KEY, DELIVERED, FILES, FORBIDDEN, KEYS, NOT_FOUND, Stage, policy, route, rule, rule_with,
};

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
        route(
            "assets",
            &[rule(r"~.*\.js", &[FILES], ""), rule_with("name: guarded", &[FILES], "")],
        ),
        route("access", &[rule_with("name: guarded", &[FILES], "")]),
        policy("policy", "AuthPolicy", API_KEY),
        policy("assets", "AuthPolicy", API_KEY),
        policy(
            "access",
            "AccessPolicy",
            "defaultAction: Allow, rules: [{action: Deny, paths: [/c.css.gz]}]",
        ),
        KEYS.into(),
    ];
    let stage = Stage::new(&["/a.sql", "/a.sql.gz", "/b.js", "/b.js.gz", "/c.css", "/c.css.gz"]);
    let mut sites = stage.start(&documents);

    for (site, target, expected, explanation) in [
        ("closed", "/a.sql", "/a.sql", "/a.sql.gz is closed"),
        ("closed", "/b.js", "/b.js.gz", "answered with a file"),
        ("policy", "/a.sql", "/a.sql", "/a.sql.gz is closed"),
        ("access", "/c.css", "/c.css", "/c.css.gz is closed"),
        ("assets", "/b.js", "/b.js.gz", "answered with a file"),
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

/// A mount point that is unmounted on drop.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
#[ignore = "ci: needs root"]
fn the_next_request_sees_a_changed_link_on_a_read_only_mount() {
    let stage = Stage::new(&[]);
    let releases = stage.dir.path("releases");
    let _disk = SmallDisk::new(&releases, 1);

    let view = Mount(stage.dir.path("empty"));
    let mut mount = Command::new("mount");
    mount.args(["-o", "bind,ro"]).args([&releases, &view.0]);
    tools::must(&mut mount, Duration::from_secs(60));

    let files = FILES.replace("$ROOT", "$EMPTY/current");
    let mut sites = stage.start(&[route("site", &[rule("/", &[&files], "")])]);

    for release in ["v1", "v2", "v3"] {
        std::fs::create_dir(releases.join(release)).unwrap();
        std::fs::write(releases.join(release).join("a"), format!("{DELIVERED}{release}")).unwrap();

        std::os::unix::fs::symlink(release, releases.join("next")).unwrap();
        std::fs::rename(releases.join("next"), releases.join("current")).unwrap();
        assert_eq!(sites.outcome("site", "/a", ""), release);
    }
}
