//! Reads a message through the codec, delivered in arbitrary fragments.

use http_codec::{
    Body, BodyEvent, Fields, Framing, HeadLimits, HeadScan, Method, ParseError, RequestHead,
    RequestInfo, ResponseHead, Sender, Span, Version, path, request, response,
};

/// The parsed properties of a message, by name.
pub(crate) type Seen = Vec<(&'static str, Vec<u8>)>;

/// The result of parsing a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The message is complete.
    Read(Seen),
    /// The message is incomplete.
    More,
    /// The message is invalid.
    Refused(ParseError),
}

/// Whether a message is a request or a response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Request,
    Response(RequestInfo),
}

impl Kind {
    /// Returns the kind of a response to the request described by `text`: a method, optionally
    /// followed by `upgrade`, as on the `to:` lines of `responses.txt`.
    pub(crate) fn to(text: &str) -> Self {
        let method = match text.split(' ').next() {
            Some("GET") => Method::Get,
            Some("HEAD") => Method::Head,
            Some("POST") => Method::Post,
            other => panic!("no method {other:?}"),
        };
        Self::Response(RequestInfo { method, upgrade: text.ends_with(" upgrade") })
    }
}

/// Parses `bytes` incrementally: first up to `ends[0]`, then up to `ends[1]`, and so on.
pub(crate) fn read(kind: Kind, bytes: &[u8], ends: &[usize]) -> Outcome {
    match try_read(kind, bytes, ends) {
        Ok(Some(seen)) => Outcome::Read(seen),
        Ok(None) => Outcome::More,
        Err(rejection) => Outcome::Refused(rejection),
    }
}

/// Parses `bytes` in one piece.
pub(crate) fn read_whole(kind: Kind, bytes: &[u8]) -> Outcome {
    read(kind, bytes, &[bytes.len()])
}

fn try_read(kind: Kind, bytes: &[u8], ends: &[usize]) -> Result<Option<Seen>, ParseError> {
    let limits = HeadLimits::default();
    let (mut fields, mut scan) = (Fields::new(&limits), HeadScan::default());
    let mut seen = Seen::new();
    for (nth, end) in ends.iter().enumerate() {
        let arrived = &bytes[..*end];
        let (len, framing) = match kind {
            Kind::Request => match request(arrived, &mut scan, &limits, &mut fields)? {
                None => continue,
                Some(head) => {
                    see_request(arrived, &head, &mut seen)?;
                    (head.len, head.body)
                }
            },
            Kind::Response(to) => match response(arrived, &mut scan, &limits, &mut fields, to)? {
                None => continue,
                Some(head) => {
                    see_response(arrived, &head, &mut seen);
                    (head.len, head.body)
                }
            },
        };
        assert_eq!(scan, HeadScan::default(), "the next head starts from a clean state");
        for field in fields.iter() {
            let (name, value) = (field.name.of(arrived), field.value.of(arrived));
            seen.push(("field", [name, b": ", value].concat()));
            seen.push(("hop", vec![u8::from(field.hop)]));
        }
        let sender = match kind {
            Kind::Request => Sender::Client,
            Kind::Response(_) => Sender::Server,
        };
        let body = Body::new(framing, &HeadLimits::default(), sender);
        return read_body(bytes, len, body, &ends[nth..], seen);
    }
    Ok(None)
}

fn read_body(
    bytes: &[u8],
    mut at: usize,
    mut body: Body,
    ends: &[usize],
    mut seen: Seen,
) -> Result<Option<Seen>, ParseError> {
    let (mut content, mut section) = (Vec::new(), Vec::new());
    let mut whole = false;
    'ends: for end in ends {
        loop {
            let arrived = &bytes[at..*end];
            let (taken, event) = body.next(arrived)?;
            assert!(taken <= arrived.len(), "no more is taken than arrived");
            at += taken;
            match event {
                BodyEvent::More => break,
                BodyEvent::Data(range) => {
                    assert!(!range.is_empty() && range.end <= taken, "data is taken");
                    content.extend_from_slice(&arrived[range]);
                }
                BodyEvent::End { trailers } => {
                    section = arrived[trailers].to_vec();
                    whole = true;
                    break 'ends;
                }
            }
        }
    }
    assert_eq!(whole, body.is_done(), "a body knows that it is done");
    if !whole && !body.may_end() {
        return Ok(None);
    }
    seen.push(("content", content));
    seen.push(("section", section));
    seen.push(("left", (bytes.len() - at).to_string().into_bytes()));
    Ok(Some(seen))
}

fn see_request(bytes: &[u8], head: &RequestHead, seen: &mut Seen) -> Result<(), ParseError> {
    let mut scratch = Vec::new();
    let routed = path::routable(head.target.path(bytes), &mut scratch)?;
    let span = |span: Span| span.of(bytes).to_vec();
    seen.push(("method", span(head.name)));
    seen.push(("host", span(head.host)));
    seen.push(("authority", span(head.authority)));
    seen.push(("port", head.port.map_or(Vec::new(), |port| port.to_string().into_bytes())));
    seen.push(("path", routed.to_vec()));
    seen.push(("query", head.target.query.map_or(Vec::new(), span)));
    seen.push(("expects", flag(head.expects_continue)));
    seen.push(("trailers", flag(head.accepts_trailers)));
    seen.push(("upgrade", head.upgrade.map_or(Vec::new(), span)));
    both(head.version, head.body, head.keep_alive, seen);
    Ok(())
}

fn see_response(bytes: &[u8], head: &ResponseHead, seen: &mut Seen) {
    let span = |span: Span| span.of(bytes).to_vec();
    seen.push(("status", head.status.to_string().into_bytes()));
    seen.push(("reason", span(head.reason.expect("a parsed reason"))));
    seen.push(("upgrade", head.upgrade.map_or(Vec::new(), span)));
    both(head.version, head.body, head.keep_alive, seen);
}

fn both(version: Version, body: Framing, keep_alive: bool, seen: &mut Seen) {
    let framing = match body {
        Framing::None => "none".to_owned(),
        Framing::Length(length) => format!("length:{length}"),
        Framing::Chunked => "chunked".to_owned(),
        Framing::UntilClose => "close".to_owned(),
    };
    seen.push(("body", framing.into_bytes()));
    seen.push(("keep_alive", flag(keep_alive)));
    seen.push(("version", format!("{version:?}").into_bytes()));
}

fn flag(is: bool) -> Vec<u8> {
    if is { b"yes".to_vec() } else { b"no".to_vec() }
}
