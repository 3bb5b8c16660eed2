//! Mirrored requests obey the balancing and the limits of their Service.

use driver::sim::Read;

use super::scene::Scene;
use super::silence::service;

/// Creates a node whose routes `/a` and `/b` mirror to the Services `a` and `b`, which never
/// respond.
fn scene(policy_of_a: &str) -> Scene {
    let rule = |name: &str| {
        format!(
            "  - matches: [{{path: {{value: /{name}}}}}]\n    backendRefs: [{{name: app, port: 80}}]\n    \
             filters: [{{type: RequestMirror, requestMirror: {{backendRef: {{name: {name}, port: 80}}}}}}]\n"
        )
    };
    let documents = [
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r}\nspec:\n  rules:\n",
        &rule("a"),
        &rule("b"),
        &service("app", 1, "round-robin", ""),
        &service("a", 2, "consistent-hash", &format!("hashKey: 'header:x-user', {policy_of_a}")),
        &service("b", 3, "round-robin", ""),
    ];
    Scene::configured(&documents.concat(), 1 << 20, 1)
}

/// Sends one request per user, and returns the addresses that received mirrored requests.
fn copies(scene: &mut Scene, path: &str, users: usize) -> Vec<String> {
    for user in 0..users {
        let client = scene.connect();
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nx-user: {user}\r\n\r\n");
        scene.write(client, request.as_bytes());
    }
    let connects = std::iter::from_fn(|| scene.0.net.borrow_mut().next_connect());
    connects.map(|(_, to)| to.ip().to_string()).filter(|ip| !ip.starts_with("127.0.1.")).collect()
}

#[test]
fn copies_follow_the_hash_key() {
    let mut scene = scene("");
    let first = copies(&mut scene, "/a", 20);
    assert!(["127.0.2.1", "127.0.2.2"].iter().all(|ip| first.iter().any(|it| it == ip)));
    assert_eq!(copies(&mut scene, "/a", 20), first);
}

#[test]
fn copies_above_the_concurrency_limit_are_dropped() {
    let mut scene = scene("circuitBreaker: {maxParallelRequests: 2}");
    assert_eq!(copies(&mut scene, "/a", 5).len(), 2);
    scene.pass(20);
    while scene.0.net.borrow_mut().next_connect().is_some() {}
    assert_eq!(copies(&mut scene, "/a", 5).len(), 2, "the permits have returned");
}

#[test]
#[ignore = "ci: slow"]
fn a_stalled_mirror_leaves_room_for_others() {
    let mut scene = scene("");
    assert_eq!(copies(&mut scene, "/a", 270).len(), 256);
    assert_eq!(copies(&mut scene, "/b", 5).len(), 5);
}

#[test]
fn the_connection_of_a_copy_with_ntlm_is_closed() {
    for (scheme, is_kept) in [("Basic", true), ("NTLM", false)] {
        let mut scene = scene("");
        let client = scene.connect();
        let request = format!("GET /b HTTP/1.1\r\nHost: a\r\nAuthorization: {scheme} YW5u\r\n\r\n");
        scene.write(client, request.as_bytes());

        let (mirror, _) = std::iter::from_fn(|| scene.0.net.borrow_mut().next_connect())
            .find(|(_, to)| to.to_string().starts_with("127.0.3."))
            .expect("a connection to the mirror");
        scene.0.net.borrow_mut().answer_connect(mirror, true);
        scene.settle();
        assert!(scene.read(mirror).0.starts_with(b"GET /b "));

        scene.write(mirror, b"HTTP/1.1 204 No Content\r\n\r\n");
        assert_eq!(scene.read(mirror).1 == Read::Open, is_kept, "{scheme}");
    }
}
