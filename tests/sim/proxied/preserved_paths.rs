//! The paths that backends get with `--preserve-path`.

use proxy::{ActiveInputs, EndpointRegistry};

use super::scene::Scene;

const ROUTES: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: plain}
spec: {hostnames: [plain.test], rules: [{backendRefs: [{url: 'http://127.0.1.1'}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: split}
spec:
  hostnames: [split.test]
  rules:
  - backendRefs: [{url: 'http://127.0.1.1'}]
  - {matches: [{path: {value: /admin}}], backendRefs: [{url: 'http://127.0.1.2'}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: rewritten}
spec:
  hostnames: [rewritten.test]
  rules:
  - filters:
    - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /public}}}
    backendRefs: [{url: 'http://127.0.1.1'}]
";

/// Returns the first line that the backend gets, or else that of the proxy's own response.
fn first_line(host: &str, path: &str) -> String {
    let config = documents::load_text("scene", ROUTES, 1).expect("valid routes").config;
    let inputs = ActiveInputs { preserves_paths: true, ..ActiveInputs::default() };
    let served = EndpointRegistry::new(1).activate_with(config, &[None], &inputs);
    let mut scene = Scene::serving(served.expect("a valid configuration"), 1 << 20, 1);

    let client = scene.connect();
    scene.write(client, format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes());

    let backend = scene.0.net.borrow_mut().next_connect().map(|(link, _)| link);
    if let Some(link) = backend {
        scene.0.net.borrow_mut().answer_connect(link, true);
        scene.settle();
    }

    let text = String::from_utf8(scene.read(backend.unwrap_or(client)).0).unwrap();
    text.lines().next().unwrap_or_default().to_owned()
}

#[test]
fn backends_get_the_received_spelling() {
    for (host, path) in [
        ("split.test", "/admin/a%2Eb%7E%2f"),
        ("plain.test", "/bucket/a%5C.%5Cb"),
        ("plain.test", "/fetch/a%2F..%2Fb"),
    ] {
        assert_eq!(first_line(host, path), format!("GET {path} HTTP/1.1"));
    }
}

#[test]
fn hidden_dots_are_rejected_where_the_path_matters() {
    for (host, path) in [
        ("split.test", "/a/..%2Fadmin"),
        ("rewritten.test", "/..%2Fsecret"),
        ("plain.test", "/a/..;/b"),
        ("plain.test", "/../b"),
    ] {
        assert_eq!(first_line(host, path), "HTTP/1.1 400 Bad Request", "{host}{path}");
    }
}
