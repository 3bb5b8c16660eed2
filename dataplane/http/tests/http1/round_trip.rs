//! Forwarded messages parse again, with the same headers and exactly one framing.

use std::net::{IpAddr, Ipv4Addr};

use http_codec::write::{self, Address, RequestRewrite, ResponseRewrite, Scheme};
use http_codec::{
    Fields, Framing, HeadLimits, HeadScan, KnownHeader, Method, RequestInfo, Version, path,
    request, response,
};
use proptest::prelude::*;

use crate::cases;
use crate::differential::agree;
use crate::read::Kind;

/// Headers that the proxy's HTTP/1 writers generate themselves, or that depend on whether the
/// client is trusted.
const MADE: [KnownHeader; 13] = [
    KnownHeader::Host,
    KnownHeader::ContentLength,
    KnownHeader::TransferEncoding,
    KnownHeader::Connection,
    KnownHeader::Te,
    KnownHeader::Upgrade,
    KnownHeader::Via,
    KnownHeader::Forwarded,
    KnownHeader::XForwardedFor,
    KnownHeader::XForwardedProto,
    KnownHeader::XForwardedHost,
    KnownHeader::XRequestId,
    KnownHeader::MaxForwards,
];

fn kept(bytes: &[u8], fields: &Fields) -> Vec<(Vec<u8>, Vec<u8>)> {
    fields
        .iter()
        .filter(|field| !field.hop && !MADE.contains(&field.known))
        .filter(|field| !matches!(field.known, KnownHeader::Expect))
        .map(|field| {
            let value = field.value.of(bytes);
            let value = if field.folded { unfolded(value) } else { value.to_vec() };
            (field.name.of(bytes).to_vec(), value)
        })
        .collect()
}

/// The headers, other than generated ones, that a request should have after forwarding. Only a
/// trusted client can set `X-Real-IP` and `X-Forwarded-*`; otherwise `X-Real-IP` has the client's
/// address.
fn expected_headers(bytes: &[u8], fields: &Fields, trusted: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut headers = kept(bytes, fields);
    let is_real_ip = |name: &[u8]| name.eq_ignore_ascii_case(b"x-real-ip");
    let is_forwarded = |name: &[u8]| name.to_ascii_lowercase().starts_with(b"x-forwarded-");
    headers.retain(|(name, _)| trusted || !is_real_ip(name) && !is_forwarded(name));
    if !headers.iter().any(|(name, _)| is_real_ip(name)) {
        headers.push((b"X-Real-IP".into(), b"127.0.0.1".into()));
    }
    headers
}

/// Replaces each line fold and its surrounding whitespace with one space.
fn unfolded(value: &[u8]) -> Vec<u8> {
    value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect::<Vec<_>>().join(&b' ')
}

fn framings(fields: &Fields) -> usize {
    fields.all(KnownHeader::ContentLength).count()
        + fields.all(KnownHeader::TransferEncoding).count()
}

