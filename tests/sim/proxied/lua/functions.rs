//! The functions of scripts, their errors and their limits.

use super::{BACKEND, Gateway, OK, lua, rule, script};

#[test]
fn a_script_reads_the_request_and_the_cache() {
    let mut gateway = Gateway::with_filters(&[&lua(
        "request: \"local tenant = redis.call('GET', 'tenant:' .. req.get('host')) \
         if not tenant then return req.respond(404, 'unknown', {Link = {'a', 'b'}}) end \
         req.set_header('X-Tenant', tenant) req.remove_header('X-Secret') \
         req.set_header('X-Missing', req.get('header:None')) req.set_var('tenant', tenant)\", \
         response: \"res.set_header('X-Seen', table.concat({res.status, req.get('method'), \
         req.get('var:tenant') or '-', res.get('Content-Length') or '-'}, ' '))\"",
    )]);

    let unknown = gateway.get("/", &[]);
    assert_eq!((unknown.status(), unknown.body()), ("404", "unknown"));
    assert_eq!(unknown.header("x-seen"), Some("404 GET - -"));
    assert_eq!(unknown.header("content-type"), Some("text/plain; charset=utf-8"));
    assert!(unknown.response.contains("Link: a\r\nLink: b\r\n"), "{}", unknown.response);

    gateway.redis("SET tenant:site.test shop");
    let known = gateway.get("/", &["X-Secret: 1", "X-Missing: 1", "X-Tenant: forged"]);
    assert_eq!(known.header("x-seen"), Some("200 GET shop 2"));
    assert_eq!(known.forwarded_header("x-tenant"), Some("shop"));
    assert_eq!(known.forwarded_header("x-secret").or(known.forwarded_header("x-missing")), None);
    assert_eq!((gateway.runs("ok"), gateway.waiting()), (4, 0));
}

#[test]
fn text_of_a_client_stays_text() {
    let mut gateway = Gateway::with_filters(&[&script(
        "req.set_path('/files/' .. req.get('query:name')) req.set_query({q = req.get('query:name')}) \
         req.set_header('X-Note', req.get('query:note'))",
    )]);

    let encoded = gateway.get("/?name=a%20b%3F%26c%0D%0A", &[]);
    assert_eq!(encoded.target(), Some("/files/a%20b%3F&c%0D%0A?q=a%20b%3F%26c%0D%0A"));

    for (query, status) in
        [("name=../admin", "400"), ("name=%252e%252e/a", "400"), ("name=a&note=%0D%0AA:b", "500")]
    {
        let rejected = gateway.get(&format!("/?{query}"), &[]);
        assert_eq!((rejected.status(), rejected.target()), (status, None), "{query}");
    }
}

#[test]
fn errors_and_limits_end_only_their_request() {
    for source in [
        "error('no')",
        "secret = 1",
        "while true do pcall(function() while true do end end) end",
        "pcall(string.rep, 'x', 1e9)",
        "local s = 'x' while true do s = s .. s end",
        "for n = 1, 65 do pcall(redis.call, 'PING') end",
        "redis.call('SETRANGE', 'long', 9e6, 'x') pcall(redis.call, 'GET', 'long')",
        "redis.call('BLPOP', 'list', 0)",
        "redis.call('INCR')",
        "req.set_header('Content-Length', 1)",
        "req.respond(99)",
        "req.body()",
        "res.set_header('A', res.status)",
    ] {
        let guarded = format!("if req.get('path') == '/bad' then {source} end");
        let mut gateway = Gateway::with_filters(&[&script(&guarded)]);

        let failed = gateway.get("/bad", &[]);
        assert_eq!((failed.status(), failed.target()), ("500", None), "{source}");
        assert!(failed.body().contains("urn:corelane:lua_error"), "{source}");
        assert_eq!(gateway.get("/", &[]).body(), "ok", "{source}");
        assert_eq!((gateway.runs("error"), gateway.waiting()), (1, 0), "{source}");
    }
}

