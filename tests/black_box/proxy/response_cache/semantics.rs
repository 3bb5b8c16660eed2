//! Tests of which responses the cache stores, and which requests they may serve (RFC 9111).

use support::commands::must;
use support::curl::{self, VERSIONS, with_http3};
use support::http_client::{HttpClient, difference};
use support::http_node::{counter, flags, reload};
use support::{Node, Options, eventually, tools};

use super::super::extension_filters::route;
use super::{FRESH, LIMIT, Site, body, request, serial, start_backend, status};

#[test]
fn the_flag_caches_fresh_responses() {
    let server = start_backend();
    let node = Node::start_with(flags(Options::default().arg("--proxy-cache"), &[server.addr]));
    let first = request(&node, "GET", "/a", "X-Reply: Cache-Control: max-age=3600|Age: 100\n");
    assert_eq!((&*status(&first), &first.body), ("fwd=uri-miss; stored", &body(10)));
    for (method, len) in [("GET", 10), ("HEAD", 0)] {
        let hit = request(&node, method, "/a", "");
        assert_eq!(
            (serial(&hit), hit.body.len(), hit.field("content-length")),
            (serial(&first), len, Some("10"))
        );
        assert!(hit.field("age").is_some_and(|age| age.len() == 3), "{}", hit.head);
        assert_eq!(hit.field("date"), first.field("date"));
    }
    assert_eq!(status(&request(&node, "GET", "/a", "")), "hit");
    assert_eq!(request(&node, "GET", "/b", "Cache-Control: only-if-cached\n").status, 504);
    assert_eq!(status(&request(&node, "GET", "/a", "Cache-Control: no-cache\n")), "fwd=request");
    assert_eq!(server.requests(), 2);
    // This node has no data directory, and so no admin token.
    assert!(must(node.admin, &["purge", "site.test/a"]).starts_with("purged "));
    assert_eq!(status(&request(&node, "GET", "/a", "")), "fwd=uri-miss");
}

#[test]
fn one_users_response_never_reaches_another() {
    let site = Site::with(Options::default(), "{type: Cache, cache: {defaultTTL: 1h}}");
    let (public, fresh) = ("Cache-Control: public, max-age=99", "Cache-Control: max-age=99");
    for (n, (reply, first, second, is_shared)) in [
        ("A: b", "", "", true),
        ("A: b", "Cookie: a\n", "", false),
        ("A: b", "", "Cookie: a\n", false),
        (fresh, "Cookie: a\n", "Cookie: b\n", true),
        (fresh, "Authorization: a\n", "", false),
        (fresh, "", "Authorization: a\n", false),
        (public, "Authorization: a\n", "Authorization: b\n", true),
        ("Cache-Control: private, max-age=99", "", "", false),
        ("Cache-Control: no-store", "", "", false),
        ("Cache-Control: max-age=99|Set-Cookie: a", "", "", false),
        (fresh, "Cache-Control: no-store\n", "", false),
        ("Vary: *", "", "", false),
        ("Vary: X-A, x-b", "X-A: 1\nX-B: 2\n", "X-B: 2\nX-A: 1\n", true),
        ("Vary: X-A|Vary: X-B", "X-A: 1\nX-B: 2\n", "X-A: 1\nX-B: 3\n", false),
        ("Vary: X-A", "X-A:\n", "", false),
        ("Vary: X-A", "X-A: 1\nConnection: X-A\n", "X-A: 1\n", false),
        ("Vary: X-Request-Id", "", "", false),
        (fresh, "X-Original-URL: /evil\n", "", false),
        (fresh, "X-Forwarded-For: 192.0.2.1\nX-Request-Id: a\n", "", true),
    ]
    .into_iter()
    .enumerate()
    {
        let is_seen_shared =
            site.shares(&format!("/{n}"), &format!("X-Reply: {reply}\n{first}"), second);
        assert_eq!(is_seen_shared, is_shared, "{reply} for {first:?}, then {second:?}");
    }
    let responses =
        [(); 2].map(|()| site.get("/cookie", &format!("X-Reply: {public}|Set-Cookie: a\n")));
    assert_eq!(responses.each_ref().map(|it| it.field("set-cookie")), [Some("a"), None]);
    assert_eq!(status(&responses[1]), "hit");
}

