//! Tests of static file serving: StaticFiles and `--proxy file://`.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{Advice, CWD, FileType, Mode, fadvise, mknodat};
use support::certificates::Authority;
use support::commands::apply;
use support::curl::free_https_address;
use support::http_client::{HttpClient, content, difference};
use support::http_node::{Folder, configured, errors, open_files};
use support::http_server::Upstream;
use support::{Node, Options, eventually, tools};

use super::extension_filters::{LIMIT, request, route};
use super::tls::{path, port};

/// A directory with files that contain their own names.
fn site(names: &[&str]) -> Folder {
    let dir = Folder::new();
    for name in names {
        fs::create_dir_all(dir.path(name).parent().expect("a parent")).expect("mkdir");
        dir.write(name, name);
    }
    dir
}

fn serve(options: Options, dir: &Folder) -> Node {
    Node::start_with(options.arg("--proxy").arg(format!("file://{}", dir.0.display())))
}

/// Requests `path`, and returns the status with the body (for 200) or the `Location` header.
fn summary(node: &Node, path: &str) -> String {
    let response = request(node, "GET", path, "");
    match response.status {
        200 => response.text(),
        status => format!("{status}{}", response.field("location").unwrap_or_default()),
    }
}

fn paths_map_to_files_below_the_root(driver: &str) {
    let outside = site(&["secret"]);
    let dir =
        site(&["index.html", "a/index.html", "b/é +.txt", ".env", ".well-known/x", "b/.git/c"]);
    symlink(outside.path("secret"), dir.path("absolute")).expect("link");
    let name = outside.0.file_name().expect("a name").display();
    symlink(format!("../{name}"), dir.path("relative")).expect("link");
    symlink("a/index.html", dir.path("inside")).expect("link");
    mknodat(CWD, dir.path("fifo"), FileType::Fifo, Mode::RUSR, 0).expect("mkfifo");
    let node = serve(Options::driver(driver), &dir);
    for (path, expected) in [
        ("/", "index.html"),
        ("/a/", "a/index.html"),
        ("/a?x=1", "301/a/?x=1"),
        ("//a//index.html?x", "301/a/index.html?x"),
        ("/b/", "404"),
        ("/b/%C3%A9%20+.txt", "b/é +.txt"),
        ("/index.html/", "404"),
        ("/inside", "a/index.html"),
        ("/.well-known/x", ".well-known/x"),
        ("/.env", "404"),
        ("/%2eenv", "404"),
        ("/b/.git/c", "404"),
        ("/a%2Findex.html", "404"),
        ("/absolute", "404"),
        ("/relative/secret", "404"),
        ("/fifo", "404"),
        ("/../secret", "400"),
    ] {
        assert_eq!(summary(&node, path), expected, "{path}");
    }
    let post = request(&node, "POST", "/", "Content-Length: 0\n");
    assert_eq!((post.status, post.field("allow")), (405, Some("GET, HEAD")));
    dir.write("index.html", "new");
    eventually("the new file is served", LIMIT, || summary(&node, "/") == "new");
}

#[test]
fn validators_ranges_and_precompressed_siblings() {
    let dir = site(&["app.js", "app.js.gz", "app.js.br"]);
    let node = serve(Options::default(), &dir);
    let get = |headers: &str| request(&node, "GET", "/app.js", headers);
    let (whole, head) = (get(""), request(&node, "HEAD", "/app.js", ""));
    let field = |name| whole.field(name).expect("the header");
    assert_eq!(field("content-type"), "text/javascript; charset=utf-8");
    assert_eq!((field("vary"), head.field("content-length")), ("Accept-Encoding", Some("6")));
    let (etag, date) = (field("etag"), field("last-modified"));
    for (headers, status, body) in [
        (format!("If-None-Match: \"x\", W/{etag}\n"), 304, ""),
        (format!("If-Modified-Since: {date}\n"), 304, ""),
        (format!("If-None-Match: \"x\"\nIf-Modified-Since: {date}\n"), 200, "app.js"),
        (format!("If-Match: W/{etag}\n"), 412, ""),
        ("If-Unmodified-Since: Thu, 01 Jan 1998 00:00:00 GMT\n".into(), 412, ""),
        (format!("Range: bytes=1-3\nIf-Range: {etag}\nAccept-Encoding: br\n"), 206, "pp."),
        ("Range: bytes=1-3\nIf-Range: \"x\"\n".into(), 200, "app.js"),
        ("Range: bytes=6-\n".into(), 416, ""),
        (format!("Accept-Encoding: gzip, br\nIf-None-Match: {etag}\n"), 200, "app.js.br"),
        ("Accept-Encoding: gzip, zstd\n".into(), 200, "app.js.gz"),
    ] {
        let response = get(&headers);
        assert_eq!((response.status, &*response.text()), (status, body), "{headers}");
    }
    assert_eq!(get("Range: bytes=-2\n").field("content-range"), Some("bytes 4-5/6"));
    assert_eq!(get("Range: bytes=9-\n").field("content-range"), Some("bytes */6"));
    assert_eq!(get("Accept-Encoding: gzip\n").field("content-encoding"), Some("gzip"));
}

