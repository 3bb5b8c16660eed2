//! Tests of single filters, through their request hooks.

use base::time::Now;
use http_codec::write::Scheme;
use http_codec::{Fields, HeadLimits, HeadScan};
use routing::config::extension_filters::{HeaderTemplate, RegexRewrite};
use routing::config::filters::{Cors, PathChange, Redirect};
use routing::config::template::Template;
use routing::route::rewrite::CapturePattern;

use super::*;
use crate::exchange::ExchangeId;
use crate::observe::request_id::Random;
use crate::views::{ClientRequest, RequestTarget};

/// The verdict, the state and the extra response headers that a filter produces for a request.
fn run(filter: &Filter, request: &str, scheme: Scheme) -> (Verdict, FilterState, String) {
    let limits = HeadLimits::default();
    let (bytes, mut fields) = (request.replace('\n', "\r\n"), Fields::new(&limits));
    let bytes = bytes.as_bytes();
    let head = http_codec::request(bytes, &mut HeadScan::default(), &limits, &mut fields)
        .unwrap()
        .unwrap();
    let (mut state, mut extra_headers) = (FilterState::default(), Vec::new());
    let uri = RequestTarget::received(bytes, &head);
    let mut cx = RequestContext {
        request: ClientRequest {
            bytes,
            head: &head,
            fields: &fields,
            path: uri.path,
            query: uri.query,
            uri,
            scheme,
            port: head.port,
            client_address: b"192.0.2.7",
            identities: &[],
            client_auth: None,
            identity: &routing::identity::ANONYMOUS,
            route: b"default/a",
            id: b"0af7",
            previous_response: None,
            scripts: None,
        },
        auth: &crate::auth::RuleAuth::default(),
        state: &mut state,
        extra_headers: &mut extra_headers,
        services: &mut Services::new(crate::files::Files::new(1_024, 0)),
        random: &mut Random::new(1),
        exchange: ExchangeId { index: 0, generation: 0 },
        now: Now { mono: Nanos(0), wall_us: 0 },
        is_delayed: false,
    };
    filter.prepare(&mut cx);
    let verdict = filter.on_request(&mut cx);
    (verdict, state, text(&extra_headers))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace("\r\n", "\n")
}

/// The status, if the filter responds itself, and the extra response headers.
fn respond(filter: &Filter, request: &str, scheme: Scheme) -> (Option<u16>, String) {
    match run(filter, request, scheme) {
        (Verdict::Respond(status, _), _, headers) => (Some(status), headers),
        (_, _, headers) => (None, headers),
    }
}

/// Gateway API's conformance tests (HTTPRouteRedirectPortAndScheme, HTTPRouteRedirectPath).
#[test]
fn where_redirects_lead() {
    let same = Redirect { https: None, hostname: None, port: None, path: None, status: 302 };
    let name = Some("example.org".to_owned());
    let to = Some(PathChange::Prefix("/a".into(), "/b".into()));
    for (redirect, host, scheme, expect) in [
        (same.clone(), "a.test", Scheme::Http, "http://a.test/a/x?q=1"),
        (same.clone(), "a.test:8080", Scheme::Http, "http://a.test:8080/a/x?q=1"),
        (same.clone(), "a.test:443", Scheme::Https, "https://a.test/a/x?q=1"),
        (
            Redirect { hostname: name.clone(), ..same.clone() },
            "a.test:8080",
            Scheme::Http,
            "http://example.org:8080/a/x?q=1",
        ),
        (
            Redirect { https: Some(true), ..same.clone() },
            "a.test:8080",
            Scheme::Http,
            "https://a.test/a/x?q=1",
        ),
        (
            Redirect { https: Some(true), port: Some(8443), ..same.clone() },
            "a.test",
            Scheme::Http,
            "https://a.test:8443/a/x?q=1",
        ),
        (
            Redirect { https: Some(false), ..same.clone() },
            "a.test",
            Scheme::Https,
            "http://a.test/a/x?q=1",
        ),
        (
            Redirect { port: Some(80), ..same.clone() },
            "a.test:8080",
            Scheme::Http,
            "http://a.test/a/x?q=1",
        ),
        (Redirect { path: to, ..same }, "[::1]:81", Scheme::Http, "http://[::1]:81/b/x?q=1"),
    ] {
        let request = format!("GET /a/x?q=1 HTTP/1.1\nHost: {host}\n\n");
        let seen = respond(&Filter::Redirect(redirect::Redirect(redirect)), &request, scheme);
        assert_eq!(seen, (Some(302), format!("Location: {expect}\n")));
    }
}

