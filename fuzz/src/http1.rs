//! Fuzzes the HTTP/1.1 codec: parsing is independent of how the input is split, accepted messages
//! round-trip through the writer, and no span points beyond the received bytes.

use std::net::{IpAddr, Ipv4Addr};

use dataplane::http::write::{self, Address, RequestRewrite, ResponseRewrite, Scheme};
use dataplane::http::{
    Body, BodyEvent, Chunked, Fields, Framing, HeadLimits, HeadScan, KnownHeader, Method,
    ParseError, RequestHead, RequestInfo, ResponseHead, Sender, Version, path, request, response,
};

/// Head limits that are small enough for a fuzzer to reach.
const LIMITS: HeadLimits =
    HeadLimits { head_bytes: 512, line_bytes: 128, fields: 12, is_lenient: false };
/// Size limits for parsing a forwarded message head again. They leave room for the headers that the
/// proxy adds.
const WIDE_LIMITS: HeadLimits =
    HeadLimits { head_bytes: 8192, line_bytes: 1024, fields: 32, is_lenient: false };

/// Returns the increasing offsets at which the chunks of the input end.
fn cuts(len: usize, stride: u8) -> Vec<usize> {
    let mut cuts: Vec<usize> = (0..len).step_by(usize::from(stride).max(1)).collect();
    cuts.push(len);
    cuts
}

fn read_request(
    input: &[u8],
    ends: &[usize],
    limits: &HeadLimits,
    fields: &mut Fields,
) -> Result<Option<RequestHead>, ParseError> {
    let mut scan = HeadScan::default();
    for &end in ends {
        if let Some(head) = request(&input[..end], &mut scan, limits, fields)? {
            assert!(head.len <= end, "a head ends within what arrived");
            return Ok(Some(head));
        }
    }
    Ok(None)
}

fn read_response(
    input: &[u8],
    ends: &[usize],
    limits: &HeadLimits,
    fields: &mut Fields,
    to: RequestInfo,
) -> Result<Option<ResponseHead>, ParseError> {
    let mut scan = HeadScan::default();
    for &end in ends {
        if let Some(head) = response(&input[..end], &mut scan, limits, fields, to)? {
            assert!(head.len <= end, "a head ends within what arrived");
            return Ok(Some(head));
        }
    }
    Ok(None)
}

fn framings(fields: &Fields) -> usize {
    fields.all(KnownHeader::ContentLength).count()
        + fields.all(KnownHeader::TransferEncoding).count()
}

