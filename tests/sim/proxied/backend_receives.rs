//! How the proxy receives from an HTTP/1 backend whose data comes in small pieces.

use driver::RECEIVE_BUFFER_BYTES;

use super::short_memory::{REQUEST, first_receive, request, scene};

#[test]
fn only_the_first_piece_of_an_incomplete_response_gets_a_quick_ack() {
    let mut scene = scene(1);
    let (client, backend) = request(&mut scene);

    scene.write(backend, b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc");
    assert!(scene.read(client).0.ends_with(b"abc"));
    assert_eq!(scene.0.net.borrow().quick_acks, 0);

    scene.write(client, REQUEST);
    assert!(scene.read(backend).0.starts_with(b"GET"));

    for piece in ["HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n", "a", "bc"] {
        scene.write(backend, piece.as_bytes());
        assert_eq!(scene.0.net.borrow().quick_acks, 1, "after {piece:?}");
    }
    assert!(scene.read(client).0.ends_with(b"abc"));
}

#[test]
fn a_tunnel_of_short_messages_ends_the_single_receives_of_its_new_connection() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: echo\r\n\r\n";

    let takes_several = |seed| {
        let mut scene = scene(seed);
        let (client, backend) = request(&mut scene);
        scene.write(backend, b"HTTP/1.1 204 No Content\r\n\r\n");

        scene.write(client, format!("GET / HTTP/1.1\r\nHost: a\r\n{UPGRADE}").as_bytes());
        scene.write(backend, format!("HTTP/1.1 101 Switching\r\n{UPGRADE}").as_bytes());
        for _ in 0..8 {
            scene.write(backend, b"ping");
            assert!(scene.read(client).0.ends_with(b"ping"));
        }

        first_receive(&mut scene, backend) > RECEIVE_BUFFER_BYTES
    };

    assert!((0..64).any(takes_several));
}