#[test]
fn the_key_has_what_a_trusted_proxy_forwards() {
    let options = Options::default().arg("--trusted-proxy").arg("127.0.0.1");
    let site = Site::with(options, "{type: Cache, cache: {ignoreQuery: [utm]}}");
    for header in [
        "X-Forwarded-Host: a",
        "X-Forwarded-Port: 1",
        "X-Forwarded-Prefix: /a",
        "X-Forwarded-Proto: https",
        "Forwarded: host=a",
    ] {
        assert!(!site.shares("/", &format!("{FRESH}{header}\n"), FRESH), "{header}");
    }
    assert!(site.shares("/", "X-Forwarded-For: 192.0.2.1\nForwarded: for=192.0.2.1\n", ""));
    let serials = ["/q?a=1&utm=1", "/q?utm=2&a=1", "/q?a=2", "/q?a=1&utm=1;a=2"]
        .map(|it| serial(&site.get(it, FRESH)));
    assert_eq!(serials.each_ref().map(|it| *it == serials[0]), [true, true, false, false]);
}

#[test]
fn conditions_and_ranges_are_served_from_the_cache() {
    let site = Site::new();
    let reply = "X-Reply: Cache-Control: max-age=99|ETag: \"a\"|Last-Modified: Sun, 06 Nov 1994 08:49:37 GMT\n";
    for (headers, code, range) in [
        ("Range: bytes=2-4\n", 206, 2..5),
        ("Range: bytes=-3\nIf-Range: \"a\"\n", 206, 7..10),
        ("Range: bytes=2-\nIf-Range: \"b\"\n", 200, 0..10),
        ("Range: bytes=10-\n", 416, 0..0),
        ("If-None-Match: \"b\", W/\"a\"\n", 304, 0..0),
        ("If-None-Match: \"b\"\nIf-Modified-Since: Sun, 06 Nov 1994 08:49:37 GMT\n", 200, 0..10),
        ("If-Modified-Since: Sunday, 06-Nov-94 08:49:38 GMT\n", 304, 0..0),
    ] {
        let response = site.get("/", &format!("{reply}{headers}"));
        assert_eq!((response.status, &response.body[..]), (code, &body(10)[range]), "{headers}");
    }
    assert_eq!(site.server.requests(), 1);
    // The backend gets the range of a response that turns out uncacheable.
    assert_eq!(site.get("/own", "Range: bytes=2-4\n").field("got-range"), Some("bytes=2-4"));
}

#[test]
fn stale_responses_are_validated_or_served_as_allowed() {
    let site = Site::new();
    let stale = |path, more| {
        site.get(
            path,
            &format!("X-Reply: Cache-Control: max-age=1{more}|Age: 5|ETag: \"a\"|B: old\n"),
        )
    };
    stale("/valid", "");
    let confirmed =
        site.get("/valid", "X-Status: 304\nX-Reply: Cache-Control: max-age=99|B: new\n");
    assert_eq!(status(&confirmed), "fwd=stale; fwd-status=304; stored");
    for response in [confirmed, site.get("/valid", "")] {
        let fields = ["got-if-none-match", "b"].map(|name| response.field(name));
        assert_eq!(
            (response.status, fields, &response.body),
            (200, [Some("\"a\""), Some("new")], &body(10))
        );
    }

    stale("/other", "");
    site.get("/other", "X-Status: 304\nX-Reply: Cache-Control: max-age=99|ETag: \"b\"\n");
    assert_eq!(status(&site.get("/other", "")), "fwd=uri-miss");

    let old = serial(&stale("/error", ", stale-if-error=999"));
    stale("/strict", ", stale-if-error=999, must-revalidate");
    for failure in ["X-Status: 503\n", "X-Framing: drop\n"] {
        assert_eq!(serial(&site.get("/error", failure)), old, "{failure}");
        assert!(site.get("/strict", failure).status >= 502, "{failure}");
    }

    let (old, before) =
        (serial(&stale("/while", ", stale-while-revalidate=999")), site.server.requests());
    for _ in 0..8 {
        assert_eq!(serial(&site.get("/while", &format!("{FRESH}X-Hold: head\n"))), old);
    }
    site.release();
    eventually("the response is refreshed", LIMIT, || serial(&site.get("/while", "")) != old);
    assert_eq!(site.server.requests(), before + 1);
}