#[test]
fn a_failed_response_script_replaces_any_response() {
    let failing = lua("response: \"if req.get('header:X-Fail') then while true do end end\"");
    let cacheable = "HTTP/1.1 200 OK\r\nCache-Control: max-age=60\r\nContent-Length: 2\r\n\r\nok";
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";

    for (other, response, headers) in [
        ("{type: Compression}", OK, &[][..]),
        ("{type: Cache}", cacheable, &[]),
        ("{type: DirectResponse, directResponse: {body: ok}}", OK, &[]),
        ("{type: Compression}", switch, &["Connection: upgrade", "Upgrade: echo"]),
    ] {
        let mut gateway = Gateway::with_filters(&[&failing, other]);
        gateway.backend_response = response.into();

        for _ in 0..2 {
            let failed = gateway.get("/", &[headers, &["X-Fail: 1"]].concat());
            assert_eq!(failed.status(), "500", "{other}");
            assert!(failed.body().contains("urn:corelane:lua_error"), "{}", failed.response);
        }
        assert_eq!(gateway.scene.0.causes().collect::<Vec<_>>(), [("lua_error", 2)], "{other}");
    }
}

#[test]
fn commands_have_the_rights_of_their_user() {
    let source = "request: \"local reply = redis.pcall('SET', req.get('query:key'), 1) \
                  req.respond(200, reply.ok or reply.err)\"";
    let filter = format!("{{type: Lua, lua: {{user: gateway, {source}}}}}");
    let mut gateway = Gateway::with_filters(&[&filter]);
    let set = |gateway: &mut Gateway, key: &str| {
        gateway.get(&format!("/?key={key}"), &[]).body()[..2].to_owned()
    };

    assert_eq!(set(&mut gateway, "own"), "NO");
    gateway.redis("ACL SETUSER gateway on ~own +set");
    assert_eq!([set(&mut gateway, "own"), set(&mut gateway, "other")], ["OK", "NO"]);
    for change in ["ACL SETUSER gateway off", "ACL DELUSER gateway"] {
        gateway.redis(change);
        assert_eq!(set(&mut gateway, "own"), "NO", "{change}");
    }

    let mut anonymous = Gateway::with_filters(&[&format!("{{type: Lua, lua: {{{source}}}}}")]);
    assert!(anonymous.get("/?key=own", &[]).body().contains("needs a user"));
}

