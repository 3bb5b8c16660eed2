//! Tests of the HTTP response cache's purges, memory limit, metrics, reloads and upgrades.

use std::fs;

use rustix::process::Signal;
use support::commands::{apply_soon, must, refused};
use support::http_client::HttpClient;
use support::http_node::{Folder, counter, reload};
use support::upgrade::Installation;
use support::{Options, eventually};

use super::{FRESH, LIMIT, Site, body, request, serial, start_backend, status};
use crate::control::limits::three_nodes;

#[test]
fn purges_select_by_url_prefix_and_tag() {
    let site = Site::new();
    let tags = ["Surrogate-Key: red blue", "Cache-Tag: reddish,blue", "A: b", "A: b"];
    let paths = ["/a", "/a?x=1", "/a/b", "/b"];
    let hits = || -> Vec<bool> {
        let get =
            |(path, tag)| site.get(path, &format!("X-Reply: Cache-Control: max-age=999|{tag}\n"));
        paths.into_iter().zip(tags).map(|it| status(&get(it)) == "hit").collect()
    };
    hits();
    for (args, kept) in [
        ("https://SITE.test:8443/a", [false, true, true, true]),
        ("http://site.test/a?x=1", [true, false, true, true]),
        ("http://other.test/a", [true; 4]),
        ("--prefix http://site.test/a", [false, false, false, true]),
        ("--tag red", [false, true, true, true]),
        ("--tag blue", [false, false, true, true]),
    ] {
        let output = must(
            site.node.admin,
            &["purge"].into_iter().chain(args.split(' ')).collect::<Vec<_>>(),
        );
        assert!(
            output.starts_with(&format!("purged {} ", kept.iter().filter(|it| !**it).count())),
            "{output}"
        );
        assert_eq!(hits(), kept, "{args}");
    }
    assert!(
        refused(site.node.admin, &["purge", "--prefix", "site.test/*"]).contains("no wildcards")
    );
    assert!(refused(site.node.admin, &["purge", "/a"]).contains("expected a URL"));
    let mut client = HttpClient::connect(site.node.admin);
    client.send("POST /api/v1/purge HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 11\r\n\r\n{\"tag\":\"a\"}");
    assert_eq!(client.response().status, 401);
}

