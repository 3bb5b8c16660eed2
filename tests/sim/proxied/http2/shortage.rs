//! Streams on a node whose memory ends: they fail alone, and their connection lives on.

use dataplane::http::Version;
use shards::room::with_source;

use super::raw::{GET, POST, RawPeer, WINDOW, data, headers};
use super::versions::{VERSIONS, connected};
use super::{accept, scene};
use crate::proxied::short_memory::{free_kib, refusals};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";

/// The reset with REFUSED_STREAM or H3_REQUEST_REJECTED.
fn refusal(version: Version, stream: u32) -> String {
    format!("RST {stream} {}", if version == Version::Http3 { 0x10b } else { 7 })
}

#[test]
fn a_new_stream_without_room_is_refused() {
    for version in VERSIONS {
        let (mut scene, client) = connected(version, "http");

        with_source(free_kib::<0>, || client.send(&mut scene, &[headers(1, GET, true)]));
        assert_eq!(client.receive(&mut scene), [refusal(version, 1)]);
        assert_eq!(refusals(&scene), 1);

        // Keys leave this much.
        with_source(free_kib::<10_000>, || {
            client.send(&mut scene, &[headers(3, GET, true)]);
            let backend = accept(&mut scene).unwrap();
            scene.write(backend, OK);
        });
        assert_eq!(client.receive(&mut scene), ["HEADERS 3 :status=200", "DATA 3 5 END"]);
    }
}

#[test]
fn a_burst_of_streams_leaves_room_for_the_responses_of_the_admitted_ones() {
    let mut scene = scene("http", WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);
    let burst: Vec<_> = (0..100).flat_map(|index| headers(2 * index + 1, GET, true)).collect();

    let frames = with_source(free_kib::<4_300>, || {
        client.send(&mut scene, &[burst]);
        while let Some(backend) = accept(&mut scene) {
            scene.write(backend, OK);
        }
        client.receive(&mut scene)
    });

    let served = frames.iter().filter(|frame| frame.ends_with(":status=200")).count();
    let refused = frames.iter().filter(|frame| frame.starts_with("RST")).count();
    assert!((30..50).contains(&served), "{frames:?}");
    assert_eq!(served + refused, 100);
    assert_eq!(refusals(&scene), refused as u64);
}

#[test]
fn only_a_large_response_fails_without_room() {
    for version in VERSIONS {
        let (mut scene, client) = connected(version, "grpc");
        client.send(&mut scene, &[headers(1, GET, true), headers(3, GET, true)]);
        let backend = RawPeer::backend(&mut scene, &[]);
        let large = format!(":status=204 set-cookie={}", "c".repeat(2_000));

        with_source(free_kib::<0>, || {
            backend.send(&mut scene, &[headers(1, ":status=204", true), headers(3, &large, true)]);
        });

        let mut heads = client.receive(&mut scene);
        heads.retain(|frame| frame.starts_with("HEADERS"));
        heads.sort();
        assert_eq!(heads, ["HEADERS 1 :status=204 END", "HEADERS 3 :status=503"]);
        assert_eq!(refusals(&scene), 1);
    }
}

#[test]
fn the_body_of_a_waiting_request_is_not_kept_without_room() {
    for version in VERSIONS {
        // The request waits for the SETTINGS of its backend.
        let (mut scene, client) = connected(version, "grpc");
        client.send(&mut scene, &[headers(1, POST, false)]);

        with_source(free_kib::<0>, || client.send(&mut scene, &[data(1, &[b'x'; 2_000], false)]));

        assert_eq!(client.receive(&mut scene)[0], "HEADERS 1 :status=503");
        assert_eq!(refusals(&scene), 1);
    }
}
