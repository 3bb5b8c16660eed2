//! Runs a test's HTTP/2 frames over either multiplexed version.

use std::cell::RefCell;

use dataplane::http::Version;
use dataplane::http::h2::frame::{self, FrameHeader, HEADER_LEN, flag};
use dataplane::http::h2::hpack;
use dataplane::http::h3::{self, qpack};

use super::quic::{Part, QuicClient, quic_scene};
use super::raw::{RawPeer, WINDOW};
use super::{ROUTE, Scene, with_service};

pub(super) const VERSIONS: [Version; 2] = [Version::Http2, Version::Http3];

/// A client that takes HTTP/2 frames, and describes responses as [`RawPeer`] does.
pub(super) enum StreamClient {
    Http2(RawPeer),
    Http3(Box<RefCell<QuicClient>>),
}

/// Creates a node that routes all requests to a Service with `protocol`, and connects a client.
pub(super) fn connected(version: Version, protocol: &str) -> (Scene, StreamClient) {
    connected_with(version, ROUTE, protocol)
}

/// Like [`connected`], with the routes in `documents`.
pub(super) fn connected_with(
    version: Version,
    documents: &str,
    protocol: &str,
) -> (Scene, StreamClient) {
    let yaml = with_service(documents, protocol);

    if version == Version::Http3 {
        let mut scene = quic_scene(&yaml, WINDOW, 1);
        let client = QuicClient::connect(&mut scene, WINDOW as u32);
        (scene, StreamClient::Http3(Box::new(RefCell::new(client))))
    } else {
        let mut scene = Scene::configured(&yaml, WINDOW, 1);
        let client = RawPeer::client(&mut scene, &[]);
        (scene, StreamClient::Http2(client))
    }
}

impl StreamClient {
    /// Sends HEADERS and DATA frames.
    pub(super) fn send(&self, scene: &mut Scene, frames: &[Vec<u8>]) {
        let mut client = match self {
            Self::Http2(peer) => return peer.send(scene, frames),
            Self::Http3(client) => client.borrow_mut(),
        };

        // One at a time, since QUIC does not keep the order among streams.
        for bytes in frames {
            let (header, payload) = bytes.split_first_chunk::<HEADER_LEN>().unwrap();
            let header = FrameHeader::parse(header);

            let index = u64::from(header.stream.0 / 2);
            client.write(index, &translate(header.kind, payload), header.has(flag::END_STREAM));
            client.settle(scene);
        }
    }

    pub(super) fn receive(&self, scene: &mut Scene) -> Vec<String> {
        let mut client = match self {
            Self::Http2(peer) => return peer.receive(scene),
            Self::Http3(client) => client.borrow_mut(),
        };
        client.settle(scene);

        let mut lines: Vec<String> = Vec::new();
        let mut previous = None;
        for (index, part) in client.take_parts() {
            let stream = 2 * index + 1;
            match part {
                Part::Headers(text) => {
                    lines.push(format!("HEADERS {stream}{}", main_fields(&text)))
                }
                Part::Data(bytes) => lines.push(format!("DATA {stream} {}", bytes.len())),
                Part::End => match lines.last_mut().filter(|_| previous == Some(index)) {
                    Some(line) => line.push_str(" END"),
                    None => lines.push(format!("DATA {stream} 0 END")),
                },
                Part::Reset(code) => lines.push(format!("RST {stream} {code}")),
            }
            previous = Some(index);
        }
        lines.extend(client.stopped.drain(..).map(|index| format!("RST {} 0", 2 * index + 1)));
        lines
    }

    /// Lets time pass, in which an HTTP/3 client acknowledges what arrives.
    pub(super) fn pass(&self, scene: &mut Scene, seconds: u64) {
        let Self::Http3(client) = self else { return scene.pass(seconds) };

        for _ in 0..seconds {
            scene.pass(1);
            while client.borrow_mut().step(scene) {}
        }
    }
}

fn translate(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    if kind == frame::DATA {
        h3::write::data(&mut out, payload);
        return out;
    }
    assert_eq!(kind, frame::HEADERS, "other frames differ between the versions");

    let mut section = qpack::SECTION_PREFIX.to_vec();
    let encode = |name: &[u8], value: &[u8]| qpack::encode_field(&mut section, name, value);
    hpack::Decoder::default().decode(payload, usize::MAX, &mut Vec::new(), encode).unwrap();

    h3::frame::write(&mut out, h3::frame::HEADERS, &section);
    out
}

fn main_fields(text: &str) -> String {
    let describe = |line: &str| match line.split_once(' ')? {
        ("HTTP/1.1", rest) => Some(format!(" :status={}", &rest[..3])),
        ("grpc-status:", status) => Some(format!(" grpc-status={status}")),
        _ => None,
    };
    text.lines().filter_map(describe).collect()
}
