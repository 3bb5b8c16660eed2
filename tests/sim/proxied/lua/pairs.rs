//! The Lua filter beside each other filter and policy.

use super::{BACKEND, Gateway, lua, policy, rule, script};
use crate::proxied::silence::service;

const COUNT: &str = "req.set_header('X-Count', redis.call('INCR', 'n'))";
const CACHEABLE: &str =
    "HTTP/1.1 200 OK\r\nCache-Control: max-age=60\r\nContent-Length: 2\r\n\r\nok";

#[test]
#[ignore = "ci: slow"]
fn a_script_runs_once_before_or_after_each_filter() {
    let counter = lua(&format!("request: \"{COUNT}\", response: \"res.set_header('X-Lua', 1)\""));
    let second_script = script("redis.call('PING')");
    let mirror = service("mirror", 2, "round-robin", "");

    for other in [
        "{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: A, value: b}]}}",
        "{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: A, value: b}]}}",
        "{type: HeaderTemplate, headerTemplate: {request: [{name: A, value: '${path}'}]}}",
        "{type: HeaderRules, headerRules: {response: [{name: A, cases: [{value: b}]}]}}",
        "{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /b}}}",
        "{type: RegexRewrite, regexRewrite: {pattern: a, replacement: b}}",
        "{type: CORS, cors: {allowOrigins: ['*']}}",
        "{type: RequestMirror, requestMirror: {backendRef: {name: mirror, port: 80}}}",
        "{type: Compression}",
        "{type: Cache}",
        "{type: ErrorPages, errorPages: {pages: [{statuses: [500], body: sorry}]}}",
        "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [500], path: /sorry}]}}",
        "{type: Reroute, reroute: {pattern: '^/other', path: /a}}",
        "{type: RequestOptions, requestOptions: {bufferBody: {}, accelRedirect: true}}",
        "{type: RequestOptions, requestOptions: {spool: {}}}",
        &second_script,
    ] {
        for filters in [[&*counter, other], [other, &*counter]] {
            let mut gateway = Gateway::new(&[&rule(&filters)], &mirror);
            let outcome = gateway.get("/a", &[]);

            assert_eq!((outcome.body(), outcome.header("x-lua")), ("ok", Some("1")), "{filters:?}");
            assert!(
                outcome.forwarded.iter().all(|it| it.contains("X-Count: 1\r\n")),
                "{filters:?}"
            );
            assert_eq!(gateway.redis("GET n"), "$1\r\n1", "{filters:?}");
        }
    }
}

#[test]
fn a_script_does_not_run_after_a_response_of_an_earlier_filter() {
    let counter = lua(&format!("request: \"{COUNT}\", response: \"res.set_header('X-Lua', 1)\""));

    for (other, status) in [
        ("{type: DirectResponse, directResponse: {status: 418}}", "418"),
        ("{type: RequestRedirect, requestRedirect: {hostname: b.test}}", "302"),
    ] {
        let before = Gateway::with_filters(&[&counter, other]).get("/", &[]);
        assert_eq!((before.status(), before.header("x-lua")), (status, Some("1")));

        let mut gateway = Gateway::with_filters(&[other, &counter]);
        let after = gateway.get("/", &[]);
        assert_eq!((after.status(), after.header("x-lua")), (status, None));
        assert_eq!(gateway.runs("ok"), 0);
    }
}

#[test]
fn policies_judge_the_new_path() {
    let policies =
        policy("AccessPolicy", "defaultAction: Allow, rules: [{action: Deny, paths: [/closed]}]")
            + &policy(
                "RateLimitPolicy",
                "limits: [{name: a, rate: 1, period: 1h, when: {path: /limited}}]",
            );
    let named = format!(
        "{{name: named, filters: [{{type: RequestOptions, requestOptions: {{visibility: Named}}}}], {BACKEND}}}"
    );

    for ending in ["", "req.reroute('named')"] {
        let source = format!("{COUNT} req.set_path(req.get('query:to')) {ending}");
        let mut gateway = Gateway::new(&[&rule(&[&script(&source)]), &named], &policies);

        for (path, status) in
            [("/open", "200"), ("/closed", "403"), ("/limited", "200"), ("/limited", "429")]
        {
            assert_eq!(
                gateway.get(&format!("/?to={path}"), &[]).status(),
                status,
                "{path} {ending}"
            );
        }
        assert_eq!(gateway.get("/closed?to=/open", &[]).status(), "403");
        assert_eq!(gateway.redis("GET n"), "$1\r\n4");
    }
}

