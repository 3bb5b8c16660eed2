//! Responses to authenticated requests are only cached if they are `public`.

use serde_json::json;
use support::http_node::{Folder, reload};
use support::{Options, eventually};

use super::secrets::{USERS, basic, htpasswd};
use super::{Issuer, LIMIT, Mock, policy, response, routes, secret, send, start};

#[test]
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
