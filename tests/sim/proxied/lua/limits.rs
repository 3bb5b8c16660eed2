//! The limits that a filter sets, and its behaviour while the cache is unavailable.

use super::{BACKEND, Gateway, lua, rule};

/// Removes `Domain` from all cookies, and adds `Secure`.
const REWRITE_COOKIES: &str = "local lines = res.headers()['set-cookie'] \
    res.remove_header('Set-Cookie') \
    for _, line in ipairs(lines) do \
      local kept = {} \
      for part in line:gmatch('[^;]+') do \
        part = part:match('^%s*(.-)%s*$') \
        if not part:lower():find('^domain=') then kept[#kept + 1] = part end \
      end \
      res.add_header('Set-Cookie', table.concat(kept, '; ') .. '; Secure') \
    end";

#[test]
fn the_default_steps_suffice_to_rewrite_cookies() {
    let mut gateway = Gateway::with_filters(&[&lua(&format!("response: \"{REWRITE_COOKIES}\""))]);

    for (count, len) in [(20, 600), (4, 3_900)] {
        let line =
            format!("Set-Cookie: a={}; Path=/; Domain=a.test; HttpOnly\r\n", "v".repeat(len));
        gateway.backend_response = format!("HTTP/1.1 204 No Content\r\n{}\r\n", line.repeat(count));

        let response = gateway.get("/", &[]).response;
        assert_eq!(response.matches("v; Path=/; HttpOnly; Secure\r\n").count(), count);
    }
}

#[test]
fn a_filter_sets_its_steps_and_memory() {
    let counting = "\"for n = 1, 400000 do end\"";
    let allocating = "\"local s = ('x'):rep(9e6)\"";

    for (fields, status) in [
        (format!("request: {counting}"), "200"),
        (format!("request: {counting}, maxSteps: 390000"), "500"),
        (format!("response: {counting}"), "500"),
        (format!("response: {counting}, maxResponseSteps: 410000"), "200"),
        (format!("request: {allocating}"), "500"),
        (format!("request: {allocating}, maxMemory: 16mb"), "200"),
    ] {
        let mut gateway = Gateway::with_filters(&[&lua(&fields)]);
        assert_eq!(gateway.get("/", &[]).status(), status, "{fields}");
    }
}

/// A script that passes requests while the cache is unavailable, and guards `/admin`.
fn failing_open() -> Gateway {
    let mut gateway = Gateway::with_filters(&[&lua("failOpen: true, request: \"\
        if req.get('path'):find('^/admin') then req.respond(401) end \
        req.remove_header('X-Count') req.set_header('X-Count', redis.call('INCR', 'n'))\"")]);

    gateway.redis("CLIENT PAUSE 5000 WRITE");
    gateway
}

fn begin_get(gateway: &mut Gateway, target: &str) -> usize {
    let client = gateway.scene.connect();
    let request = format!("GET {target} HTTP/1.1\r\nHost: a\r\nX-Count: forged\r\n\r\n");
    gateway.scene.write(client, request.as_bytes());
    client
}

#[test]
fn an_outage_passes_requests_with_the_earlier_edits_and_checks() {
    let mut gateway = failing_open();

    for (target, status) in [("/a", "200"), ("//a", "200"), ("//admin", "403")] {
        let client = begin_get(&mut gateway, target);
        gateway.scene.pass(1);

        let outcome = gateway.finish(client);
        assert_eq!((outcome.status(), outcome.forwarded_header("x-count")), (status, None));
    }
    assert_eq!((gateway.runs("unavailable"), gateway.waiting()), (3, 0));

    gateway.scene.pass(5);
    assert_eq!(gateway.get("/a", &[]).forwarded_header("x-count"), Some("1"));
}

#[test]
#[ignore = "ci: slow"]
fn an_outage_also_passes_the_requests_that_have_queued() {
    let mut gateway = failing_open();
    let clients: Vec<_> = (0..270).map(|_| begin_get(&mut gateway, "/a")).collect();
    let guarded = begin_get(&mut gateway, "/admin");
    gateway.scene.pass(1);

    let forwarded = gateway.finish(clients[269]).forwarded;
    assert_eq!(forwarded.len(), 270);
    assert!(!forwarded.concat().contains("forged"));
    assert_eq!(gateway.finish(guarded).status(), "401");
}

#[test]
fn failing_open_passes_no_error_of_the_script() {
    for source in ["error('no')", "redis.call('INCR')", "while true do end"] {
        let filter = lua(&format!("failOpen: true, maxSteps: 5000, request: \"{source}\""));
        assert_eq!(Gateway::with_filters(&[&filter]).get("/", &[]).status(), "500", "{source}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_full_pool_is_no_outage() {
    let holding = "{type: Lua, lua: {user: default, timeout: 1m, \
                   request: \"if req.get('path') == '/hold' then redis.call('INCR', 'n') end\"}}";
    let checking = holding.replace("timeout: 1m", "failOpen: true");
    let hold_rule =
        format!("{{matches: [{{path: {{value: /hold}}}}], filters: [{holding}], {BACKEND}}}");
    let mut gateway = Gateway::new(&[&hold_rule, &rule(&[&checking])], "");

    gateway.redis("CLIENT PAUSE 9000 WRITE");
    for _ in 0..256 {
        begin_get(&mut gateway, "/hold");
    }
    let queued = begin_get(&mut gateway, "/");
    gateway.scene.pass(3);

    assert_eq!((gateway.finish(queued).status(), gateway.waiting()), ("503", 256));
}

#[test]
fn searching_cookies_is_charged_by_their_size() {
    let filter = lua("maxSteps: 50000, request: \"for n = 1, 20 do req.cookie('a') end\"");
    let mut gateway = Gateway::with_filters(&[&filter]);

    assert_eq!(gateway.get("/", &["Cookie: b=1"]).status(), "200");
    assert_eq!(gateway.get("/", &[&format!("Cookie: b={}", "1".repeat(8_000))]).status(), "500");
}
