//! Tests of `corelane explain request`.

use serde_json::{Value, json};
use support::Options;
use support::commands::{must, refused};
use support::http_node::Folder;

use super::{Issuer, Mock, consumer, policy, route, start};

#[test]
#[ignore = "ci: needs Python"]
fn a_request_is_explained_and_not_sent() {
    let issuer =
        Issuer::start(&json!({"ann": {"sub": "ann", "plan": "free"}, "ben": {"sub": "ben"}}));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let limits = "limits: [{name: free, rate: 2, period: 1000h, key: [client.consumer], when: {claim:plan: free}}, \
        {name: paid, rate: 9, when: {claim:plan: paid}}]";
    let documents = route(&backend)
        + &policy("AuthPolicy", &issuer.method())
        + &policy("AccessPolicy", "rules: [{action: Deny, paths: [/admin]}, {consumers: [ann]}]")
        + &policy("RateLimitPolicy", limits);
    let node = start(&dir, Options::default(), &documents);
    let (ann, url) = (issuer.bearer("ann"), format!("http://{}", node.http[0]));
    assert_eq!(consumer(&node, &[&ann]), "ann");
    let explain = |path: &str, header: &str| {
        must(node.admin, &["explain", "request", "GET", &format!("{url}{path}"), "-H", header])
    };
    let (listener, to) = (node.http[0], backend.server.at);
    let expected = format!(
        "\
listener        {listener}
route           HTTPRoute default/shop, rule 0: its path / is the most specific match for 127.0.0.1/cart
authentication  AuthPolicy default/api: jwt accepts the consumer 'ann'
                claims plan=free
access          AccessPolicy default/api: allowed by rules[1]
limits          free: takes 1 from the bucket free:ann, which has 1 of 2 left
                paid: does not apply, since claim:plan is not 'paid'
filters         HeaderTemplate: sets X-Consumer, X-Plan
backend         http://{to}: 1 of 1 endpoints ready ({to})
result          the request goes to http://{to}
"
    );
    assert_eq!([(); 2].map(|()| explain("/cart", &ann)), [&*expected; 2]);
    assert_eq!(consumer(&node, &[&ann]), "ann");
    let expired = super::bearer(&issuer.made["invalid"]["expired"]);
    let unknown = super::bearer(&issuer.made["unknownKeys"][0]);
    for (path, header, reason, result) in [
        ("/", "X: y", "the request has no credentials", "401 Unauthorized"),
        ("/", &expired, "the token has expired", "401 Unauthorized"),
        ("/", &unknown, "the key of the token is unknown", "401 Unauthorized"),
        ("/admin", &ann, "denied by rules[0]", "403 Forbidden"),
        ("//admin", &ann, "may read the path as /admin", "403 Forbidden"),
        ("/", &issuer.bearer("ben"), "denied by defaultAction", "403 Forbidden"),
        ("/", &ann, "0 of 2 left", "429 Too Many Requests"),
    ] {
        let text = explain(path, header);
        assert!(text.contains(reason) && text.contains(result) && !text.contains("eyJ"), "{text}");
    }
    assert_eq!((backend.heads().len(), issuer.fetches()), (2, 1));
    let json = must(node.admin, &["explain", "request", "GET", "https://shop.test/", "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&json).expect("JSON")["status"], 401);
    assert!(
        refused(node.admin, &["explain", "request", "GET", "/cart"]).contains("expected a URL")
    );
    assert!(
        refused(node.admin, &["explain", "request", "GET", &url, "-H", "x"]).contains("header 1")
    );
}