#[test]
#[ignore = "ci: slow"]
fn a_purge_covers_responses_in_flight() {
    for (hold, args) in
        [("head", ["purge", "--tag", "t"]), ("body", ["purge", "--prefix", "site.test"])]
    {
        let site = Site::new();
        let mut early = site.begin(
            1,
            "/",
            &format!("X-Reply: Cache-Control: max-age=99|Cache-Tag: t\nX-Hold: {hold}\n"),
        );
        site.await_backend_requests(1);
        eventually("the body is in flight", LIMIT, || hold == "head" || site.gauge("entries") == 1);
        must(site.node.admin, &args);
        let during = serial(&site.get("/", ""));
        site.release();
        let early = early[0].response();
        assert_eq!(early.body, body(10));
        assert!(![during, serial(&site.get("/", ""))].contains(&serial(&early)), "{hold}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_purge_reaches_all_nodes_or_names_the_others() {
    let (dir, server) = (Folder::new(), start_backend());
    let mut nodes = three_nodes(&dir, |options| options);
    apply_soon(nodes[0].admin, &Site::documents(&server, "{type: Cache}"));
    let get = |node: &support::Node| status(&request(node, "GET", "/a", FRESH));
    nodes
        .iter()
        .for_each(|node| eventually("the response is cached", LIMIT, || get(node) == "hit"));
    assert_eq!(must(nodes[1].admin, &["purge", "site.test/a"]), "purged 3 responses on 3 nodes\n");
    assert!(nodes.iter().all(|node| get(node) == "fwd=uri-miss; stored"));
    nodes[2].signal(Signal::KILL);
    nodes[2].wait(LIMIT);
    assert!(refused(nodes[1].admin, &["purge", "site.test/a"]).contains("not purged: node "));
    assert!(nodes[..2].iter().all(|node| get(node) != "hit"));
}

#[test]
#[ignore = "ci: slow"]
fn scans_and_variants_leave_popular_responses_alone() {
    let site = Site::with(Options::default().arg("--proxy-cache-memory=4mb"), "{type: Cache}");
    let mut client = HttpClient::connect(site.node.http[0]);
    let mut get = |path: &str, n: usize, vary: &str| {
        client.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\nX-Length: 20000\r\nX-N: {n}\r\nX-Reply: Cache-Control: max-age=999|Vary: {vary}\r\n\r\n"));
        status(&client.response())
    };
    let popular: Vec<_> = (0..20).map(|n| format!("/popular/{n}")).collect();
    (0..3).for_each(|_| popular.iter().for_each(|path| drop(get(path, 0, "A"))));
    (0..300).for_each(|n| drop(get("/variants", n, "X-N")));
    assert_eq!(site.gauge("evictions_total"), 0);
    (0..600).for_each(|n| drop(get(&format!("/scan/{n}"), 0, "A")));
    assert!(popular.iter().all(|path| get(path, 0, "A") == "hit"));
    assert!(site.gauge("evictions_total") > 300 && site.gauge("bytes") <= 4 << 20);
}

#[test]
fn hits_are_counted_and_logged_and_need_no_other_shard() {
    let dir = Folder::new();
    let options = Options::default().arg("--access-log").arg(dir.path("log").display().to_string());
    let site = Site::with(options, "{type: Cache}");
    site.get("/", FRESH);
    let mut clients = site.begin(8, "/", "");
    clients.iter_mut().for_each(|client| drop(client.response()));
    let messages = || counter(&site.node, "corelane_mesh_messages_total", &[]);
    let before = messages();
    for client in &mut clients {
        client.send("GET / HTTP/1.1\r\nHost: site.test\r\n\r\n".repeat(10));
        (0..10).for_each(|_| assert_eq!(status(&client.response()), "hit"));
    }
    assert_eq!(messages(), before);
    let count = |name, result| {
        counter(
            &site.node,
            &format!("corelane_route_cache_{name}_total"),
            &["default/test", result],
        )
    };
    assert_eq!(
        [count("requests", "\"miss\""), count("requests", "\"hit\""), count("bytes", "\"hit\"")],
        [1, 88, 880]
    );
    eventually("the hits are logged", LIMIT, || {
        fs::read_to_string(dir.path("log"))
            .is_ok_and(|log| log.matches("\"cache\":\"hit\"").count() == 88)
    });
}

#[test]
#[ignore = "ci: slow"]
fn responses_last_until_their_rule_changes_or_the_node_is_upgraded() {
    let installation = Installation::new();
    let mut site = Site::with(installation.options(Options::default()), "{type: Cache}");
    site.get("/", FRESH);
    for (filters, expected) in [
        ("{type: Cache}", "hit"),
        ("{type: Cache, cache: {defaultTTL: 1s}}", "fwd=uri-miss; stored"),
    ] {
        site.dir.write("a.yaml", &Site::documents(&site.server, filters));
        assert!(reload(&site.node));
        assert_eq!(status(&site.get("/", FRESH)), expected);
    }
    site.node.signal(Signal::USR2);
    assert!(site.node.wait(LIMIT).success());
    assert_eq!([(); 2].map(|()| status(&site.get("/", FRESH))), ["fwd=uri-miss; stored", "hit"]);
}

#[test]
#[ignore = "ci: slow"]
fn a_write_in_the_old_process_invalidates_in_the_new_one() {
    let installation = Installation::new();
    let mut site = Site::with(installation.options(Options::default()), "{type: Cache}");
    let mut writers = ["/a", "/unfinished"].map(|path| {
        let mut client = HttpClient::connect(site.node.http[0]);
        let hold = if path == "/a" { "X-Hold: head" } else { "Content-Length: 1" };
        client.send(format!("PUT {path} HTTP/1.1\r\nHost: site.test\r\n{hold}\r\n\r\n"));
        client
    });
    let requests = || counter(&site.node, "corelane_http_requests_total", &[]);
    eventually("the writes have begun", LIMIT, || requests() == 2);
    must(site.node.admin, &["upgrade"]);
    for path in ["/a", "/b"] {
        eventually("the new process caches", LIMIT, || status(&site.get(path, FRESH)) == "hit");
    }
    site.release();
    assert_eq!(writers[0].response().status, 200);
    assert_eq!(["/a", "/b"].map(|path| status(&site.get(path, "")) == "hit"), [false, true]);
    drop(writers);
    assert!(site.node.wait(LIMIT).success());
}
