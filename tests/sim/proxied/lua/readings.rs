//! Scripts that pass the path to commands, and requests with another spelling of a path.

use super::{Gateway, rule, script};

#[test]
fn a_lookup_by_path_is_repeated_for_the_resolved_path() {
    let mut gateway = Gateway::with_filters(&[&script(
        "redis.call('INCR', 'n') \
         if redis.call('SISMEMBER', 'closed', req.get('path')) == 1 then req.respond(401) end",
    )]);
    gateway.redis("SADD closed /x@y /admin");

    for (target, status) in [
        ("/a%40b", "200"),
        ("//a;b%2Fc", "200"),
        ("/x@y", "401"),
        ("/x%40y", "403"),
        ("//admin", "403"),
        ("/admin;a=b", "403"),
    ] {
        assert_eq!(gateway.get(target, &[]).status(), status, "{target}");
    }
    assert_eq!((gateway.redis("GET n").as_str(), gateway.waiting()), ("$1\r\n6", 0));
}

#[test]
fn a_write_by_path_passes_only_if_no_decision_can_depend_on_it() {
    for (source, status) in [
        ("redis.call('INCR', path) redis.call('EXPIRE', path, 60)", "200"),
        ("if redis.call('INCR', path) > 1 then req.respond(429) end", "403"),
        ("if redis.call('GET', path) then req.respond(410) end redis.call('INCR', path)", "403"),
    ] {
        let filter = script(&format!("local path = req.get('path') {source}"));
        let mut gateway = Gateway::with_filters(&[&filter]);

        assert_eq!(gateway.get("/a%40b", &[]).status(), status, "{source}");
        assert_eq!(gateway.redis("MGET /a%40b /a@b"), "*2\r\n$1\r\n1\r\n$-1", "{source}");
    }
}

#[test]
fn a_second_run_has_the_steps_of_the_first() {
    let mut gateway = Gateway::with_filters(&[&script(
        "for n = 1, 1000000 do end if req.get('path') == '/admin' then req.respond(401) end",
    )]);

    assert_eq!(gateway.get("/a%40b", &[]).status(), "200");
    assert_eq!(gateway.get("//admin", &[]).status(), "403");
}

#[test]
fn a_write_by_path_cannot_hide_from_the_lookup_of_another_filter() {
    let count = script("redis.call('INCR', req.get('path'))");
    let check = script("if redis.call('GET', req.get('path')) == '9' then req.respond(429) end");
    let mut gateway = Gateway::with_filters(&[&count, &check]);

    assert_eq!(gateway.get("/a;1", &[]).status(), "403");
    assert_eq!(gateway.get("/a", &[]).status(), "200");
}

#[test]
fn a_reload_ends_a_second_run_that_waits() {
    let filter = script("if req.get('path') == '/a' then redis.call('GET', 'a') end");
    let mut gateway = Gateway::with_filters(&[&filter]);
    gateway.backend_response = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n".into();
    gateway.redis("CLIENT PAUSE 500 ALL");

    let client = gateway.scene.connect();
    gateway.scene.write(client, b"GET //a HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(gateway.waiting(), 1);

    gateway.reload(&[&rule(&[])]);
    gateway.scene.pass(1);
    assert_eq!((gateway.finish(client).status(), gateway.waiting()), ("200", 0));
}