#[test]
#[ignore = "ci: slow"]
fn a_held_command_delays_no_other_and_ends_at_the_timeout() {
    let source =
        "if req.get('method') == 'POST' then redis.call('INCR', 'n') end redis.call('GET', 'n')";
    let mut gateway = Gateway::with_filters(&[&script(source)]);
    let post = |gateway: &mut Gateway| {
        let client = gateway.scene.connect();
        gateway.scene.write(client, b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        client
    };

    gateway.redis("CLIENT PAUSE 5000 WRITE");
    let held = post(&mut gateway);
    assert_eq!(gateway.get("/", &[]).body(), "ok");

    let leaving = post(&mut gateway);
    gateway.scene.0.net.borrow_mut().reset(leaving, true);
    gateway.scene.settle();
    assert_eq!((gateway.waiting(), gateway.runs("aborted")), (1, 1));

    gateway.scene.pass(2);
    assert_eq!(gateway.finish(held).status(), "503");
    gateway.scene.pass(5);
    assert_eq!((gateway.redis("GET n").as_str(), gateway.waiting()), ("$-1", 0));

    gateway.redis("CLIENT PAUSE 500 WRITE");
    let clients: Vec<_> = (0..300).map(|_| post(&mut gateway)).collect();
    assert_eq!(gateway.waiting(), 256);
    assert!(gateway.scene.0.proxy_count("http_lua_queued_requests", None) >= 44);

    gateway.scene.pass(1);
    assert_eq!(gateway.finish(clients[299]).forwarded.len(), 300);
    assert_eq!(gateway.redis("GET n"), "$3\r\n300");
}

#[test]
#[ignore = "ci: slow"]
fn the_held_commands_of_one_script_stop_no_other_script() {
    let writer = format!(
        "{{matches: [{{path: {{value: /write}}}}], filters: [{}], {BACKEND}}}",
        script("redis.call('INCR', 'n')")
    );
    let mut gateway = Gateway::new(&[&writer, &rule(&[&script("redis.call('GET', 'n')")])], "");

    gateway.redis("CLIENT PAUSE 500 WRITE");
    for _ in 0..260 {
        let client = gateway.scene.connect();
        gateway.scene.write(client, b"GET /write HTTP/1.1\r\nHost: a\r\n\r\n");
    }

    assert_eq!(gateway.get("/", &[]).body(), "ok");
    assert_eq!(gateway.waiting(), 256);

    // The queued requests of the other script begin as its reserved runs end.
    let readers: Vec<_> = (0..40).map(|_| gateway.scene.connect()).collect();
    for reader in &readers {
        gateway.scene.0.net.borrow_mut().write(*reader, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    }
    gateway.scene.settle();
    assert_eq!(gateway.finish(readers[39]).forwarded.len(), 40);
}

#[test]
fn a_reload_neither_skips_a_script_nor_repeats_a_write() {
    let count = script("redis.call('INCR', 'n')");
    let edited_count = script("redis.call('INCR', 'n') -- edited");
    let deny = script("req.respond(403)");
    let edited_deny = script("req.respond(403) -- edited");
    let other = script("req.set_header('X-A', 1)");

    let cases: [(&[&str], &[&str], &str); 7] = [
        (&[&count], &[&edited_count], "200"),
        (&[&count], &[&deny, &count], "403"),
        (&[&count, &deny], &[&deny], "403"),
        (&[&count, &deny], &[&deny, &other], "403"),
        (&[&count, &deny], &[&edited_deny], "503"),
        (&[&count, &deny], &[&edited_deny, &other], "503"),
        (&[&count], &[&other, &edited_count], "503"),
    ];
    for (old, new, status) in cases {
        let mut gateway = Gateway::with_filters(old);
        gateway.redis("CLIENT PAUSE 500 WRITE");
        let client = gateway.scene.connect();
        gateway.scene.write(client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n");

        gateway.reload(&[&rule(new)]);
        gateway.scene.pass(1);

        assert_eq!(gateway.finish(client).status(), status, "{old:?} to {new:?}");
        assert_eq!(gateway.redis("GET n"), "$1\r\n1", "{old:?} to {new:?}");
    }
}

#[test]
fn a_missing_value_removes_a_variable_and_cookies_stay_apart() {
    let filter =
        lua("request: \"req.set_var('a', 1) req.set_var('a', redis.call('GET', 'missing')) \
         req.set_header('X-Seen', tostring(req.get('var:a')) .. ' ' .. req.get('host'))\", \
         response: \"res.set_header('X-Second', res.get('Set-Cookie', 2)) \
         res.set_header('X-Third', res.get('Set-Cookie', 3))\"");
    let mut gateway = Gateway::with_filters(&[&filter]);
    gateway.backend_response =
        "HTTP/1.1 204 No Content\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n\r\n".into();

    let outcome = gateway.send("GET / HTTP/1.1\r\nHost: a.test.\r\n\r\n");
    assert_eq!(outcome.forwarded_header("X-Seen"), Some("nil a.test"));
    assert_eq!((outcome.header("X-Second"), outcome.header("X-Third")), (Some("b=2"), None));
}

#[test]
fn a_body_is_read_up_to_its_limit_and_forwarded() {
    let filter = lua("readBody: true, request: \"req.set_header('X-Body', '=' .. req.body())\"");
    let options = "{type: RequestOptions, requestOptions: {bufferBody: {maxSize: 8}}}";
    let post = |rest: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{rest}");

    let mut gateway = Gateway::with_filters(&[&filter]);
    assert_eq!(gateway.get("/", &[]).forwarded_header("x-body"), Some("="));
    let read =
        gateway.send(&post("Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"));
    assert_eq!(read.forwarded_header("x-body"), Some("=abc"));
    assert!(read.forwarded[0].ends_with("\r\n\r\nabc"), "{}", read.forwarded[0]);

    let mut limited = Gateway::new(&[&rule(&[options, &filter])], "");
    for long in [
        "Content-Length: 9\r\n\r\n123456789",
        "Transfer-Encoding: chunked\r\n\r\n9\r\n123456789\r\n0\r\n\r\n",
    ] {
        assert_eq!(limited.send(&post(long)).status(), "413", "{long}");
    }
}
