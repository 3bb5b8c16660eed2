//! Fuzzes the HTTP/3 frame parsers and QPACK.

use dataplane::http::h2::{HeadText, Role};
use dataplane::http::h3::{
    Budget, ConnectionError, ControlReader, Error, Event, Interest, MessageReader, StreamInput,
    qpack,
};
use dataplane::http::{self, Fields, HeadLimits, HeadScan};

const MAX_SECTION_BYTES: usize = 4_096;

/// Checks that a stream parses the same however it is split: as a request, and as a unidirectional
/// stream. Also checks that a request, as HTTP/1 text, is exactly one head or is rejected.
pub fn http3_frames(data: &[u8]) {
    for step in [1, 7] {
        assert_eq!(read_request(data, data.len().max(1)), read_request(data, step));
    }
    for role in [Role::Server, Role::Client] {
        let is_valid = |step| read_unidirectional(role, data, step).is_ok();
        assert_eq!(is_valid(data.len().max(1)), is_valid(1));
    }
}

/// Checks that the fields of a valid section survive our encoder.
pub fn qpack(data: &[u8]) {
    let Some(fields) = decode(data) else { return };

    let mut section = qpack::SECTION_PREFIX.to_vec();
    for [name, value] in &fields {
        qpack::encode_field(&mut section, name, value);
    }
    assert_eq!(decode(&section), Some(fields));
}

fn decode(section: &[u8]) -> Option<Vec<[Vec<u8>; 2]>> {
    let mut fields = Vec::new();
    let collect = |name: &[u8], value: &[u8]| fields.push([name.to_vec(), value.to_vec()]);

    qpack::decode(section, MAX_SECTION_BYTES, &mut Vec::new(), collect).ok()?;
    Some(fields)
}

/// Returns the head, the body and the trailers as one text.
fn read_request(data: &[u8], step: usize) -> Result<Vec<u8>, Error> {
    let mut reader = MessageReader::request(MAX_SECTION_BYTES);
    let mut head = HeadText::default();
    let mut budget = Budget::default();
    let mut text = Vec::new();

    let pieces = data.chunks(step).map(|bytes| StreamInput { bytes, is_last: false });
    for mut input in pieces.chain([StreamInput { bytes: &[], is_last: true }]) {
        while let Some(event) = reader.next(&mut input, &mut head, &mut budget)? {
            match event {
                Event::Head { .. } => {
                    check_head(&head.text);
                    text.extend_from_slice(&head.text);
                }
                Event::Data { bytes, .. } => text.extend_from_slice(bytes),
                Event::Trailers => text.extend_from_slice(&head.text),
            }
        }
    }
    Ok(text)
}

fn check_head(text: &[u8]) {
    let limits = HeadLimits::default();
    let parsed = http::request(text, &mut HeadScan::default(), &limits, &mut Fields::new(&limits));

    if let Ok(head) = parsed {
        assert_eq!(head.map(|head| head.len), Some(text.len()));
    }
}

fn read_unidirectional(role: Role, data: &[u8], step: usize) -> Result<(), ConnectionError> {
    let mut reader = ControlReader::new(role);
    let mut budget = Budget::default();

    for bytes in data.chunks(step) {
        if reader.read(2, StreamInput { bytes, is_last: false }, &mut budget)? == Interest::Stop {
            break;
        }
    }
    Ok(())
}