#[test]
fn a_fixed_modification_time_is_no_validator() {
    let dir = site(&["app.js"]);
    let file = File::open(dir.path("app.js")).expect("open");
    file.set_modified(UNIX_EPOCH + Duration::from_secs(499_162_500)).expect("set the time");
    let node = serve(Options::default(), &dir);

    let whole = request(&node, "GET", "/app.js", "");
    let etag = whole.field("etag").expect("the header");
    let date = "Sat, 26 Oct 1985 08:15:00 GMT";
    assert_eq!(whole.field("last-modified"), Some(date));

    for (headers, status) in [
        (format!("If-None-Match: {etag}\n"), 304),
        (format!("If-Modified-Since: {date}\n"), 200),
        (format!("Range: bytes=1-3\nIf-Range: {etag}\n"), 206),
        (format!("Range: bytes=1-3\nIf-Range: {date}\n"), 200),
    ] {
        assert_eq!(request(&node, "GET", "/app.js", &headers).status, status, "{headers}");
    }
}

#[test]
fn missing_files_go_to_the_fallback_or_to_a_backend() {
    let (dir, server) = (site(&["www/index.html", "www/home.htm", "www/d/a"]), Upstream::start());
    let rule = |prefix: &str, settings: &str| {
        format!(
            "matches: [{{path: {{value: {prefix}}}}}], backendRefs: [{{url: 'http://{}'}}], filters: \
             [{{type: StaticFiles, staticFiles: {{root: {}, stripPrefix: {prefix}, {settings}}}}}]",
            server.addr,
            dir.path("www").display()
        )
    };
    let rules = [
        rule("/app", "fallback: /index.html, cacheControl: no-cache"),
        rule("/status", "next: true, index: [none, home.htm]"),
    ];
    let node =
        Node::start_with(configured(Options::default(), &dir.write("a.yaml", &route(&rules))));
    for (path, expected) in [
        ("/app", "301/app/"),
        ("/app/d/a", "www/d/a"),
        ("/app/d", "www/index.html"),
        ("/app/users/7", "www/index.html"),
        ("/app/.env", "404"),
        ("/status/", "www/home.htm"),
        ("/status/201", "201"),
    ] {
        assert_eq!(summary(&node, path), expected, "{path}");
    }
    assert_eq!(request(&node, "GET", "/app/x", "").field("cache-control"), Some("no-cache"));
    assert_eq!(request(&node, "POST", "/status/202", "Content-Length: 0\n").status, 202);
}

fn large_files_arrive_whole(driver: &str) {
    let (dir, authority, expected) = (Folder::new(), Authority::new(), content("large", 3_000_000));
    fs::write(dir.path("large"), &expected).expect("write");
    let https = format!("--https={}", free_https_address());
    let options = Options::driver(driver).arg(https).arg("--http3").arg("--resp-tls=127.0.0.1:0");
    let flags = authority.issue("node", "localhost").flags();
    let node = serve(flags.into_iter().fold(options, Options::arg), &dir);
    let plain = format!("http://{}/large", node.http[0]);
    let secure = format!("https://localhost:{}/large", port(&node, "https"));
    let (ca, copy) = (path(&authority.file()), path(&authority.dir.path("copy")));
    for (version, url) in [
        ("--http1.1", &plain),
        ("--http1.0", &plain),
        ("--http1.1", &secure),
        ("--http2", &secure),
        ("--http3-only", &secure),
    ] {
        // Without the page cache, the file threads read the pieces.
        let file = File::open(dir.path("large")).expect("open");
        file.sync_all().expect("sync");
        fadvise(&file, 0, None, Advice::DontNeed).expect("fadvise");
        for (range, part) in [("0-", &expected[..]), ("7-1000006", &expected[7..1_000_007])] {
            let args = ["-fsS", "--cacert", &ca, "-o", &copy, "-r", range, version, url];
            tools::must(Command::new(tools::http3_curl()).args(args), LIMIT);
            let copy = fs::read(&copy).expect("the copy");
            assert_eq!(difference(part, &copy), None, "{version} {url}");
        }
    }
    let mut client = HttpClient::connect(node.http[0]);
    let with_body = "GET /large HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi";
    client.send(with_body.repeat(3));
    for _ in 0..3 {
        assert_eq!(difference(&expected, &client.response().body), None);
    }
}

