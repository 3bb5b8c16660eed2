//! Tests of frames, QPACK and the order of frames on streams.

use super::static_table::STATIC_TABLE;
use super::*;
use crate::h2::{HeadText, Role};

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n";
const GREASE: &[u8] = b"\x21\x02hi";

fn head(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    write::request(&mut out, text.as_bytes());
    out
}

fn framed(kind: u64, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::write(&mut out, kind, payload);
    out
}

fn trailers() -> Vec<u8> {
    let mut out = Vec::new();
    write::trailers(&mut out, b"X-Sum: 7\r\n\r\n");
    out
}

/// Reads a request in pieces of `step` bytes, and returns its text.
fn read_request(stream: &[u8], step: usize) -> Result<String, Error> {
    let mut reader = MessageReader::request(1_000);
    let mut head = HeadText::default();
    let mut budget = Budget::default();
    let mut text = Vec::new();

    let pieces = stream.chunks(step).map(|bytes| StreamInput { bytes, is_last: false });
    for mut input in pieces.chain([StreamInput { bytes: &[], is_last: true }]) {
        while let Some(event) = reader.next(&mut input, &mut head, &mut budget)? {
            match event {
                Event::Head { .. } | Event::Trailers => text.extend_from_slice(&head.text),
                Event::Data { bytes, .. } => text.extend_from_slice(bytes),
            }
        }
    }
    Ok(String::from_utf8(text).unwrap())
}

fn read_unidirectional(streams: &[&[u8]]) -> Result<(), ErrorCode> {
    let mut reader = ControlReader::new(Role::Server);
    let mut budget = Budget::default();

    for (id, stream) in streams.iter().enumerate() {
        for bytes in stream.chunks(1) {
            let input = StreamInput { bytes, is_last: false };
            let interest =
                reader.read(id as u64, input, &mut budget).map_err(ConnectionError::code)?;
            if interest == Interest::Stop {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn integers_match_the_examples_of_rfc_9000() {
    let examples: [(&[u8], u64); 4] = [
        (b"\xc2\x19\x7c\x5e\xff\x14\xe8\x8c", 151_288_809_941_952_652),
        (b"\x9d\x7f\x3e\x7d", 494_878_333),
        (b"\x7b\xbd", 15_293),
        (b"\x25", 37),
    ];
    for (mut bytes, value) in examples {
        let mut out = Vec::new();
        frame::write_varint(&mut out, value);

        assert_eq!(out, bytes);
        assert_eq!(frame::read_varint(&mut bytes), Some(value));
    }
}

#[test]
fn fields_survive_encoding() {
    let others = [("x-a-name-of-more-than-seven-bytes", "value"), ("te", "")];
    for (name, value) in STATIC_TABLE.into_iter().chain(others) {
        let mut section = qpack::SECTION_PREFIX.to_vec();
        qpack::encode_field(&mut section, name.as_bytes(), value.as_bytes());

        let mut decoded = Vec::new();
        let collect = |name: &[u8], value: &[u8]| decoded.push([name.to_vec(), value.to_vec()]);
        qpack::decode(&section, 1_000, &mut Vec::new(), collect).unwrap();
        assert_eq!(decoded, [[name.as_bytes().to_vec(), value.as_bytes().to_vec()]]);
    }
}

#[test]
fn a_request_means_the_same_however_it_is_split() {
    let body = [framed(frame::DATA, b"bo"), GREASE.to_vec(), framed(frame::DATA, b"dy")].concat();
    let cases = [
        ([head(GET), GREASE.to_vec()].concat(), "GET / HTTP/1.1\r\nhost: a\r\n\r\n"),
        (
            [head(GET), body.clone()].concat(),
            "GET / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nbody",
        ),
        (
            [head(POST), body, trailers()].concat(),
            "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbodyx-sum: 7\r\n\r\n",
        ),
    ];
    for (stream, text) in cases {
        for step in 1..=stream.len() {
            assert_eq!(read_request(&stream, step).as_deref(), Ok(text), "{step}");
        }
    }
}

#[test]
fn invalid_requests_get_the_codes_of_the_rfc() {
    let data = |bytes: &[u8]| framed(frame::DATA, bytes);
    let stream_errors = [
        (Vec::new(), ErrorCode::REQUEST_INCOMPLETE),
        ([head(POST), data(b"abc")].concat(), ErrorCode::MESSAGE_ERROR),
        ([head(POST), data(b"abcde")].concat(), ErrorCode::MESSAGE_ERROR),
        (framed(frame::HEADERS, b"\x00\x00\xd1"), ErrorCode::MESSAGE_ERROR),
        (framed(frame::HEADERS, &[0; 1_001]), ErrorCode::EXCESSIVE_LOAD),
    ];
    for (stream, code) in stream_errors {
        assert_eq!(read_request(&stream, 7), Err(Error::Stream(code)), "{stream:?}");
    }

    let connection_errors = [
        (data(b"a"), ErrorCode::FRAME_UNEXPECTED),
        (framed(frame::SETTINGS, b""), ErrorCode::FRAME_UNEXPECTED),
        ([head(GET), trailers(), data(b"a")].concat(), ErrorCode::FRAME_UNEXPECTED),
        (head(GET)[..6].to_vec(), ErrorCode::FRAME_ERROR),
        (framed(frame::HEADERS, b"\x00\x00\x80"), ErrorCode::QPACK_DECOMPRESSION_FAILED),
        (framed(frame::HEADERS, b"\x02\x00\xd1"), ErrorCode::QPACK_DECOMPRESSION_FAILED),
        (GREASE.repeat(2_000), ErrorCode::EXCESSIVE_LOAD),
    ];
    for (stream, code) in connection_errors {
        let result = read_request(&stream, 7);
        assert!(matches!(result, Err(Error::Connection(it)) if it.code() == code), "{result:?}");
    }
}

#[test]
fn unidirectional_streams_get_the_codes_of_the_rfc() {
    let valid: [&[u8]; 4] = [
        b"\x00\x04\x02\x06\x20\x21\x01x\x0d\x01\x08",
        b"\x02\x20",
        b"\x03\x44\x7f\x81\x01",
        b"\x21?",
    ];
    assert_eq!(read_unidirectional(&valid), Ok(()));
    assert_eq!(read_unidirectional(&[b"\x00", b"\x00"]), Err(ErrorCode::STREAM_CREATION_ERROR));

    let invalid: [(&[u8], ErrorCode); 10] = [
        (b"\x01", ErrorCode::STREAM_CREATION_ERROR),
        (b"\x00\x07\x01\x00", ErrorCode::MISSING_SETTINGS),
        (b"\x00\x04\x00\x04\x00", ErrorCode::FRAME_UNEXPECTED),
        (b"\x00\x04\x00\x00\x00", ErrorCode::FRAME_UNEXPECTED),
        (b"\x00\x04\x02\x02\x00", ErrorCode::SETTINGS_ERROR),
        (b"\x00\x04\x01\x06", ErrorCode::FRAME_ERROR),
        (b"\x00\x04\x00\x07\x01\x00\x07\x01\x04", ErrorCode::ID_ERROR),
        (b"\x00\x04\x00\x03\x01\x00", ErrorCode::ID_ERROR),
        (b"\x02\x21", ErrorCode::QPACK_ENCODER_STREAM_ERROR),
        (b"\x03\x80", ErrorCode::QPACK_DECODER_STREAM_ERROR),
    ];
    for (stream, code) in invalid {
        assert_eq!(read_unidirectional(&[stream]), Err(code), "{stream:?}");
    }
}
