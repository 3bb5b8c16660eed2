//! Responses to authenticated requests are only cached if they are `public`.

use serde_json::json;
use support::http_node::{Folder, reload};
use support::{Options, eventually, http};

use super::secrets::{USERS, basic, htpasswd};
use super::{Issuer, LIMIT, Mock, policy, response, routes, secret, send, start};

#[test]
#[ignore = "ci: needs Python"]
fn every_method_keeps_its_responses_out_of_the_cache() {
    let (issuer, service) = (
        Issuer::start(&json!({"a": {}})),
        Mock::start(|head| response(if head.contains("X-Session") { 200 } else { 401 }, "", "")),
    );
    let secrets = secret("keys", &json!({"a": "k"}))
        + &secret("users", &json!({"htpasswd": htpasswd("-m", "a", "p")}));
    for (method, credentials) in [
        (issuer.method(), issuer.bearer("a")),
        ("apiKey: {secretRef: {name: keys}, header: X-Key}".into(), "X-Key: k".into()),
        (USERS.into(), basic("a", "p")),
        (format!("forward: {{url: '{}'}}", service.url()), "X-Session: 1".into()),
    ] {
        let backend = Mock::start(|head| {
            let scope = if head.starts_with("GET /public") { "public" } else { "s-maxage=99" };
            response(200, &format!("Cache-Control: {scope}, max-age=99\r\n"), "")
        });
        let rule =
            format!("{{backendRefs: [{{url: '{}'}}], filters: [{{type: Cache}}]}}", backend.url());
        let dir = Folder::new();
        let documents = |spec: &str| routes(&rule) + &policy("AuthPolicy", spec) + &secrets;
        let node = start(&dir, Options::default(), &documents(&method));
        let get = |request| send(node.http[0], request, &[&credentials]).status;
        eventually("the credentials are accepted", LIMIT, || get("GET /own") == 200);
        assert_eq!(["GET /own", "GET /public", "GET /public"].map(get), [200; 3]);
        assert_eq!(backend.heads().len(), 3, "{method}");
        assert_eq!(send(node.http[0], "GET /public", &[]).status, 401, "{method}");
        dir.write("a.yaml", &documents(&format!("optional: true, {method}")));
        assert!(reload(&node));
        assert_eq!([get("GET /own"), send(node.http[0], "GET /own", &[]).status], [200; 2]);
        assert_eq!(backend.heads().len(), 5, "an anonymous client has got the response: {method}");
    }
}

