//! Simulator tests of HTTP/2 clients with HTTP/1.1 backends.

use dataplane::http::Version;
use dataplane::http::h2::frame::{HEADERS, setting};
use driver::sim::Read;

use super::raw::{GET, POST, RawPeer, WINDOW, data, frame, headers, reset, window_update};
use super::versions::{VERSIONS, connected, connected_with};
use super::{ROUTE, accept, scene};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";

#[test]
fn a_request_is_downgraded_with_joined_cookies_and_chunks() {
    for version in VERSIONS {
        let (mut scene, client) = connected(version, "http");
        let head = headers(1, &format!("{POST} cookie=a=1 x=y cookie=b=2"), false);
        client.send(&mut scene, &[head, data(1, b"body", false), headers(1, "t=v", true)]);
        let backend = accept(&mut scene).unwrap();
        let request = String::from_utf8(scene.read(backend).0).unwrap();
        let via = if version == Version::Http3 { "3.0" } else { "2.0" };
        let start = format!(
            "POST / HTTP/1.1\r\nHost: a\r\nx: y\r\ncookie: a=1; b=2\r\nTransfer-Encoding: chunked\r\nVia: {via} corelane\r\n"
        );
        assert!(
            request.starts_with(&start)
                && request.ends_with("\r\n\r\n4\r\nbody\r\n0\r\nt: v\r\n\r\n"),
            "{request}"
        );
        scene.write(backend, OK);
        assert_eq!(client.receive(&mut scene), ["HEADERS 1 :status=200", "DATA 1 5 END"]);
    }
}

#[test]
fn a_stream_without_a_window_stalls_no_other_and_times_out() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[(setting::INITIAL_WINDOW_SIZE, 0)]);
    client.send(&mut scene, &[headers(1, GET, true), headers(3, GET, true), window_update(3, 5)]);
    while let Some(backend) = accept(&mut scene) {
        scene.write(backend, OK);
    }
    assert_eq!(
        client.receive(&mut scene),
        ["HEADERS 1 :status=200", "HEADERS 3 :status=200", "DATA 3 5 END"]
    );
    scene.pass(59);
    assert_eq!(client.receive(&mut scene), [""; 0]);
    scene.pass(3);
    assert_eq!(client.receive(&mut scene), ["RST 1 8", "GOAWAY 3 11", "EOF"]);
}

#[test]
fn a_reset_cancels_the_backend_and_a_truncated_response_resets_the_stream() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    client.send(&mut scene, &[headers(1, GET, true), headers(3, GET, true)]);
    let [first, second] = [(); 2].map(|()| accept(&mut scene).unwrap());
    client.send(&mut scene, &[reset(1, 8)]);
    assert_ne!(scene.read(first).1, Read::Open);
    scene.write(second, &OK[..OK.len() - 1]);
    scene.0.net.borrow_mut().finish(second);
    scene.settle();
    assert_eq!(client.receive(&mut scene), ["HEADERS 3 :status=200", "DATA 3 4", "RST 3 2"]);
}

#[test]
fn an_early_response_stops_the_upload_without_an_error() {
    for version in VERSIONS {
        let (mut scene, client) = connected(version, "http");
        client.send(&mut scene, &[headers(1, POST, false)]);
        let backend = accept(&mut scene).unwrap();
        scene.write(backend, b"HTTP/1.1 204 No Content\r\n\r\n");
        client.send(&mut scene, &[data(1, b"in flight", false), headers(1, "t=v", true)]);
        assert_eq!(client.receive(&mut scene), ["HEADERS 1 :status=204 END", "RST 1 0"]);
    }
}

#[test]
fn an_upload_of_known_length_is_discarded_before_it_is_reset() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    for stream in [1, 3] {
        client
            .send(&mut scene, &[headers(stream, &format!("{POST} content-length=999999"), false)]);
        let backend = accept(&mut scene).unwrap();
        scene.write(backend, b"HTTP/1.1 204 No Content\r\n\r\n");
        client.send(&mut scene, &vec![data(stream, &[0; 16_000], false); 10]);
        assert_eq!(client.receive(&mut scene), [format!("HEADERS {stream} :status=204 END")]);
    }
    client.send(&mut scene, &[data(1, b"", true)]);
    assert!(client.receives_any(&mut scene), "curl 7.88 waits for a frame after its last one");
    scene.pass(8);
    assert_eq!(client.receive(&mut scene), ["RST 3 0"]);
}

#[test]
fn slow_and_idle_clients_time_out() {
    let mut scene = scene("http", WINDOW, 1);
    let [idle, slow_head, slow_body] = [(); 3].map(|()| RawPeer::client(&mut scene, &[]));
    slow_head.send(&mut scene, &[frame(HEADERS, 0, 1, b"\x82")]);
    slow_body.send(&mut scene, &[headers(1, POST, false)]);
    accept(&mut scene).unwrap();
    scene.pass(11);
    assert_eq!(slow_head.receive(&mut scene), ["GOAWAY 0 11", "EOF"]);
    assert_eq!(slow_body.receive(&mut scene)[0], "HEADERS 1 :status=408");
    scene.pass(63);
    assert_eq!(idle.receive(&mut scene), [""; 0]);
    scene.pass(2);
    assert_eq!(idle.receive(&mut scene), ["GOAWAY 0 0", "EOF"]);
}

#[test]
fn the_rate_of_uploads_is_judged_for_the_connection() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    client.send(&mut scene, &[1, 3, 5].map(|stream| headers(stream, POST, false)));
    while accept(&mut scene).is_some() {}

    for _ in 0..11 {
        client.send(&mut scene, &[data(1, &[0; 4_000], false), data(3, b"x", false)]);
        scene.pass(5);
    }
    assert_eq!(client.receive(&mut scene), [""; 0]);

    scene.pass(6);
    let mut responses = client.receive(&mut scene);
    responses.retain(|frame| frame.starts_with("HEADERS"));
    assert_eq!(responses, ["HEADERS 5 :status=408"], "only the silent stream");
}

#[test]
fn a_shutdown_serves_the_streams_in_flight() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    scene.0.drain();
    scene.pass(1);
    assert_eq!(client.receive(&mut scene), ["GOAWAY 2147483647 0", "PING"]);
    client.send(
        &mut scene,
        &[headers(1, GET, true), frame(6, 1, 0, b"shutdown"), headers(3, GET, true)],
    );
    let backend = accept(&mut scene).unwrap();
    scene.write(backend, OK);
    assert_eq!(
        client.receive(&mut scene),
        ["GOAWAY 1 0", "HEADERS 1 :status=200", "DATA 1 5 END", "EOF"]
    );
}

#[test]
#[ignore = "ci: slow"]
fn the_hundredth_stream_can_be_used_again_and_again() {
    let route = ROUTE.replace("backendRefs", "timeouts: {request: 0s}, backendRefs");

    for version in VERSIONS {
        let (mut scene, client) = connected_with(version, &route, "http");
        let mut backend = 0;
        for index in 0..100 {
            client.send(&mut scene, &[headers(2 * index + 1, GET, true)]);
            backend = accept(&mut scene).unwrap();
        }

        for stream in [199, 201, 203] {
            scene.write(backend, OK);
            assert_eq!(client.receive(&mut scene)[0], format!("HEADERS {stream} :status=200"));

            client.pass(&mut scene, 1);
            client.send(&mut scene, &[headers(stream + 2, GET, true)]);
        }
    }
}