#[test]
fn forward_authentication_precedes_the_script_and_judges_its_path() {
    let forward = policy("AuthPolicy", "forward: {url: 'http://127.0.1.9'}");
    let filter = script(&format!("{COUNT} req.set_path('/new')"));
    let mut gateway = Gateway::new(&[&rule(&[&filter])], &forward);

    let allowed = gateway.get("/old", &[]);
    let asked =
        |path: &str| allowed.forwarded.iter().any(|it| it.contains(&format!("Uri: {path}\r\n")));
    assert!(asked("/old") && asked("/new"), "{:?}", allowed.forwarded);
    assert_eq!((allowed.target(), allowed.forwarded_header("x-count")), (Some("/new"), Some("1")));

    gateway.backend_response = "HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n".into();
    assert_eq!(gateway.get("/old", &[]).status(), "401");
    assert_eq!(gateway.redis("GET n"), "$1\r\n1");
}

#[test]
fn a_retry_does_not_run_the_script_again() {
    let retrying = format!(
        "{{retry: {{codes: [503], attempts: 1, backoff: 0s}}, filters: [{}], {BACKEND}}}",
        script(COUNT)
    );
    let mut gateway = Gateway::new(&[&retrying], "");
    gateway.backend_response = "HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n".into();

    let outcome = gateway.get("/", &[]);
    assert_eq!((outcome.forwarded.len(), outcome.forwarded_header("x-count")), (2, Some("1")));
}

#[test]
fn variables_and_headers_reach_templates_and_the_next_rule() {
    let template = "{type: HeaderTemplate, headerTemplate: {request: [{name: A, value: '${var:a}'}], \
                    response: [{name: B, value: '${var:a}'}]}}";
    let cors = "{type: CORS, cors: {allowOrigins: ['*']}}";
    let filter = script(
        "req.set_var('a', 'x' .. req.get('query:a')) req.set_header('X-Lua', 1) \
         if req.get('path') == '/away' then req.reroute('named') end",
    );
    let named = format!(
        "{{name: named, filters: [{{type: RequestOptions, requestOptions: {{visibility: Named}}}}, {template}], {BACKEND}}}"
    );
    let mut gateway = Gateway::new(&[&rule(&[cors, &filter, template]), &named], "");

    for path in ["/", "/away"] {
        let outcome = gateway.get(&format!("{path}?a=%0A"), &[]);
        assert_eq!(
            [outcome.forwarded_header("a"), outcome.header("b")],
            [Some("x%0A"); 2],
            "{path}"
        );
        assert_eq!(outcome.forwarded_header("x-lua"), Some("1"), "{path}");
        assert_eq!(outcome.response.matches("Vary: Origin").count(), usize::from(path == "/"));
    }
}

#[test]
fn headers_outlast_the_reroutes_of_other_filters() {
    let tenant = script("req.set_header('X-Tenant', 'own')");

    for other in [
        "{type: Reroute, reroute: {pattern: '^/a', path: /b}}",
        "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [418], path: /b}]}}, \
         {type: DirectResponse, directResponse: {status: 418}}",
    ] {
        let first = format!("{{matches: [{{path: {{value: /a}}}}], filters: [{tenant}, {other}]}}");
        let outcome = Gateway::new(&[&first, &rule(&[])], "").get("/a", &["X-Tenant: forged"]);

        assert_eq!(
            (outcome.target(), outcome.forwarded_header("x-tenant")),
            (Some("/b"), Some("own"))
        );
    }
}