fn a_response_never_mixes_two_versions_of_a_file(driver: &str) {
    const LEN: usize = 32 << 20;
    let dir = Folder::new();
    let node = serve(Options::driver(driver), &dir);
    let begin = |name: &str| {
        let file = File::create(dir.path(name)).expect("create");
        file.set_len(LEN as u64).and_then(|()| file.set_modified(UNIX_EPOCH)).expect("fill");
        // The kernel's clock for timestamps is coarse, so a change within one tick would not show.
        let probe = Folder::new();
        let changed = |path| fs::metadata(path).map(|it| (it.ctime(), it.ctime_nsec())).ok();
        eventually("the clock ticks", LIMIT, || {
            changed(probe.write("a", "a")) > changed(dir.path(name))
        });
        let mut client = HttpClient::connect(node.http[0]);
        client.send(format!("GET /{name} HTTP/1.1\r\nHost: a\r\n\r\n"));
        assert_eq!(client.head().expect("a head").status, 200);
        client
    };
    let open = |name: &str| File::options().write(true).open(dir.path(name)).expect("open");
    let intact = ["replaced", "appended", "moved", "touched"].map(begin);
    let mixed = ["overwritten", "grown", "backdated"].map(begin);
    dir.write("replaced", "new");
    open("appended").write_all_at(b"more", LEN as u64).expect("append");
    fs::rename(dir.path("moved"), dir.path("moved.1")).expect("rename");
    open("overwritten").write_all_at(b"new", 12_345_678).expect("write");
    tools::must(Command::new("touch").args(["touched", "overwritten"]).current_dir(&dir.0), LIMIT);
    open("grown").write_all_at(b"more", LEN as u64 - 1).expect("write");
    let backdated = open("backdated");
    backdated.write_all_at(b"new", LEN as u64 - 3).expect("write");
    backdated.set_modified(UNIX_EPOCH).expect("set the time");
    for mut client in intact {
        assert!(client.take(LEN).expect("the old file") == vec![0; LEN]);
    }
    for mut client in mixed {
        assert!(client.until_closed(LIMIT).len() < LEN);
    }
    assert_eq!(errors(&node, "file_changed"), 3);
}

fn a_truncated_file_ends_its_response(driver: &str) {
    const LEN: usize = 64 << 20;
    let dir = site(&["small"]);
    let file = File::create(dir.path("large")).expect("create");
    file.set_len(LEN as u64).expect("fill");
    let node = serve(Options::driver(driver), &dir);

    let mut client = HttpClient::connect(node.http[0]);
    client.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(client.head().expect("a head").status, 200);
    file.set_len(10).expect("truncate");

    assert!(client.until_closed(LIMIT).len() < LEN);
    assert_eq!(summary(&node, "/small"), "small");
}

#[test]
#[ignore = "ci: slow"]
fn the_request_after_a_deployment_gets_the_new_files() {
    let dir = site(&["1/a", "1/b", "2/a", "2/b", "3/a"]);
    symlink("1", dir.path("current")).expect("a link");
    let root = format!("file://{}", dir.path("current").display());
    let node = Node::start_with(Options::default().arg("--proxy").arg(root));

    // Only the lookups of files that are two seconds old are reused.
    let written = fs::metadata(dir.path("3/a")).expect("metadata").ctime();
    eventually("the files have settled", LIMIT, || {
        UNIX_EPOCH.elapsed().expect("a time").as_secs() > written as u64 + 2
    });

    for (release, expected) in [("2", ["2/a", "2/b"]), ("3", ["3/a", "404"]), ("1", ["1/a", "1/b"])]
    {
        for path in ["/a", "/b"].repeat(3) {
            summary(&node, path);
        }

        symlink(release, dir.path("next")).expect("a link");
        fs::rename(dir.path("next"), dir.path("current")).expect("rename");
        assert_eq!(["/a", "/b"].map(|path| summary(&node, path)), expected);
    }
}