#[test]
fn the_fetch_that_fills_the_cache_is_charged() {
    let backend =
        Mock::start(|_| response(200, "Cache-Control: max-age=99\r\n", r#"{"used":"500"}"#));
    let rule =
        format!("{{backendRefs: [{{url: '{}'}}], filters: [{{type: Cache}}]}}", backend.url());
    let limit = "limits: [{name: a, rate: 100, period: 1000h, chargeAfter: {jsonField: used}}]";
    let dir = Folder::new();
    let node =
        start(&dir, Options::default(), &(routes(&rule) + &policy("RateLimitPolicy", limit)));
    eventually("the budget is used up", LIMIT, || send(node.http[0], "GET /", &[]).status == 429);
    assert_eq!(backend.heads().len(), 1);
}

/// A backend that responds with the head of each request, and with the headers in its `X-Reply`.
fn echo_with_reply() -> Mock {
    Mock::start(|head| {
        let reply = http::header(head, "x-reply").unwrap_or("A: b").replace('|', "\r\n");
        response(200, &format!("{reply}\r\n"), head)
    })
}

#[test]
fn filters_that_move_the_caller_do_not_share_responses() {
    let set = |name: &str, value: &str| {
        format!(
            "{{type: HeaderTemplate, headerTemplate: {{request: [{{name: {name}, value: '${{{value}}}'}}]}}}}"
        )
    };
    let edit = |change: &str| {
        format!("{{type: RequestHeaderModifier, requestHeaderModifier: {{{change}}}}}")
    };
    let rename = |from: &str| {
        set("X-New", &format!("header:{from}")) + ", " + &edit(&format!("remove: [{from}]"))
    };
    let user = set("X-User", "client.consumer") + ", " + &edit("remove: [X-Key]");
    let query = |query: &str| {
        format!(
            "{{type: RegexRewrite, regexRewrite: {{pattern: '^.*$', replacement: '$0?{query}'}}}}"
        )
    };
    let english = edit("set: [{name: Accept-Language, value: en}]");
    // Filters, the request with `WHO` for its user, the response's `Vary`, and whether it is shared.
    // A response with `Vary` is `public`.
    let cases = [
        (rename("X-Api-Key"), "/ X-Api-Key: WHO", None, false),
        (rename("Authorization"), "/ Authorization: WHO", None, false),
        (rename("Cookie"), "/ Cookie: WHO", None, false),
        (rename("X-Original-URL"), "/ X-Original-URL: WHO", None, false),
        (rename("X-Org"), "/ X-Org: WHO", Some("X-Org"), false),
        (rename("X-Org"), "/ X-Org: WHO", Some("X-New"), false),
        (set("X-New", "query:key"), "/?key=WHO A: b", None, false),
        (user.clone(), "/ X-Key: WHO", Some("X-Key"), false),
        (user.clone(), "/ X-Key: WHO\r\nConnection: X-Key", Some("X-Key"), false),
        (user.clone(), "/ X-Key: WHO", Some("Authorization"), false),
        (query("t=${client.consumer}"), "/ X-Key: WHO", Some("A"), false),
        (query("t=${client.consumer}?"), "/?t=WHO X-Key: WHO", Some("A"), false),
        (user, "/ X-Key: WHO", Some("A"), true),
        (query("t=1&${query}"), "/?utm=WHO A: b", None, true),
        (edit("remove: [X-Org]"), "/ X-Org: WHO", Some("X-Org"), true),
        (english, "/ X-Key: WHO\r\nAccept-Language: WHO", Some("Accept-Language"), true),
    ];
    let (dir, backend) = (Folder::new(), echo_with_reply());
    let rules = cases.iter().enumerate().map(|(n, (filters, ..))| {
        format!(
            "{{matches: [{{path: {{value: /{n}}}}}], backendRefs: [{{url: '{}'}}], \
             filters: [{filters}, {{type: Cache, cache: {{defaultTTL: 1h, ignoreQuery: true}}}}]}}",
            backend.url()
        )
    });
    let documents = routes(&rules.collect::<Vec<_>>().join(", "))
        + &policy("AuthPolicy", "optional: true, apiKey: {secretRef: {name: keys}, header: X-Key}")
        + &secret("keys", &json!({"ann": "ann", "bob": "bob"}));
    let node = start(&dir, Options::default(), &documents);
    for (n, (filters, request, vary, is_shared)) in cases.iter().enumerate() {
        let reply = vary
            .map_or("A: b".into(), |it| format!("Cache-Control: public, max-age=999|Vary: {it}"));
        let [ann, bob] = ["ann", "bob"].map(|who| {
            let request = request.replace("WHO", who);
            let (target, headers) = request.split_once(' ').expect("a target");
            let headers = [headers, &format!("X-Reply: {reply}")];
            let response = send(node.http[0], &format!("GET /{n}{target}"), &headers);
            assert_eq!(response.status, 200, "{filters}");
            response.text()
        });
        assert_eq!(ann == bob, *is_shared, "{filters} for {request}, with Vary {vary:?}");
    }
}

#[test]
fn options_widen_the_sharing_and_a_cdn_header_narrows_it() {
    let remove =
        "{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Cookie, Cache-Control]}}, ";
    let copy = format!(
        "{{type: HeaderTemplate, headerTemplate: {{request: [{{name: B, value: '${{header:Cookie}}'}}]}}}}, {remove}"
    );
    let (ignore, s_maxage) = ("ignoreRemovedHeaders: true", "Cache-Control: s-maxage=999");
    // Other filters, the Cache filter's option, a header of the requests, that of the response.
    let cases = [
        (remove, "", "Cookie: a=1", "A: b", false),
        (remove, ignore, "Cookie: a=1", "A: b", true),
        (remove, "", "Cache-Control: no-cache", "A: b", false),
        (remove, ignore, "Cache-Control: no-cache", "A: b", true),
        (&copy, ignore, "Cookie: a=1", "A: b", false),
        ("", ignore, "Cookie: pin=1", "A: b", true),
        ("", ignore, "Cookie: pin=1; a=1", "A: b", false),
        ("", "", "Authorization: a", s_maxage, false),
        ("", "shareSMaxAge: true", "Authorization: a", s_maxage, true),
        ("", "shareSMaxAge: true", "Authorization: a", "Cache-Control: max-age=999", false),
        ("", "", "A: b", "Cache-Control: max-age=999|CDN-Cache-Control: no-store", false),
        ("", "", "A: b", "Cache-Control: max-age=999|CDN-Cache-Control: max-age=9999", true),
    ];
    let (dir, backend) = (Folder::new(), echo_with_reply());
    let rules = cases.iter().enumerate().map(|(n, (filters, option, ..))| {
        format!(
            "{{matches: [{{path: {{value: /{n}}}}}], backendRefs: [{{url: '{}'}}], sessionPersistence: {{sessionName: pin}}, \
             filters: [{filters}{{type: Cache, cache: {{defaultTTL: 1h, {option}}}}}]}}",
            backend.url()
        )
    });
    let node = start(&dir, Options::default(), &routes(&rules.collect::<Vec<_>>().join(", ")));
    for (n, case @ (_, _, header, reply, is_shared)) in cases.iter().enumerate() {
        let get = || {
            send(node.http[0], &format!("GET /{n}"), &[header, &format!("X-Reply: {reply}")]).text()
        };
        assert_eq!(get() == get(), *is_shared, "{case:?}");
    }
}

#[test]
fn the_cookies_of_a_login_service_reach_only_their_client() {
    let service = Mock::start(|head| {
        let cookie = http::header(head, "cookie").map(|it| format!("Set-Cookie: {it}-renewed\r\n"));
        response(202, &cookie.unwrap_or_default(), "")
    });
    let (dir, backend) = (Folder::new(), echo_with_reply());
    let rule =
        format!("{{backendRefs: [{{url: '{}'}}], filters: [{{type: Cache}}]}}", backend.url());
    let forward = format!("forward: {{url: '{}', passCookies: true}}", service.url());
    let node = start(&dir, Options::default(), &(routes(&rule) + &policy("AuthPolicy", &forward)));
    let cookies = ["Cookie: s=ann", "Cookie: s=bob", "A: b"].map(|header| {
        let response =
            send(node.http[0], "GET /", &[header, "X-Reply: Cache-Control: public, max-age=999"]);
        response.field("set-cookie").unwrap_or_default().to_owned()
    });
    assert_eq!(
        (cookies, backend.heads().len()),
        (["s=ann-renewed", "s=bob-renewed", ""].map(String::from), 1)
    );
}

#[test]
fn vary_compares_the_removed_headers_of_forward_authentication() {
    let service = Mock::start(|head| match http::header(head, "x-session") {
        Some(user) => response(200, &format!("X-User: {user}\r\n"), ""),
        None => response(401, "", ""),
    });
    let backend = Mock::start(|head| {
        let user = http::header(head, "x-name").unwrap_or("nobody");
        response(200, "Cache-Control: public, max-age=999\r\nVary: X-User\r\n", user)
    });
    let filters = "{type: HeaderTemplate, headerTemplate: {request: [{name: X-Name, value: '${header:X-User}'}]}}, \
                   {type: RequestHeaderModifier, requestHeaderModifier: {remove: [X-User]}}, {type: Cache}";
    let forward = format!("forward: {{url: '{}', responseHeaders: [X-User]}}", service.url());
    let documents =
        routes(&format!("{{backendRefs: [{{url: '{}'}}], filters: [{filters}]}}", backend.url()))
            + &policy("AuthPolicy", &format!("optional: true, {forward}"));
    let dir = Folder::new();
    let node = start(&dir, Options::default(), &documents);
    for _ in 0..2 {
        let bodies = ["X-Session: ann", "X-Session: bob", "A: b"]
            .map(|header| send(node.http[0], "GET /", &[header]).text());
        assert_eq!(bodies, ["ann", "bob", "nobody"]);
    }
    assert_eq!(backend.heads().len(), 3);
}
