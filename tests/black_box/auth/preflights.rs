//! CORS preflights carry no credentials, so limits that depend on the caller do not count them.

use serde_json::json;
use support::Options;
use support::commands::must;
use support::http_node::Folder;

use super::{Mock, policy, routes, secret, send, start};

#[test]
fn only_limits_that_need_no_caller_count_preflights() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let cors = "{type: CORS, cors: {allowOrigins: ['https://app.test']}}";
    let rule = format!("{{backendRefs: [{{url: '{}'}}], filters: [{cors}]}}", backend.url());
    let limits = [
        "key: [client.consumer]",
        "key: [client.consumer], algorithm: fixedWindow",
        "key: [client.consumer], algorithm: slidingLog",
        "key: [client.address, claim:org]",
        "key: [client.identity]",
        "key: [header:X-Api-Key]",
        "key: [header:X-Customer]",
        "when: {consumer: [ann, '']}",
        "when: {header:X-Customer: ''}",
    ];
    let limits = limits.iter().enumerate();
    let limits = limits.map(|(n, it)| format!("{{name: l{n}, rate: 1, period: 1000h, {it}}}, "));
    let limits =
        limits.collect::<String>() + "{name: origin, rate: 4, period: 1000h, key: [header:Origin]}";
    let documents = routes(&rule)
        + &policy("AuthPolicy", "apiKey: {secretRef: {name: keys}}")
        + &secret("keys", &json!({"ann": "k"}))
        + &policy("RateLimitPolicy", &format!("limits: [{limits}]"));
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = start(&dir, options, &documents);
    let (origin, method) = ("Origin: https://app.test", "Access-Control-Request-Method: GET");
    let preflight = |more| send(node.http[0], "OPTIONS /", &[origin, method, more]).status;
    let explain =
        ["explain", "request", "OPTIONS", "http://shop.test/", "-H", origin, "-H", method];
    assert!(must(node.admin, &explain).contains("l0: does not apply to a preflight"));
    let statuses = ["A: b", "A: b", "X-Api-Key: k", "X-Api-Key: k", "A: b"].map(preflight);
    assert_eq!(statuses, [200, 200, 200, 200, 429]);
    assert_eq!([(); 2].map(|()| send(node.http[0], "GET /", &["X-Api-Key: k"]).status), [200, 429]);
}