#[test]
fn a_compressed_file_has_the_same_response_until_it_changes() {
    let dir = Folder::new();
    dir.write("a.txt", &"old ".repeat(1_000));
    let node = serve(Options::default().arg("--compress"), &dir);

    let mut client = HttpClient::connect(node.http[0]);
    let mut get = || {
        client.send("GET /a.txt HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n");
        let response = client.response();
        let names = ["content-encoding", "transfer-encoding", "content-length", "etag", "vary"];
        (names.map(|name| response.field(name).map(str::to_owned)), response.body)
    };
    let first = get();
    assert_eq!(first.0[0].as_deref(), Some("gzip"));
    assert_eq!(get(), first);

    fs::rename(dir.write("next", &"new ".repeat(1_000)), dir.path("a.txt")).expect("rename");
    eventually("the new file is served", LIMIT, || get().1 != first.1);
}

#[test]
fn policies_also_protect_index_files_and_siblings() {
    let dir = site(&[
        "www/r/index.html",
        "www/r/a.csv",
        "www/r/a.csv.gz",
        "www/r/b.gz",
        "www/index.html",
    ]);
    let rule = format!("backendRefs: [{{url: 'file://{}'}}]", path(&dir.path("www")));
    let policy = "---\napiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: p}\n\
                  spec: {rules: [{action: Deny, paths: [/r/index.html, /r/a.csv]}, {action: Allow}]}\n";
    let file = dir.write("a.yaml", &(route(&[rule]) + policy));
    let node = Node::start_with(configured(Options::default(), &file));
    assert_eq!(
        ["/", "/r/", "/r/a.csv.gz", "/r/a.csv.%67z", "/r/b.gz"].map(|it| summary(&node, it)),
        ["www/index.html", "403", "403", "403", "www/r/b.gz"]
    );
}

#[test]
fn slow_readers_hold_little_memory() {
    let dir = site(&["small"]);
    File::create(dir.path("large")).and_then(|file| file.set_len(64 << 20)).expect("create");
    let node = serve(Options::default(), &dir);
    assert_eq!(summary(&node, "/small"), "small");
    let (memory, files) = (node.anonymous_bytes(), open_files(&node));
    let begin = |_| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(client.head().expect("a head").status, 200);
        client
    };
    let clients: Vec<_> = (0..50).map(begin).collect();
    assert_eq!(summary(&node, "/small"), "small");
    let grown = node.anonymous_bytes().saturating_sub(memory);
    assert!(grown < 32 << 20, "{grown} bytes");
    drop(clients);
    // Each file thread keeps an eventfd.
    let shards: usize = support::node::shards().parse().expect("a number");
    eventually("the file is closed", LIMIT, || open_files(&node) <= files + 4 * shards);
}

#[test]
fn the_configuration_of_the_node_is_never_served() {
    let dir = site(&["page"]);
    let config = dir
        .write("a.yaml", &route(&[format!("backendRefs: [{{url: 'file://{}'}}]", path(&dir.0))]));
    let node = Node::start_with(configured(Options::default(), &config));
    fs::hard_link(&config, dir.path("link")).expect("link");
    assert_eq!(["/page", "/a.yaml", "/link"].map(|it| summary(&node, it)), ["page", "404", "404"]);
}

#[test]
fn applied_documents_serve_only_allowed_directories() {
    let dir = site(&["allowed/v1/a", "other/a"]);
    symlink("v1", dir.path("allowed/current")).expect("link");
    let options =
        Options::default().arg("--data-dir").arg(path(&dir.path("data"))).arg("--allow-path");
    let node = Node::start_with(options.arg(path(&dir.path("allowed"))));
    let rule = |(prefix, root): (&str, &str)| {
        let url = format!("file://{}", dir.path(root).display());
        format!("matches: [{{path: {{value: {prefix}}}}}], backendRefs: [{{url: '{url}'}}]")
    };
    apply(node.admin, &route(&[("/in", "allowed/current"), ("/out", "other")].map(rule)));
    eventually("the route is served", LIMIT, || summary(&node, "/in/a") == "allowed/v1/a");
    assert_eq!(summary(&node, "/out/a"), "500");
    fs::remove_file(dir.path("allowed/current")).expect("unlink");
    symlink("../other", dir.path("allowed/current")).expect("link");
    eventually("the link is noticed", LIMIT, || {
        let seen = summary(&node, "/in/a");
        assert_ne!(seen, "other/a");
        seen == "500"
    });
}

on_each_driver!(
    paths_map_to_files_below_the_root,
    #[ignore = "ci: slow"]
    large_files_arrive_whole,
    a_response_never_mixes_two_versions_of_a_file,
    a_truncated_file_ends_its_response,
);
