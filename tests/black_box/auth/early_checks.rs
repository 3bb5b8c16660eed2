//! AccessPolicies and limits that apply before authentication.

use std::process::Command;

use serde_json::json;
use support::Options;
use support::commands::must;
use support::http_node::{Folder, reload};
use support::node::binary;
use support::tools;

use super::{LIMIT, Mock, policy, routes, secret, send, start};

#[test]
fn wrong_keys_are_limited_and_barred_addresses_learn_nothing() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let hide = "{type: ResponseHeaderModifier, responseHeaderModifier: {remove: [RateLimit]}}";
    let documents = |key: &str, rule: &str| {
        let limits = format!(
            "limits: [{{name: plan, rate: 1, period: 1000h, key: [client.consumer]}}, \
             {{name: guesses, rate: 4, period: 1000h, key: [{key}], beforeAuthentication: true}}]"
        );
        routes(&format!("{{backendRefs: [{{url: '{}'}}], filters: [{hide}]}}", backend.url()))
            + &policy("AuthPolicy", "apiKey: {secretRef: {name: keys}}")
            + &secret("keys", &json!({"ann": "a", "bob": "b"}))
            + &policy("RateLimitPolicy", &limits)
            + &policy("AccessPolicy", &format!("beforeAuthentication: true, rules: [{{{rule}}}]"))
    };
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let open = "addresses: [127.0.0.1]";
    let node = start(
        &dir,
        options.arg("--trusted-proxy").arg("127.0.0.1"),
        &documents("client.address", open),
    );
    let get = |key: &str, more| send(node.http[0], "GET /", &[&format!("X-Api-Key: {key}"), more]);
    assert_eq!(["a", "x"].map(|key| get(key, "X-Forwarded-For: 192.0.2.1").status), [403; 2]);
    let responses = ["a", "a", "x", "y", "z", "b"].map(|key| get(key, "A: b"));
    assert_eq!(responses.each_ref().map(|it| it.status), [200, 429, 401, 401, 429, 429]);
    for response in responses {
        let headers = ["ratelimit", "ratelimit-policy"].map(|name| response.field(name).is_some());
        assert_eq!(headers, [false, true], "{}", response.head);
    }
    assert!(must(node.admin, &["explain", "request", "GET", "http://shop.test/"]).contains("429"));
    for (key, rule) in [("client.consumer", open), ("client.address", "consumers: [ann]")] {
        dir.write("a.yaml", &documents(key, rule));
        assert!(!reload(&node), "{key} {rule}");
    }
}

#[test]
fn an_early_limit_cannot_use_a_header_of_forward_authentication() {
    let dir = Folder::new();
    let forward = "forward: {url: 'http://auth/', responseHeaders: [X-Org], consumerHeader: X-Id}";
    for (fields, is_valid) in [
        ("key: ['header:x-org'], beforeAuthentication: true", false),
        ("when: {'header:X-Id': ann}, beforeAuthentication: true", false),
        ("key: ['header:X-Other'], beforeAuthentication: true", true),
        ("key: ['header:X-Org']", true),
    ] {
        let documents = routes("{backendRefs: [{url: 'http://127.0.0.1:1'}]}")
            + &policy("AuthPolicy", forward)
            + &policy("RateLimitPolicy", &format!("limits: [{{name: a, rate: 1, {fields}}}]"));
        let file = dir.write("a.yaml", &documents);
        let output = tools::run(Command::new(binary()).arg("validate").arg(file), LIMIT);
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_reported = errors.contains("only known after authentication");
        assert_eq!((output.status.success(), is_reported), (is_valid, !is_valid), "{errors}");
    }
}
