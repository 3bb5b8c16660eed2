//! Tests the translation of headers and trailers from HTTP/2 to HTTP/1.1.

use super::raw::{POST, RawPeer, WINDOW, data, headers};
use super::versions::{VERSIONS, connected};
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
    for version in VERSIONS {
        let (mut scene, client) = connected(version, "http");
        let head = headers(1, &format!("{POST} content-length=2 trailer=sum"), false);
        let frames = [head, data(1, b"hi", false), headers(1, "sum=7", true)];
        client.send(&mut scene, &frames);
        let backend = accept(&mut scene).unwrap();
        let request = String::from_utf8(scene.read(backend).0).unwrap();
        assert!(request.ends_with("\r\n\r\n2\r\nhi\r\n0\r\nsum: 7\r\n\r\n"), "{request}");
        assert!(request.contains("chunked") && !request.contains("Content-Length"), "{request}");
    }
}

#[test]
fn whitespace_around_values_is_trimmed() {
    let mut scene = scene("http", WINDOW, 1);
    RawPeer::client(&mut scene, &[])
        .send(&mut scene, &[headers(1, &format!("{POST} a=~b~"), true)]);
    let backend = accept(&mut scene).unwrap();
    assert!(String::from_utf8(scene.read(backend).0).unwrap().contains("\r\na: b\r\n"));

    let mut scene = super::scene("grpc", WINDOW, 1);
    let client = scene.connect();
    scene.write(client, b"GET / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n\r\n");
    let frames = [headers(1, ":status=200 a=b;~", false), headers(1, "c=d:~", true)];
    RawPeer::backend(&mut scene, &[]).send(&mut scene, &frames);
    let response = String::from_utf8(scene.read(client).0).unwrap();
    assert!(
        response.contains("\r\na: b;\r\n") && response.ends_with("c: d:\r\n\r\n"),
        "{response}"
    );
}

#[test]
fn a_list_of_addresses_as_authority_becomes_its_first_one() {
    for version in VERSIONS {
        for (authority, host) in [
            ("10.0.0.1:80,10.0.0.2:80", Some("10.0.0.1:80")),
            ("[::1]:80,[::2]:81", Some("[::1]:80")),
            ("10.0.0.1,10.0.0.2", Some("10.0.0.1")),
            ("a.test,b.test", None),
        ] {
            let (mut scene, client) = connected(version, "http");
            let head = headers(1, &POST.replace("=a", &format!("={authority}")), true);
            client.send(&mut scene, &[head]);
            let request =
                accept(&mut scene).map(|link| String::from_utf8(scene.read(link).0).unwrap());
            let line = request.as_ref().and_then(|request| request.lines().nth(1));
            assert_eq!(line.and_then(|line| line.strip_prefix("Host: ")), host);
        }
    }
}
