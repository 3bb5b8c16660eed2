//! Trailers on their way from HTTP/2 to HTTP/1.1.

use super::raw::{POST, RawPeer, WINDOW, data, headers};
use super::{accept, scene};

#[test]
fn a_response_with_a_length_keeps_its_trailers_if_the_client_accepts_them() {
    for (te, framing, end) in [
        ("TE: trailers\r\n", "Transfer-Encoding: chunked", "2\r\nhi\r\n0\r\nsum: 7\r\n\r\n"),
        ("", "Content-Length: 2", "\r\n\r\nhi"),
    ] {
        let mut scene = scene("grpc", WINDOW, 1);
        let client = scene.connect();
        scene.write(client, format!("GET / HTTP/1.1\r\nHost: a\r\n{te}\r\n").as_bytes());
        let head = headers(1, ":status=200 content-length=2", false);
        let frames = [head, data(1, b"hi", false), headers(1, "sum=7", true)];
        RawPeer::backend(&mut scene, &[]).send(&mut scene, &frames);
        let response = String::from_utf8(scene.read(client).0).unwrap();
        assert!(response.contains(framing) && response.ends_with(end), "{response}");
        assert_eq!(response.contains("Content-Length"), te.is_empty(), "{response}");
    }
}

#[test]
fn a_request_with_a_length_keeps_the_trailers_that_it_announces() {
    let mut scene = scene("http", WINDOW, 1);
    let head = headers(1, &format!("{POST} content-length=2 trailer=sum"), false);
    let frames = [head, data(1, b"hi", false), headers(1, "sum=7", true)];
    RawPeer::client(&mut scene, &[]).send(&mut scene, &frames);
    let backend = accept(&mut scene).unwrap();
    let request = String::from_utf8(scene.read(backend).0).unwrap();
    assert!(request.ends_with("\r\n\r\n2\r\nhi\r\n0\r\nsum: 7\r\n\r\n"), "{request}");
    assert!(request.contains("chunked") && !request.contains("Content-Length"), "{request}");
}