/// Gateway API's conformance test HTTPRouteCORS.
#[test]
fn cors_allows_only_listed_origins() {
    let strings = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
    let cors = Cors {
        origins: strings(&["https://www.foo.com", "https://*.bar.com"]),
        credentials: true,
        methods: strings(&["GET", "OPTIONS"]),
        headers: strings(&["*"]),
        exposed: strings(&["x-3", "x-4"]),
        max_age_seconds: 3_600,
    };
    let ask = |method: &str, origin: &str| {
        let request = format!(
            "{method} / HTTP/1.1\nHost: a\nOrigin: {origin}\nAccess-Control-Request-Method: GET\n\
             Access-Control-Request-Headers: x-1, x-2\n\n"
        );
        respond(&Filter::Cors(cors.clone().into()), &request, Scheme::Http)
    };
    let vary = "Vary: Origin\n";
    let allowed =
        "Access-Control-Allow-Credentials: true\nAccess-Control-Expose-Headers: x-3, x-4\n";
    for origin in ["https://www.foo.com", "https://a.b.bar.com"] {
        let origin_line = format!("{vary}Access-Control-Allow-Origin: {origin}\n{allowed}");
        assert_eq!(ask("GET", origin), (None, origin_line.clone()));
        let rest = "Access-Control-Allow-Methods: GET, OPTIONS\nAccess-Control-Max-Age: 3600\n\
                    Access-Control-Allow-Headers: x-1, x-2\n";
        assert_eq!(ask("OPTIONS", origin), (Some(200), origin_line + rest));
    }
    for origin in ["https://foobar.com", "https://.bar.com", "http://www.foo.com", "null"] {
        assert_eq!(ask("GET", origin), (None, vary.into()), "{origin}");
        assert_eq!(ask("OPTIONS", origin), (Some(200), vary.into()), "{origin}");
    }
}

#[test]
fn values_of_clients_stay_within_their_header() {
    let headers = [
        ("X-All", "${scheme}://${host}:${port}${path} ${method} ${client.address} ${request.id}"),
        ("X-Query", "${query:a}"),
        ("X-Lines", "${header:x-a}|${header:cookie}"),
        ("X-Empty", "${header:none} ${client.identity}"),
        ("Host", "${query:a}"),
    ];
    let request = headers.map(|(name, it)| (name.into(), Template::parse(it, None).unwrap()));
    let config = HeaderTemplate {
        request: request.into(),
        response: Vec::new(),
        added_response: Vec::new(),
    };
    let request = "GET /p?a=1%0D%0AX:+2%00/ HTTP/1.1\nHost: A.test\nX-A: 1\nX-A: 2\n\
                   Cookie: a=1\nCookie: b=2\n\n";
    let filter = Filter::HeaderTemplate(headers::HeaderTemplate(config));
    let edits = run(&filter, request, Scheme::Https).1.request;
    assert_eq!(
        text(edits.headers.added()),
        "X-All: https://a.test:443/p GET 192.0.2.7 0af7\nX-Query: 1%0D%0AX: 2%00/\n\
         X-Lines: 1, 2|a=1; b=2\n"
    );
    assert!(edits.headers.removes(b"x-empty"));
    assert_eq!(text(&edits.authority), "1%0D%0AX:%202%00%2F");
}

#[test]
fn regular_expressions_rewrite_and_redirect() {
    for (pattern, replacement, query, redirect, target, expected) in [
        ("^/old/(.*)$", "/new/$1", None, None, "/old/a%20b?x=1", "/new/a%20b?x=1"),
        ("^/old/(.*)$", "/new/$1", None, None, "/other?x=1", ""),
        ("^/api", "", None, None, "/api/a/api", "/a/api"),
        ("^/api", "", None, None, "/api", "/"),
        ("^.*", "/v1${request.uri}", None, None, "/a?b=c", "/v1/a%3Fb=c?b=c"),
        (r"^/i/(?P<id>.+)", "/item", Some("id=${id}"), None, "/i/1&a=2?b", "/item?id=1%26a=2&b"),
        ("^/f(.*)", "/files/$1", None, None, "/f../secret", "BadRewrite"),
        ("^/f(.*)", "/files/$1", None, None, "/f..%2Fsecret", "BadRewrite"),
        ("^/(..).*", "/$1", None, None, "/%20", "BadRewrite"),
        ("^/a", "/${query:to}", None, None, "/a?to=x%3Fy+%25", "/x%3Fy%20%25?to=x%3Fy+%25"),
        ("^/old(.*)", "$1", None, Some(301), "/old//b.test/?x", "Location: /b.test/?x\n"),
        ("/b", "https://${host}/c", None, Some(308), "/a/b/d", "Location: https://a/c/d\n"),
    ] {
        let compiled = CapturePattern::new(pattern).unwrap();
        let parse = |text| Template::parse(text, Some(&compiled)).unwrap();
        let (pattern, replacement, query) = (pattern.into(), parse(replacement), query.map(parse));
        let config = RegexRewrite {
            pattern,
            replacement,
            query,
            keeps_query: true,
            replaces_all: false,
            splits_request_uri: false,
            redirect,
        };
        let filter = Filter::RegexRewrite(rewrite::RegexRewrite::new(config).unwrap());
        let result =
            match run(&filter, &format!("GET {target} HTTP/1.1\nHost: a\n\n"), Scheme::Http) {
                (Verdict::Fail(error), ..) => format!("{error:?}"),
                (Verdict::Respond(..), _, headers) => headers,
                (_, state, _) => text(&state.request.target),
            };
        assert_eq!(result, expected, "{target}");
    }
}