/// Parses a request, forwards it, and checks the result by parsing it again. Returns whether the
/// original was accepted.
fn request_again(bytes: &[u8], trusted: bool) -> bool {
    let limits = HeadLimits::default();
    let mut fields = Fields::new(&limits);
    let read = request(bytes, &mut HeadScan::default(), &limits, &mut fields);
    let Ok(Some(head)) = read else { return false };
    let mut scratch = Vec::new();
    let Ok(routed) = path::routable(head.target.path(bytes), &mut scratch) else { return false };
    if head.method == Method::Connect {
        return false;
    }
    let forward = RequestRewrite {
        path: routed,
        authority: head.authority.is_empty().then_some(b"backend".as_slice()),
        client: Address::of(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        scheme: Scheme::Http,
        trusted,
        origin: None,
        request_id: b"id",
        upgrade: true,
        extra: b"",
    };
    let mut out = Vec::new();
    write::request(&mut out, bytes, &head, &fields, &forward);
    if out.len() > limits.head_bytes {
        return false;
    }
    let displayed = String::from_utf8_lossy(&out).into_owned();
    let larger_limits = HeadLimits { fields: 120, line_bytes: 1 << 14, ..limits };
    let mut second = Fields::new(&larger_limits);
    let again = request(&out, &mut HeadScan::default(), &larger_limits, &mut second)
        .unwrap_or_else(|rejection| panic!("{rejection}: {displayed}"))
        .unwrap_or_else(|| panic!("no end: {displayed}"));
    assert_eq!(again.len, out.len(), "{displayed}");
    assert_eq!(again.body, head.body, "{displayed}");
    assert_eq!(framings(&second), usize::from(head.body != Framing::None), "{displayed}");
    assert_eq!(second.all(KnownHeader::Host).count(), 1, "{displayed}");
    assert_eq!(again.version, Version::Http11);
    assert_eq!(again.name.of(&out), head.name.of(bytes));
    assert_eq!(again.accepts_trailers, head.accepts_trailers, "{displayed}");
    assert_eq!(
        again.upgrade.map(|span| span.of(&out)),
        head.upgrade.map(|span| span.of(bytes)),
        "{displayed}"
    );
    assert_eq!(again.expects_continue, head.expects_continue, "{displayed}");
    assert_eq!(kept(&out, &second), expected_headers(bytes, &fields, trusted), "{displayed}");
    if second.len() <= 100 {
        assert!(agree(Kind::Request, &out) || out.len() > 8000, "{displayed}");
    }
    true
}

/// Parses a response, forwards it to a client of the given HTTP version, and checks the result by
/// parsing it again.
fn response_again(bytes: &[u8], to: RequestInfo, version: Version) -> bool {
    let limits = HeadLimits::default();
    let mut fields = Fields::new(&limits);
    let read = response(bytes, &mut HeadScan::default(), &limits, &mut fields, to);
    let Ok(Some(head)) = read else { return false };
    if head.is_interim() && version == Version::Http10 {
        return false;
    }
    let mut out = Vec::new();
    let back = ResponseRewrite { version, keep_alive: true, adds_via: true, extra: b"" };
    let sent = write::response(&mut out, bytes, &head, &fields, &back);
    let displayed = String::from_utf8_lossy(&out).into_owned();
    let larger_limits = HeadLimits { fields: 120, ..limits };
    let mut second = Fields::new(&larger_limits);
    let again = response(&out, &mut HeadScan::default(), &larger_limits, &mut second, to)
        .unwrap_or_else(|rejection| panic!("{rejection}: {displayed}"))
        .unwrap_or_else(|| panic!("no end: {displayed}"));
    assert_eq!((again.len, again.status), (out.len(), head.status), "{displayed}");
    assert_eq!((again.body, again.keep_alive), (sent.body, sent.keep_alive), "{displayed}");
    assert!(framings(&second) <= 1, "{displayed}");
    assert!(
        version == Version::Http11 || !second.has(KnownHeader::TransferEncoding),
        "{displayed}"
    );
    assert_eq!(kept(&out, &second), kept(bytes, &fields), "{displayed}");
    true
}

#[test]
fn accepted_cases_round_trip() {
    let (mut requests, mut responses) = (0, 0);
    for (kind, case) in cases::all() {
        match *kind {
            Kind::Request => {
                requests += usize::from(request_again(&case.bytes, false));
                request_again(&case.bytes, true);
            }
            Kind::Response(to) => {
                responses += usize::from(response_again(&case.bytes, to, Version::Http11));
                response_again(&case.bytes, to, Version::Http10);
            }
        }
    }
    assert!(requests > 80 && responses > 15, "{requests} requests, {responses} responses");
}

fn line() -> impl Strategy<Value = String> {
    let known = prop::sample::select(vec![
        "Accept",
        "accept-encoding",
        "Connection",
        "Keep-Alive",
        "TE",
        "Trailer",
        "Upgrade",
        "Via",
        "Forwarded",
        "X-Forwarded-For",
        "X-Forwarded-Proto",
        "X-Request-Id",
        "Cookie",
        "Expect",
        "Max-Forwards",
        "Proxy-Authorization",
        "Cache-Control",
        "X-Own",
        "X-Real-IP",
        "X-Forwarded-Port",
    ]);
    let value = prop::sample::select(vec![
        "a",
        "",
        "close",
        "keep-alive",
        "x-own, cookie, host",
        "te",
        "trailers",
        "upgrade",
        "websocket",
        "100-continue",
        "7",
        "for=192.0.2.1",
        "a, b",
        "\u{e9}",
        "accept, content-length",
    ]);
    (known, value).prop_map(|(name, value)| format!("{name}: {value}\r\n"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8000))]

    #[test]
    #[ignore = "ci: slow"]
    fn lines_at_random(
        method in prop::sample::select(vec!["GET", "POST", "OPTIONS", "TRACE", "X"]),
        version in prop::sample::select(vec!["1.0", "1.1"]),
        framing in prop::sample::select(vec![
            "", "Content-Length: 3\r\n", "Transfer-Encoding: chunked\r\n",
        ]),
        lines in prop::collection::vec(line(), 0..8),
        trusted in any::<bool>(),
    ) {
        let lines = lines.concat();
        let bytes = format!("{method} /p?q HTTP/{version}\r\nHost: a\r\n{lines}{framing}\r\n");
        request_again(bytes.as_bytes(), trusted);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn response_lines_at_random(
        status in prop::sample::select(vec![100, 101, 200, 204, 304, 404, 426, 599]),
        version in prop::sample::select(vec!["1.0", "1.1"]),
        framing in prop::sample::select(vec![
            "", "Content-Length: 3\r\n", "Transfer-Encoding: chunked\r\n",
        ]),
        lines in prop::collection::vec(line(), 0..8),
        old in any::<bool>(),
        head in any::<bool>(),
    ) {
        let lines = lines.concat();
        let bytes = format!("HTTP/{version} {status} Why\r\n{lines}{framing}\r\n");
        let method = if head { Method::Head } else { Method::Get };
        let client = if old { Version::Http10 } else { Version::Http11 };
        response_again(bytes.as_bytes(), RequestInfo { method, upgrade: true }, client);
    }

    /// Chunks of any sizes decode to the original body.
    #[test]
    #[ignore = "ci: slow"]
    fn chunks(pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..6)) {
        let mut bytes = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
        for piece in &pieces {
            write::chunk(&mut bytes, piece);
        }
        write::last_chunk(&mut bytes, b"", b"");
        let crate::read::Outcome::Read(seen) = crate::read::read_whole(Kind::Request, &bytes)
        else { return Err(TestCaseError::fail("not read")) };
        let content = seen.iter().find(|(key, _)| *key == "content").expect("content");
        prop_assert_eq!(&content.1, &pieces.concat());
    }
}
