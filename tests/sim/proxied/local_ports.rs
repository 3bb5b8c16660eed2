//! A lack of local ports is the node's fault, and not that of an endpoint.

use super::scene::Scene;
use super::silence::service;

const ROUTE: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\n\
                     metadata: {name: r}\n\
                     spec: {rules: [{backendRefs: [{name: app, port: 80}]}]}\n";

/// Creates a node that routes all requests to a Service with two endpoints.
fn scene() -> Scene {
    let documents = format!("{ROUTE}{}", service("app", 1, "round-robin", ""));
    Scene::configured(&documents, 1 << 20, 1)
}

fn request(scene: &mut Scene) -> usize {
    let client = scene.connect();
    scene.write(client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    client
}

/// Fails the connects to the addresses that begin with `prefix`, and returns their number. Other
/// connects stay pending.
fn fail_connects(scene: &mut Scene, prefix: &str) -> usize {
    let mut failed = 0;
    loop {
        let next = scene.0.net.borrow_mut().next_connect();
        let Some((link, address)) = next else { return failed };

        if address.to_string().starts_with(prefix) {
            scene.0.net.borrow_mut().fail_connect_without_port(link);
            scene.settle();
            failed += 1;
        }
    }
}

#[test]
fn the_client_gets_503() {
    let mut scene = scene();
    let client = request(&mut scene);
    fail_connects(&mut scene, "127.");

    let response = String::from_utf8(scene.read(client).0).unwrap();
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("no_port"), "{response}");
}

#[test]
fn the_endpoint_is_not_ejected() {
    let mut scene = scene();
    for round in 0..20 {
        request(&mut scene);
        request(&mut scene);
        assert_eq!(fail_connects(&mut scene, "127.0.1.1:"), 1, "round {round}");
    }
}
