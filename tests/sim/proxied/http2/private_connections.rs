//! Backend connections with NTLM: with HTTP/2 on either side, and at the limits of their pool.

use driver::sim::Read;

use super::raw::{GET, RawPeer, WINDOW, headers};
use super::versions::{VERSIONS, connected};
use super::{Scene, accept, scene};

const ANONYMOUS: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const LOGIN: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: NTLM YW5u\r\n\r\n";
const NO_CONTENT: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

fn login(stream: u32) -> Vec<u8> {
    headers(stream, &format!("{GET} authorization=NTLM~YW5u"), true)
}

/// Accepts an HTTP/1.1 backend connection, and reads its request.
fn accept_request(scene: &mut Scene) -> usize {
    let backend = accept(scene).expect("a new backend connection");
    assert!(scene.read(backend).0.starts_with(b"GET / HTTP/1.1\r\n"));
    backend
}

fn is_open(scene: &mut Scene, link: usize) -> bool {
    scene.read(link).1 == Read::Open
}

fn disconnect(scene: &mut Scene, client: usize) {
    scene.0.net.borrow_mut().reset(client, false);
    scene.settle();
}

#[test]
fn an_http2_client_keeps_its_http1_connection() {
    let mut scene = scene("http", WINDOW, 1);
    let user = RawPeer::client(&mut scene, &[]);
    user.send(&mut scene, &[login(1)]);
    let private = accept_request(&mut scene);
    scene.write(private, NO_CONTENT);

    let stranger = RawPeer::client(&mut scene, &[]);
    stranger.send(&mut scene, &[headers(1, GET, true)]);
    let shared = accept_request(&mut scene);
    scene.write(shared, NO_CONTENT);

    user.send(&mut scene, &[headers(3, GET, true)]);
    assert!(scene.read(private).0.starts_with(b"GET / "));
    scene.write(private, NO_CONTENT);

    disconnect(&mut scene, user.link);
    assert!(!is_open(&mut scene, private));
    assert!(is_open(&mut scene, shared));
}

#[test]
fn a_client_keeps_its_http2_connection() {
    let mut scene = scene("grpc", WINDOW, 1);
    let user = scene.connect();
    scene.write(user, LOGIN);
    let private = RawPeer::backend(&mut scene, &[]);
    assert_eq!(private.receive(&mut scene), ["HEADERS 1 :path=/ END"]);
    private.send(&mut scene, &[headers(1, ":status=204", true)]);

    let stranger = scene.connect();
    scene.write(stranger, ANONYMOUS);
    let shared = RawPeer::backend(&mut scene, &[]);
    assert_eq!(shared.receive(&mut scene), ["HEADERS 1 :path=/ END"]);

    scene.write(user, ANONYMOUS);
    assert_eq!(private.receive(&mut scene), ["HEADERS 3 :path=/ END"]);
    private.send(&mut scene, &[headers(3, ":status=204", true)]);

    disconnect(&mut scene, user);
    assert!(private.receive(&mut scene).iter().any(|frame| frame.starts_with("GOAWAY")));
    assert_eq!(shared.receive(&mut scene), [""; 0]);
}

#[test]
fn a_client_keeps_32_connections() {
    for version in VERSIONS {
        let (mut scene, user) = connected(version, "http");
        let mut backends = Vec::new();
        for n in 0..34 {
            user.send(&mut scene, &[login(2 * n + 1)]);
            backends.push(accept_request(&mut scene));
        }

        for backend in &backends {
            scene.write(*backend, NO_CONTENT);
        }

        assert_eq!(user.receive(&mut scene).len(), 34, "each request has its response");
        assert_eq!(backends.iter().filter(|backend| is_open(&mut scene, **backend)).count(), 32);
    }
}

#[test]
#[ignore = "all: slow"]
fn a_full_shard_closes_the_least_recently_used_connection() {
    let mut scene = scene("http", WINDOW, 1);
    let mut backends = Vec::new();
    for n in 0..1_025 {
        let user = scene.connect();
        scene.write(user, LOGIN);
        let backend = accept_request(&mut scene);
        scene.write(backend, NO_CONTENT);
        backends.push(backend);

        if n == 0 {
            scene.pass(1);
        }
    }

    assert!(!is_open(&mut scene, backends[0]));
    assert!(backends[1..].iter().all(|backend| is_open(&mut scene, *backend)));
}
