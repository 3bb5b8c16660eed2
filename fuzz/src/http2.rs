//! Fuzzes the HTTP/2 frame parser and the HPACK codec.

use dataplane::http::h2::hpack::{Decoder, encode};
use dataplane::http::h2::{Connection, Event, HeadText, PREFACE, Role, frame};
use dataplane::http::write::Scheme;
use dataplane::http::{self, Fields, HeadLimits, HeadScan};
use shards::time::Nanos;

/// Checks that HTTP/2 frames parse the same however the input is split, as client and as server.
/// Also checks that each request, converted to HTTP/1 text, is exactly one head or is rejected by
/// the HTTP/1 parser.
pub fn http2_frames(data: &[u8]) {
    for role in [Role::Server, Role::Client] {
        let whole = transcript(role, data, data.len().max(1));
        assert_eq!(whole, transcript(role, data, 1));
        assert_eq!(whole, transcript(role, data, 7));
    }
}

/// Feeds `data` in chunks of `piece` bytes. Returns a log of events and body bytes, and the output.
fn transcript(role: Role, data: &[u8], piece: usize) -> (Vec<u8>, Vec<u8>) {
    let (mut log, mut out, mut head) = (Vec::new(), Vec::new(), HeadText::default());
    let mut connection = Connection::new(role, 4_096, &mut out);
    let mut start = if role == Role::Server { PREFACE.to_vec() } else { Vec::new() };
    frame::write_settings(&mut start, &[]);
    if role == Role::Client {
        for (stream, text) in
            [(1, "POST / HTTP/1.1\r\nHost: a\r\n\r\n"), (3, "HEAD / HTTP/1.1\r\nHost: a\r\n\r\n")]
        {
            connection.send_request(&mut out, stream, text.as_bytes(), Scheme::Http, stream == 3);
        }
    }
    for input in [&start[..]].into_iter().chain(data.chunks(piece)) {
        let mut at = 0;
        while let Some(event) =
            connection.receive(input, &mut at, &mut out, &mut head, Nanos(0)).transpose()
        {
            match event {
                Ok(Event::Data { range, end, .. }) => {
                    log.extend(input[range].iter().chain(end.then_some(&0)))
                }
                Ok(Event::Request { stream, .. }) => {
                    assert_is_one_head(&head.text);
                    log.extend(&head.text);
                    connection.attach(stream, stream.0);
                    connection.send_response(&mut out, stream, b"HTTP/1.1 200 OK\r\n\r\n", false);
                    connection.send_data(&mut out, stream, &[0; 100], true);
                }
                Ok(event) => {
                    log.extend(format!("{event:?}").bytes().chain(head.text.iter().copied()))
                }
                Err(error) => {
                    connection.fail(&mut out, error);
                    return (log, out);
                }
            }
        }
        assert_eq!(at, input.len());
    }
    connection.pump(&mut out, |_| ());
    (log, out)
}

fn assert_is_one_head(text: &[u8]) {
    let limits = HeadLimits::default();
    if let Ok(head) =
        http::request(text, &mut HeadScan::default(), &limits, &mut Fields::new(&limits))
    {
        assert_eq!(head.map(|head| head.len), Some(text.len()));
    }
}

/// Decodes a block repeatedly with one dynamic table, and checks that its fields round-trip through
/// the encoder.
pub fn hpack(data: &[u8]) {
    let decode = |decoder: &mut Decoder, block: &[u8]| {
        let mut fields = Vec::new();
        let push = |name: &[u8], value: &[u8]| fields.push((name.to_vec(), value.to_vec()));
        decoder.decode(block, 1 << 16, &mut Vec::new(), push).map(|()| fields)
    };
    let mut decoder = Decoder::default();
    for _ in 0..8 {
        let Ok(fields) = decode(&mut decoder, data) else { return };
        let mut block = Vec::new();
        fields.iter().for_each(|(name, value)| encode::field(&mut block, name, value));
        assert_eq!(decode(&mut Decoder::default(), &block), Ok(fields));
    }
}
