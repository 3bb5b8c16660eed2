//! Rate limits that depend on the caller, the method and the response.

use serde_json::json;
use support::commands::{must, refused};
use support::http_node::Folder;
use support::{Node, Options, eventually, http};

use super::{Issuer, LIMIT, Mock, policy, response, route, secret, send, start};
use crate::control::limits::post;

fn statuses<const N: usize>(node: &Node, request: &str, header: &str) -> [u16; N] {
    [(); N].map(|()| send(node.http[0], request, &[header]).status)
}

#[test]
#[ignore = "ci: needs Python"]
fn limits_apply_by_claim_consumer_and_network() {
    let issuer = Issuer::start(&json!({
        "ann": {"sub": "ann", "plan": "free"},
        "ben": {"sub": "ben", "plan": "free"},
        "cy": {"sub": "cy", "plan": "paid", "org": 7},
        "dee": {"sub": "dee", "plan": "paid", "org": 7},
        "eve": {"sub": "eve", "plan": "paid"},
        "new": {"sub": "new"},
    }));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let limits = "limits: [{name: banned, rate: 0, cost: {byMethod: {GET: 0}}, when: {consumer: [eve, mallory]}}, \
        {name: network, rate: 0, when: {client.address: [192.0.2.0/24, '2001:db8::/32']}}, \
        {name: free, rate: 2, period: 1000h, key: [client.consumer], when: {claim:plan: [free, '']}}, \
        {name: paid, rate: 7, period: month, algorithm: fixedWindow, key: [claim:org], when: {claim:plan: paid}, \
         cost: {byMethod: {POST: 5, OPTIONS: 0}}}]";
    let documents = route(&backend)
        + &policy("AuthPolicy", &issuer.method())
        + &policy("RateLimitPolicy", limits);
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = start(&dir, options.arg("--trusted-proxy").arg("127.0.0.1"), &documents);
    for name in ["ann", "ben", "new"] {
        assert_eq!(statuses(&node, "GET /", &issuer.bearer(name)), [200, 200, 429], "{name}");
    }
    assert_eq!(
        send(node.http[0], "GET /", &[&issuer.bearer("cy"), "X-Forwarded-For: 192.0.2.9"]).status,
        429
    );
    assert_eq!(statuses(&node, "POST /", &issuer.bearer("cy")), [200, 429]);
    assert_eq!(statuses(&node, "GET /", &issuer.bearer("dee")), [200, 200, 429]);
    assert_eq!(statuses(&node, "OPTIONS /", &issuer.bearer("dee")), [200]);
    let blocked = send(node.http[0], "GET /", &[&issuer.bearer("eve")]);
    assert_eq!((blocked.status, blocked.field("retry-after")), (429, None));
    eventually("limit top names the consumer", LIMIT, || {
        statuses(&node, "GET /", &issuer.bearer("ann")) == [429]
            && must(node.admin, &["limit", "top"]).contains("free:ann")
    });
    assert!(must(node.admin, &["limit", "get", "paid", "7"]).contains("0 of 7 left"));
}

/// Starts a backend that reports a request's rate limit cost. The path gives the cost, and whether
/// to report it in a header, a trailer or the body.
fn model() -> Mock {
    Mock::start(|head| {
        assert_eq!(http::header(head, "accept-encoding"), Some("identity"), "{head}");
        let words: Vec<_> = head.split([' ', '/']).collect();
        let usage = format!(
            "{{\"text\":\"{}\",\"usage\":{{\"total_tokens\":{}}}}}",
            "x".repeat(300_000),
            words[3]
        );
        match words[2] {
            "header" => response(200, &format!("X-Tokens-Used: {}\r\n", words[3]), ""),
            "trailer" => format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX-Tokens-Used: {}\r\n\r\n",
                words[3]
            ),
            "brotli" => response(200, "Content-Encoding: br\r\n", &usage),
            "json" => response(200, "Content-Type: application/json\r\n", &usage),
            _ => {
                let events = format!(
                    "data: {{\"usage\":{{\"total_tokens\":0}}}}\n\ndata: {usage}\n\ndata: [DONE]\n\n"
                );
                response(200, "Content-Type: text/event-stream\r\n", &events)
            }
        }
    })
}

fn responses_report_their_cost(driver: &str) {
    let (dir, backend) = (Folder::new(), model());
    let limit = |name: &str, source: &str| {
        format!(
            "{{name: {name}, rate: 100, period: 1000h, key: [client.consumer], chargeAfter: {{{source}}}}}"
        )
    };
    let limits =
        [limit("body", "jsonField: usage.total_tokens"), limit("head", "header: X-Tokens-Used")]
            .join(", ");
    let ways = [("header", "head"), ("trailer", "head"), ("json", "body"), ("events", "body")];
    let documents = route(&backend)
        + &policy("AuthPolicy", "apiKey: {secretRef: {name: keys}, header: Authorization}")
        + &secret(
            "keys",
            &ways.iter().map(|(way, _)| (*way, *way)).chain([("other", "other")]).collect(),
        )
        + &policy("RateLimitPolicy", &format!("limits: [{limits}]"));
    let node = start(&dir, Options::driver(driver), &documents);
    let left = |limit: &str, key: &str| {
        post(&node, "check", &json!({"limit": limit, "key": [key], "cost": 0})).1["remaining"]
            .clone()
    };
    for (way, limit) in ways {
        let headers = format!("Authorization: Bearer {way}\r\nAccept-Encoding: gzip");
        for (cost, expected) in [("60", 40), ("null", 40), ("5000", 0)] {
            assert_eq!(statuses(&node, &format!("GET /{way}/{cost}"), &headers), [200]);
            eventually(&format!("{way} leaves {expected}"), LIMIT, || left(limit, way) == expected);
        }
        let rejected = send(node.http[0], &format!("GET /{way}/1"), &[&headers]);
        let wait: u64 = rejected.field("retry-after").expect("a time").parse().expect("a number");
        assert!(
            rejected.status == 429 && wait > 49_000 * 3_600,
            "the debt of 49 budgets: {}",
            rejected.head
        );
    }
    assert_eq!(statuses(&node, "GET /brotli/1", "Authorization: Bearer other"), [502]);
    for _ in 0..2 {
        let charge = json!({"limit": "body", "key": ["app"], "cost": 300, "chargeAfter": true});
        assert_eq!(post(&node, "check", &charge).1["allowed"], true);
    }
    assert_eq!(post(&node, "check", &json!({"limit": "body", "key": ["app"]})).1["allowed"], false);
    assert!(refused(node.admin, &["limit", "get", "body"]).contains("has 1 value"));
}

on_any_driver!(responses_report_their_cost);

#[test]
fn a_limit_for_all_consumers_shows_no_api_key() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let limits = "limits: [{name: keyed, rate: 1, period: 1000h, key: [header:X-Key, method], when: {consumer: '*'}}]";
    let documents = route(&backend)
        + &policy("AuthPolicy", "optional: true, apiKey: {secretRef: {name: keys}, header: X-Key}")
        + &secret("keys", &[("ann", "top-secret")].into_iter().collect())
        + &policy("RateLimitPolicy", limits);
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = start(&dir, options, &documents);
    assert_eq!(statuses(&node, "GET /", "X: y"), [200, 200]);
    assert_eq!(statuses(&node, "GET /", "X-Key: top-secret"), [200, 429]);
    eventually("limit top masks the key", LIMIT, || {
        statuses(&node, "GET /", "X-Key: top-secret") == [429]
            && must(node.admin, &["limit", "top"]).contains("keyed:***:GET")
    });
}
