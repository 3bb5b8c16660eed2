//! A raw HTTP/2 peer that sends arbitrary frames and describes the frames it receives.

use dataplane::http::h2::frame::{self, FrameHeader, HEADER_LEN, flag};
use dataplane::http::h2::{PREFACE, StreamId, hpack};
use driver::sim::Read;

use super::Scene;

pub(super) const GET: &str = ":method=GET :scheme=http :path=/ :authority=a";
pub(super) const POST: &str = ":method=POST :scheme=http :path=/ :authority=a";
pub(super) const WINDOW: usize = 1 << 20;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::write(&mut out, kind, flags, StreamId(stream), payload);
    out
}

/// Builds a HEADERS frame from space-separated `name=value` pairs. `~` encodes a space in a value.
pub(super) fn headers(stream: u32, fields: &str, end: bool) -> Vec<u8> {
    let mut out = Vec::new();
    frame::write_headers(&mut out, StreamId(stream), end, |out| {
        for (name, value) in fields.split(' ').filter_map(|field| field.split_once('=')) {
            hpack::encode::field(out, name.as_bytes(), value.replace('~', " ").as_bytes());
        }
    });
    out
}

pub(super) fn data(stream: u32, bytes: &[u8], end: bool) -> Vec<u8> {
    frame(frame::DATA, end.into(), stream, bytes)
}

pub(super) fn reset(stream: u32, code: u32) -> Vec<u8> {
    frame(frame::RST_STREAM, 0, stream, &code.to_be_bytes())
}

pub(super) fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    frame(frame::WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

pub(super) fn settings(settings: &[(u16, u32)]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::write_settings(&mut out, settings);
    out
}

pub(super) struct RawPeer {
    pub(super) link: usize,
}

impl RawPeer {
    pub(super) fn client(scene: &mut Scene, own: &[(u16, u32)]) -> Self {
        let link = scene.connect();
        scene.write(link, &[&PREFACE[..], &settings(own)].concat());
        scene.read(link);
        Self { link }
    }

    pub(super) fn backend(scene: &mut Scene, own: &[(u16, u32)]) -> Self {
        let link = super::accept(scene).expect("a connection to the backend");
        assert!(scene.read(link).0.starts_with(PREFACE));
        scene.write(link, &settings(own));
        Self { link }
    }

    pub(super) fn send(&self, scene: &mut Scene, frames: &[Vec<u8>]) {
        scene.write(self.link, &frames.concat());
    }

    /// Returns the received frames in the format of [`describe`], followed by `EOF` if the node has
    /// closed.
    pub(super) fn receive(&self, scene: &mut Scene) -> Vec<String> {
        let (bytes, state) = scene.read(self.link);
        describe(&bytes).into_iter().chain((state != Read::Open).then(|| "EOF".into())).collect()
    }

    /// Takes all frames that have arrived, and returns whether there were any.
    pub(super) fn receives_any(&self, scene: &mut Scene) -> bool {
        !scene.read(self.link).0.is_empty()
    }
}

/// Describes frames, as in `HEADERS 1 :status=200 END`. Leaves out SETTINGS, WINDOW_UPDATE, and
/// the headers that the proxy adds.
pub(super) fn describe(mut bytes: &[u8]) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some((header, rest)) = bytes.split_first_chunk::<HEADER_LEN>() {
        let header = FrameHeader::parse(header);
        let (payload, stream) = (&rest[..header.len], header.stream.0);
        bytes = &rest[header.len..];
        let number = |at: usize| u32::from_be_bytes(payload[at..at + 4].try_into().unwrap());
        let end = if header.has(flag::END_STREAM) { " END" } else { "" };
        lines.push(match header.kind {
            frame::DATA => format!("DATA {stream} {}{end}", payload.len()),
            frame::HEADERS => format!("HEADERS {stream}{}{end}", main_fields(payload)),
            frame::RST_STREAM => format!("RST {stream} {}", number(0)),
            frame::GOAWAY => format!("GOAWAY {} {}", number(0), number(4)),
            frame::PING => "PING".into(),
            _ => continue,
        });
    }
    lines
}

fn main_fields(block: &[u8]) -> String {
    let mut text = String::new();
    let describe = |name: &[u8], value: &[u8]| {
        if matches!(name, b":status" | b":path" | b"grpc-status") {
            text += &format!(" {}={}", name.escape_ascii(), value.escape_ascii());
        }
    };
    hpack::Decoder::default().decode(block, usize::MAX, &mut Vec::new(), describe).unwrap();
    text
}
