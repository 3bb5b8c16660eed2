//! Tests HTTP/2 flow control between the streams of one connection.

use dataplane::http::h2::frame::{self, FrameHeader, HEADER_LEN, MAX_PAYLOAD, setting};

use super::raw::{GET, POST, RawPeer, WINDOW, data, headers, window_update};
use super::{Scene, accept, scene};

/// Sends `frames` full DATA frames on a stream. Returns the largest window update for it.
fn transfer(scene: &mut Scene, from: &RawPeer, to: usize, stream: u32, frames: usize) -> u32 {
    let mut largest = 0;
    for _ in 0..frames {
        from.send(scene, &[data(stream, &[0; MAX_PAYLOAD], false)]);
        scene.read(to);
        let bytes = scene.read(from.link).0;
        let mut rest = &bytes[..];
        while let Some((header, tail)) = rest.split_first_chunk::<HEADER_LEN>() {
            let header = FrameHeader::parse(header);
            if (header.kind, header.stream.0) == (frame::WINDOW_UPDATE, stream) {
                largest = largest.max(u32::from_be_bytes(tail[..4].try_into().unwrap()));
            }
            rest = &tail[header.len..];
        }
    }
    largest
}

#[test]
fn quiet_downloads_leave_window_growth_to_new_streams() {
    let mut scene = scene("grpc", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]);
    let mut requests: Vec<_> = (0..12).map(|n| headers(2 * n + 1, GET, true)).collect();
    requests.push(window_update(0, 1 << 30));
    client.send(&mut scene, &requests);
    let backend = RawPeer::backend(&mut scene, &[]);
    for stream in (1..24).step_by(2) {
        backend.send(&mut scene, &[headers(stream, ":status=200", false)]);
        assert!(transfer(&mut scene, &backend, client.link, stream, 40) > 512 << 10, "{stream}");
        scene.pass(1);
    }
}

#[test]
fn quiet_uploads_leave_window_growth_to_new_streams() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    for stream in (1..24).step_by(2) {
        client.send(&mut scene, &[headers(stream, POST, false)]);
        let backend = accept(&mut scene).unwrap();
        assert!(transfer(&mut scene, &client, backend, stream, 40) > 512 << 10, "{stream}");
        scene.pass(1);
    }
}

#[test]
fn a_body_avoids_a_connection_whose_window_is_used_up() {
    let mut scene = scene("grpc", WINDOW, 1);
    let uploader = scene.connect();
    let head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 900000\r\n\r\n";
    scene.write(uploader, &[&head[..], &[0; 100_000]].concat());
    let stalled = RawPeer::backend(&mut scene, &[]);
    stalled.receive(&mut scene);
    let client = RawPeer::client(&mut scene, &[]);
    client.send(&mut scene, &[headers(1, GET, true), headers(3, POST, false), data(3, b"a", true)]);
    assert_eq!(stalled.receive(&mut scene), ["HEADERS 3 :path=/ END"]);
    let other = RawPeer::backend(&mut scene, &[]);
    assert_eq!(other.receive(&mut scene), ["HEADERS 1 :path=/", "DATA 1 1 END"]);
}