#[test]
fn errors_of_scripts_get_pages_and_routes() {
    let page = "{type: ErrorPages, errorPages: {pages: [{statuses: [500], body: sorry}]}}";
    let failing = script("if req.get('path') == '/' then error('no') end");
    assert_eq!(Gateway::with_filters(&[&failing, page]).get("/", &[]).body(), "sorry");

    let routes = "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [500], path: /sorry}]}}";
    let routed = Gateway::with_filters(&[&failing, routes]).get("/", &[]);
    assert_eq!((routed.status(), routed.target()), ("500", Some("/sorry")));

    let busy =
        script("if req.get('path') == '/' then req.respond(500, nil, {['Retry-After'] = 5}) end");
    let routed = Gateway::with_filters(&[&busy, routes]).get("/", &[]);
    assert_eq!((routed.header("Retry-After"), routed.target()), (Some("5"), Some("/sorry")));
}

#[test]
fn the_cache_shares_no_response_that_a_script_has_made_personal() {
    let cache = "{type: Cache, cache: {ignoreQuery: true, ignoreRemovedHeaders: true}}";
    let copy =
        "{type: HeaderTemplate, headerTemplate: {request: [{name: A, value: '${var:user}'}]}}";
    let named = format!(
        "{{name: named, filters: [{{type: RequestOptions, requestOptions: {{visibility: Named}}}}, {cache}], {BACKEND}}}"
    );

    for (effect, fetches) in [
        ("req.set_var('unused', user)", [1, 0, 0]),
        ("req.set_header('X-User', user)", [1, 1, 0]),
        ("if user == 'bob' then req.remove_header('X-Other') end", [1, 1, 0]),
        ("req.set_path('/' .. user)", [1, 1, 0]),
        ("req.set_query({user = user})", [1, 1, 0]),
        ("req.set_var('user', user)", [1, 1, 0]),
        ("req.get('query:name')", [1, 1, 0]),
        ("req.set_header('X-User', user) req.reroute('named')", [1, 1, 0]),
        ("req.get('header:Authorization') req.remove_header('Authorization')", [1, 1, 1]),
    ] {
        let filter = lua(&format!(
            "request: \"local user = req.get('header:X-Name') {effect}\", \
             response: \"res.set_header('X-For', req.get('header:X-Name'))\""
        ));
        let mut gateway = Gateway::new(&[&rule(&[&filter, copy, cache]), &named], "");
        gateway.backend_response = CACHEABLE.into();

        let counts = ["ann", "bob", "ann"].map(|user| {
            let name = format!("X-Name: {user}");
            let headers = [&*name, "Authorization: secret"];
            let count = 1 + usize::from(effect.contains("Authorization"));

            let outcome = gateway.get(&format!("/?name={user}"), &headers[..count]);
            assert!(outcome.header("x-for").is_none_or(|it| it == user), "{effect}");
            outcome.forwarded.len()
        });
        assert_eq!(counts, fetches, "{effect}");
    }
}

#[test]
fn a_response_script_runs_once_after_a_reroute() {
    let marking = |name: &str| {
        lua(&format!("response: \"res.add_header('X-Lua', '{name}' .. req.get('path'))\""))
    };
    let first = marking("first");
    let second = rule(&[&marking("second")]);

    for other in [
        "{type: Reroute, reroute: {pattern: '^/a', path: /b}}",
        "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [418], path: /b}]}}, \
         {type: DirectResponse, directResponse: {status: 418}}",
        &script("req.set_path('/b') req.reroute()"),
    ] {
        let moving = format!("{{matches: [{{path: {{value: /a}}}}], filters: [{first}, {other}]}}");

        let plain = Gateway::new(&[&moving, &rule(&[])], "").get("/a", &[]);
        assert_eq!(plain.header("x-lua"), Some("first/a"), "{other}");

        let both = Gateway::new(&[&moving, &second], "").get("/a", &[]).response;
        assert!(both.contains("X-Lua: first/a\r\nX-Lua: second/b\r\n"), "{both}");
    }

    let to_itself = "{type: Reroute, reroute: {pattern: '^/a', path: /b}}";
    let mut gateway = Gateway::with_filters(&[&first, to_itself]);
    for path in ["/a", "/b"] {
        let outcome = gateway.get(path, &[]);
        assert_eq!(outcome.response.matches("X-Lua").count(), 1, "{}", outcome.response);
        assert_eq!(outcome.header("x-lua"), Some("first/b"));
    }
}