#[test]
#[ignore = "ci: slow"]
fn all_shards_know_a_stored_response() {
    let site = Site::new();
    for (n, (method, headers)) in
        [("HEAD", ""), ("GET", "Cache-Control: only-if-cached\n")].into_iter().enumerate()
    {
        site.get(&format!("/{n}"), FRESH);
        eventually("it is stored", LIMIT, || site.gauge("entries") == n as u64 + 1);
        let _other_shards = site.begin(3, "/other", "");
        for _ in 0..8 {
            assert_eq!(status(&request(&site.node, method, &format!("/{n}"), headers)), "hit");
        }
    }
    site.get("/0", "Cache-Control: no-cache\nX-Status: 404\n");
    assert_eq!(status(&site.get("/0", "")), "fwd=uri-miss");
}

#[test]
fn a_growing_body_is_not_chunked_for_http_1_0() {
    let site = Site::new();
    let mut client = HttpClient::connect(site.node.http[0]);
    client.send(format!("GET / HTTP/1.0\r\nX-Framing: chunked\r\n{}\r\n\r\n", FRESH.trim_end()));
    assert_eq!(client.response().body, body(10));
}

#[test]
fn unsafe_methods_invalidate() {
    let site = Site::new();
    for (method, path, headers, invalidates) in [
        ("POST", "/a/b", "X-Status: 500\n", false),
        ("OPTIONS", "/a/b", "", false),
        ("PUT", "/a/c", "X-Reply: Location: http://other.test/a/b\n", false),
        ("POST", "/a/b", "", true),
        ("M-SEARCH", "/a/b", "", true),
        ("DELETE", "/a/c", "X-Reply: Content-Location: b\n", true),
        ("PUT", "/c", "X-Reply: Location: http://site.test/a/b\n", true),
    ] {
        let old = serial(&site.get("/a/b", FRESH));
        assert_eq!(status(&request(&site.node, method, path, headers)), "fwd=method");
        assert_eq!(
            serial(&site.get("/a/b", FRESH)) != old,
            invalidates,
            "{method} {path} {headers}"
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn unsafe_methods_invalidate_through_any_rule_and_rules_share_nothing() {
    let site = Site::new();
    let load = |matches: &str| {
        let backend = format!("backendRefs: [{{url: 'http://{}'}}]", site.server.addr);
        let cache = "filters: [{type: Cache, cache: {ignoreQuery: [utm]}}]";
        site.dir.write(
            "a.yaml",
            &route(&[format!("matches: [{matches}], {cache}, {backend}"), backend]),
        );
        assert!(reload(&site.node));
    };
    load("{method: GET}");
    let old = serial(&site.get("/a?x=1", FRESH));
    assert!(site.shares("/a?x=1", "", ""));
    assert_eq!(status(&request(&site.node, "PUT", "/a?x=1&utm=2", "")), "");
    let new = serial(&site.get("/a?x=1", FRESH));
    assert_ne!(new, old);
    load("{path: {value: /a}}");
    assert_ne!(serial(&site.get("/a?x=1", FRESH)), new);
    request(&site.node, "POST", "/uncached", "X-Status: 303\nX-Reply: Location: /a?utm=1&x=1\n");
    assert_eq!(status(&site.get("/a?x=1", FRESH)), "fwd=uri-miss; stored");

    let mut client = HttpClient::connect(site.node.http[0]);
    client.send("GET /a?x=1 HTTP/1.1\r\nHost: SITE.test\r\n\r\n");
    assert_eq!(status(&client.response()), "fwd=uri-miss");
}

#[test]
fn head_and_client_errors_update_a_stale_response_only_if_they_are_about_it() {
    let site = Site::new();
    let fresh = "X-Reply: Cache-Control: max-age=99";
    for (n, (method, headers, expected)) in [
        ("HEAD", format!("{fresh}|ETag: \"a\"\n"), "hit"),
        ("HEAD", format!("{fresh}\nX-Status: 304\n"), "hit"),
        ("HEAD", format!("{fresh}|ETag: \"b\"\n"), "fwd=uri-miss"),
        ("HEAD", format!("{fresh}|ETag: \"a\"\nX-Length: 11\n"), "fwd=uri-miss"),
        ("HEAD", format!("{fresh}\n"), "fwd=stale"),
        ("GET", "X-Status: 429\n".into(), "fwd=stale"),
    ]
    .into_iter()
    .enumerate()
    {
        // One connection stays on one shard, which knows its own changes at once.
        let mut client = HttpClient::connect(site.node.http[0]);
        let mut send = |method: &str, headers: &str| {
            let headers = headers.replace('\n', "\r\n");
            client.send(format!("{method} /{n} HTTP/1.1\r\nHost: site.test\r\n{headers}\r\n"));
            status(&client.try_answer(method == "HEAD").expect("a response"))
        };
        send("GET", "X-Reply: Cache-Control: max-age=1|Age: 5|ETag: \"a\"\n");
        send(method, &headers);
        assert_eq!(send("GET", ""), expected, "{method} {headers}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn each_encoding_is_compressed_once() {
    let site = Site::with(with_http3(Options::default()), "{type: Cache}, {type: Compression}");
    for version in VERSIONS {
        for encoding in ["gzip", "br", "zstd", "identity"] {
            let mut curl = curl::request(&site.node, version, "/");
            curl.args(["-fsS", "--compressed", "-w%{stderr}%{size_download}"]);
            curl.args([
                "-HX-Length: 300000",
                "-HX-Reply: Cache-Control: max-age=99|Content-Type: text/plain",
            ]);
            curl.arg(format!("-HAccept-Encoding: {encoding}"));
            let output = tools::run(&mut curl, LIMIT);
            assert_eq!(difference(&body(300_000), &output.stdout), None, "{version:?} {encoding}");
            assert_eq!(
                output.stderr == b"300000",
                encoding == "identity",
                "{version:?} {encoding}"
            );
        }
    }
    // Once for http, and once for the https of HTTP/3.
    assert_eq!(site.server.requests(), 2);
    assert_eq!(counter(&site.node, "corelane_http_compressed_responses_total", &[]), 2 * 3);
}

#[test]
fn response_filters_apply_to_each_client() {
    let template = "{type: HeaderTemplate, headerTemplate: {response: [{name: B, value: '${header:X-Name}'}]}}";
    let site = Site::with(Options::default(), &format!("{{type: Cache}}, {template}"));
    for name in ["one", "two"] {
        let response = site
            .get("/", &format!("X-Reply: Cache-Control: max-age=99|B: backend\nX-Name: {name}\n"));
        assert_eq!(response.field("b"), Some(name));
    }
    assert_eq!(site.server.requests(), 1);
}

#[test]
fn a_session_gets_the_responses_of_its_own_backend() {
    let (dir, servers) = (support::http_node::Folder::new(), [start_backend(), start_backend()]);
    let backends = servers.each_ref().map(|it| format!("{{url: 'http://{}'}}", it.addr)).join(", ");
    let rule = format!(
        "backendRefs: [{backends}], filters: [{{type: Cache}}], sessionPersistence: {{sessionName: pin}}"
    );
    let file = dir.write("a.yaml", &route(&[rule]));
    let node = Node::start_with(support::http_node::configured(Options::default(), &file));
    let mut versions = std::collections::BTreeSet::new();
    eventually("hits have pinned clients to both backends", LIMIT, || {
        let first = request(&node, "GET", "/", FRESH);
        let cookie =
            first.field("set-cookie").and_then(|it| it.split(';').next()).expect("a cookie");
        for _ in 0..3 {
            let pinned = request(&node, "GET", "/", &format!("Cookie: {cookie}\n"));
            assert_eq!(serial(&pinned), serial(&first));
        }
        versions.extend((status(&first) == "hit").then(|| serial(&first)));
        versions.len() == 2
    });
    assert_eq!(servers.each_ref().map(|it| it.requests()), [1, 1]);
}