/// Fuzzes the request parser. The first byte selects how the remaining input is split.
pub fn http1_request(data: &[u8]) {
    let Some((&stride, input)) = data.split_first() else { return };
    let (mut fields, mut second) = (Fields::new(&LIMITS), Fields::new(&WIDE_LIMITS));
    let cut = read_request(input, &cuts(input.len(), stride), &LIMITS, &mut fields);
    let whole = read_request(input, &[input.len()], &LIMITS, &mut fields);
    assert_eq!(cut, whole, "cut every {stride} bytes");
    let Ok(Some(head)) = whole else { return };
    for field in fields.iter() {
        let value = field.value.of(input);
        assert!(!field.name.of(input).is_empty(), "a field has a name");
        assert!(!value.iter().any(|byte| matches!(byte, b'\r' | b'\n' | 0)), "one line");
    }
    let mut scratch = Vec::new();
    let Ok(routed) = path::routable(head.target.path(input), &mut scratch) else { return };
    let mut again = Vec::new();
    assert_eq!(path::routable(routed, &mut again), Ok(routed), "a routable path stays as it is");
    if head.method == Method::Connect {
        return;
    }
    assert!(routed == b"*" || routed.first() == Some(&b'/'), "a path begins with a slash");
    let forward = RequestRewrite {
        path: routed,
        authority: Some(b"backend"),
        client: Address::of(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        scheme: Scheme::Http,
        trusted: stride & 1 == 0,
        origin: None,
        request_id: b"id",
        upgrade: stride & 2 == 0,
        extra: b"",
    };
    let mut out = Vec::new();
    write::request(&mut out, input, &head, &fields, &forward);
    let written = read_request(&out, &[out.len()], &WIDE_LIMITS, &mut second)
        .expect("what is written is accepted")
        .expect("and has an end");
    assert_eq!((written.len, written.body), (out.len(), head.body), "the same framing");
    assert_eq!(framings(&second), usize::from(head.body != Framing::None), "one framing");
    assert_eq!(second.all(KnownHeader::Host).count(), 1, "one host");
}

/// Fuzzes the response parser. The first byte selects how the remaining input is split; its high
/// bits select the kind of request and client.
pub fn http1_response(data: &[u8]) {
    let Some((&stride, input)) = data.split_first() else { return };
    let method = if stride & 0x80 == 0 { Method::Get } else { Method::Head };
    let version = if stride & 0x40 == 0 { Version::Http11 } else { Version::Http10 };
    let (stride, to) = (stride & 0x3f, RequestInfo { method, upgrade: stride & 1 == 0 });
    let (mut fields, mut second) = (Fields::new(&LIMITS), Fields::new(&WIDE_LIMITS));
    let cut = read_response(input, &cuts(input.len(), stride), &LIMITS, &mut fields, to);
    let whole = read_response(input, &[input.len()], &LIMITS, &mut fields, to);
    assert_eq!(cut, whole, "cut every {stride} bytes");
    let Ok(Some(head)) = whole else { return };
    if head.is_interim() && version == Version::Http10 {
        return;
    }
    let mut out = Vec::new();
    let back = ResponseRewrite { version, keep_alive: true, adds_via: true, extra: b"" };
    let sent = write::response(&mut out, input, &head, &fields, &back);
    let written = read_response(&out, &[out.len()], &WIDE_LIMITS, &mut second, to)
        .expect("what is written is accepted")
        .expect("and has an end");
    assert_eq!((written.len, written.status), (out.len(), head.status), "the same status");
    assert_eq!((written.body, written.keep_alive), (sent.body, sent.keep_alive), "as promised");
    assert!(framings(&second) <= 1, "one framing");
}

/// The data and trailers of a chunked body, and the number of unconsumed bytes.
type Read = (Vec<u8>, Vec<u8>, usize);

fn read_chunked(input: &[u8], ends: &[usize], sender: Sender) -> Result<Option<Read>, ParseError> {
    let (mut chunked, mut at, mut content) = (Chunked::new(&LIMITS, sender), 0, Vec::new());
    for &end in ends {
        loop {
            let arrived = &input[at..end];
            let (taken, event) = chunked.next(arrived)?;
            assert!(taken <= arrived.len(), "no more is taken than arrived");
            at += taken;
            match event {
                BodyEvent::More => break,
                BodyEvent::Data(range) => {
                    assert!(!range.is_empty() && range.end <= taken, "data is taken");
                    content.extend_from_slice(&arrived[range]);
                }
                BodyEvent::End { trailers } => {
                    let trailers = arrived[trailers].to_vec();
                    return Ok(Some((content, trailers, input.len() - at)));
                }
            }
        }
    }
    Ok(None)
}

/// Fuzzes the chunked decoder. The first byte selects whether the body comes from a client or a
/// server, and how the remaining input is split.
pub fn http1_chunked(data: &[u8]) {
    let Some((&stride, input)) = data.split_first() else { return };
    let sender = if stride & 0x80 == 0 { Sender::Client } else { Sender::Server };
    let cut = read_chunked(input, &cuts(input.len(), stride), sender);
    let whole = read_chunked(input, &[input.len()], sender);
    assert_eq!(cut, whole, "cut every {stride} bytes");
    let Ok(Some((content, trailers, left))) = whole else { return };
    assert!(content.len() + trailers.len() + left <= input.len(), "no more than arrived");
    let mut out = Vec::new();
    write::chunk(&mut out, &content);
    write::last_chunk(&mut out, &trailers, b"");
    let again = read_chunked(&out, &[out.len()], sender);
    let (same, _, rest) = again.expect("what is written is accepted").expect("and has an end");
    assert_eq!((same, rest), (content, 0), "the same content");
    let mut body = Body::new(Framing::Chunked, &LIMITS, sender);
    assert!(!body.is_done() && body.next(b"").is_ok(), "a body begins with nothing");
}
