//! Responses to authenticated requests are only cached if they are `public`.

use serde_json::json;
use support::http_node::Folder;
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
        let node = start(
            &dir,
            Options::default(),
            &(routes(&rule) + &policy("AuthPolicy", &method) + &secrets),
        );
        let get = |request| send(node.http[0], request, &[&credentials]).status;
        eventually("the credentials are accepted", LIMIT, || get("GET /own") == 200);
        assert_eq!(["GET /own", "GET /public", "GET /public"].map(get), [200; 3]);
        assert_eq!(backend.heads().len(), 3, "{method}");
        assert_eq!(send(node.http[0], "GET /public", &[]).status, 401, "{method}");
    }
}
