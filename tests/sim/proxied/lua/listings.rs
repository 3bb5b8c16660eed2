//! The functions that list headers, parameters and cookies, and what the cache learns of their reads.

use super::{Gateway, lua, script};

/// The text of an expression's value in a request script.
fn value_of(expression: &str, target: &str, headers: &[&str]) -> String {
    let source = format!("req.log('asked') req.respond(200, cjson.encode({expression}))");
    Gateway::with_filters(&[&script(&source)]).get(target, headers).body().to_owned()
}

#[test]
fn a_repeated_name_has_a_list() {
    let headers = ["X-A: 1", "x-a: 2", "X-B: 3", "Connection: X-Hop", "X-Hop: 4"];
    let expression =
        "{req.headers()['x-a'], req.headers()['x-b'], req.headers()['x-hop'] or false}";
    assert_eq!(value_of(expression, "/", &headers), r#"[["1","2"],"3",false]"#);

    let expression = "{req.parameters().a, req.parameters()['b c'], req.parameters().d}";
    assert_eq!(value_of(expression, "/?a=1&%61=%26&&b+c=x+y&d", &[]), r#"[["1","&"],"x y",""]"#);
    assert_eq!(value_of("req.parameters()", "/", &[]), "{}");

    let cookies = ["Cookie: xa=0; a=1=2;b", "Cookie: a=%33"];
    let expression = "{req.cookie('a'), req.cookies().a, req.cookie('b') or false}";
    assert_eq!(value_of(expression, "/", &cookies), r#"["1=2",["1=2","%33"],false]"#);
}

#[test]
fn a_response_script_lists_the_headers_that_the_client_will_get() {
    let mut gateway = Gateway::with_filters(&[&lua("response: \"res.remove_header('A') \
        res.add_header('B', req.cookie('c')) local all = res.headers() req.log('listed') \
        res.set_header('X-Seen', tostring(all.a) .. table.concat(all.b))\"")]);
    gateway.backend_response = "HTTP/1.1 204 No Content\r\nA: 1\r\nb: 2\r\n\r\n".into();

    assert_eq!(gateway.get("/", &["Cookie: c=3"]).header("x-seen"), Some("nil23"));
}

#[test]
fn a_listing_counts_as_a_read_for_the_cache() {
    let cache = "{type: Cache, cache: {ignoreQuery: [a], ignoreRemovedHeaders: true}}";
    let remove = "{type: RequestHeaderModifier, requestHeaderModifier: {remove: [X-A, Cookie]}}";

    for (read, other_target, other_header, is_shared) in [
        ("", "/?a=2", "X-A: 2", true),
        ("req.parameters()", "/?a=2", "X-A: 1", false),
        ("req.headers()", "/?a=1", "X-A: 2", false),
        ("req.headers()", "/?a=2", "X-A: 1", true),
        ("", "/?a=1", "Cookie: c=2", true),
        ("req.cookie('c')", "/?a=1", "Cookie: c=2", false),
        ("req.cookies()", "/?a=1", "Cookie: c=2", false),
    ] {
        let mut gateway =
            Gateway::with_filters(&[&script(&format!("{read} return")), remove, cache]);
        gateway.backend_response = "HTTP/1.1 200 OK\r\nCache-Control: public, max-age=60\r\n\
                                    Vary: X-A, Cookie\r\nContent-Length: 0\r\n\r\n"
            .into();

        gateway.get("/?a=1", &["X-A: 1"]);
        let second = gateway.get(other_target, &[other_header]);
        assert_eq!(second.forwarded.is_empty(), is_shared, "{read} {other_target} {other_header}");
    }
}
