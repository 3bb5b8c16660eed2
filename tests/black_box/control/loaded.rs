//! The admin pages `/config` and `/routes`, as text and as JSON.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use support::http_node::Folder;
use support::{Node, Options, eventually, http, tools};

const DOCUMENTS: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  hostnames: [shop.example.com]
  rules:
  - matches:
    - path: {type: Exact, value: /cart}
      method: POST
      headers: [{name: Authorization, value: Basic aGlkZGVu}]
    backendRefs: [{name: shop, port: 80, weight: 3}, {name: empty, port: 80}]
  - backendRefs: [{name: shop, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: empty}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: [{addresses: [127.0.0.1]}]
ports: [{port: 1}]
";

#[track_caller]
fn page(node: &Node, path: &str) -> String {
    let (status, _, body) = http::get(node.admin, path);
    assert_eq!(status, 200, "{path}: {body}");
    assert!(!body.contains("aGlkZGVu"), "a secret: {body}");
    body
}

#[track_caller]
fn json(node: &Node, path: &str) -> Value {
    let body = page(node, &format!("{path}?format=json"));
    serde_json::from_str(&body).unwrap_or_else(|reason| panic!("{reason}: {body}"))
}

/// `/config` and `/routes` show the active configuration as text and as JSON, and reflect a reload.
#[test]
fn pages_show_the_active_configuration() {
    let dir = Folder::new();
    let file = dir.0.join("shop.yaml");
    fs::write(&file, DOCUMENTS).expect("write the documents");
    let flags = Options::driver("epoll").arg("--config").arg(file.to_str().expect("text"));
    let node = Node::start_with(flags.arg("--proxy").arg("http://127.0.0.1:2"));
    let loaded = json(&node, "/config");
    assert_eq!(loaded["generation"], 1);
    assert_eq!(loaded["documents"][1]["document"]["metadata"]["name"], "shop");
    assert_eq!(loaded["documents"][1]["source"], format!("{}:14:1", file.display()));

    let routes = json(&node, "/routes");
    let expect = json!({
        "listener": node.http[0].to_string(),
        "protocol": "http",
        "host": "shop.example.com",
        "path": "/cart",
        "pathType": "Exact",
        "method": "POST",
        "headers": [{"name": "authorization", "value": "***"}],
        "queryParams": [],
        "route": "default/shop",
        "rule": "0",
        "limits": [],
        "backends": [
            {"name": "default/shop:80", "weight": 3,
             "endpoints": [{"address": "127.0.0.1:1", "state": "ready"}]},
            {"name": "default/empty:80", "weight": 1, "endpoints": []},
        ],
    });
    assert_eq!(routes["routes"][0], expect);
    let hosts: Vec<_> = (0..3).map(|n| routes["routes"][n]["host"].clone()).collect();
    assert_eq!(hosts, ["shop.example.com", "shop.example.com", "*"], "as requests are compared");

    // Nothing listens on this backend's port, so these requests get it ejected.
    for _ in 0..10 {
        http::get(node.http[0], "/");
    }
    let table = page(&node, "/routes");
    assert!(table.lines().any(|line| line.ends_with("127.0.0.1:2 ejected")), "{table}");

    // The text form of /config is itself a valid configuration.
    let saved = dir.0.join("saved.yaml");
    fs::write(&saved, page(&node, "/config")).expect("save it");
    let mut validate = std::process::Command::new(support::node::binary());
    let output = tools::run(validate.arg("validate").arg(&saved), Duration::from_secs(10));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    fs::write(&file, DOCUMENTS.replace("/cart", "/basket")).expect("change the documents");
    node.signal(Signal::HUP);
    eventually("the change is in force", Duration::from_secs(10), || {
        json(&node, "/config")["generation"] == 2
    });
    assert!(page(&node, "/config").contains("/basket"));
    assert!(page(&node, "/routes").contains("/basket (exact)"));
}

#[test]
fn format_is_chosen_by_query_or_accept_header() {
    let node = Node::start("epoll");
    assert!(page(&node, "/routes").contains("--proxy"), "says how to add a route");
    assert_eq!(json(&node, "/routes")["routes"], json!([]));
    assert_eq!(http::get(node.admin, "/routes?format=xml").0, 400);
    let mut curl = std::process::Command::new("curl");
    curl.args(["-s", "-H", "Accept: application/json"])
        .arg(format!("http://{}/config", node.admin));
    let output = tools::run(&mut curl, Duration::from_secs(10)).stdout;
    let loaded: Value = serde_json::from_slice(&output).expect("JSON");
    assert_eq!(loaded["documents"], json!([]));
}
