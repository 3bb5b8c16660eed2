//! Validates decoded header lists (RFC 9113 sections 8.2 and 8.3) and writes them as HTTP/1.1 text.
//!
//! No byte that delimits anything in HTTP/1.1 passes these checks. The framing of the text comes
//! from the stream: without Content-Length and END_STREAM, a message is marked as chunked.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::hpack::{Decoder, HpackError};
use crate::{bytes, reason_phrase};

/// The latest decoded head or trailer section as HTTP/1.1 text, and scratch space. All
/// connections of a shard share one.
#[derive(Debug, Default)]
pub struct HeadText {
    /// Header lines and the empty line; a head also has its start line.
    pub text: Vec<u8>,
    field: Vec<u8>,
    pseudo_values: Vec<u8>,
    cookies: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    Request,
    Response,
    Trailers,
}

/// The status and declared length of a well-formed header list.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    /// The response status; 0 in requests and trailers.
    pub(crate) status: u16,
    pub(crate) content_length: Option<u64>,
}

/// Positions of the pseudo-headers' values.
#[derive(Default)]
struct PseudoHeaders {
    method: Option<Range<usize>>,
    scheme: Option<Range<usize>>,
    authority: Option<Range<usize>>,
    path: Option<Range<usize>>,
    status: Option<Range<usize>>,
}

/// Translates one header list to HTTP/1.1 text. Its methods return `None` if the list is malformed.
pub(crate) struct Translator<'a> {
    kind: BlockKind,
    text: &'a mut Vec<u8>,
    values: &'a mut Vec<u8>,
    cookies: &'a mut Vec<u8>,
    pseudo: PseudoHeaders,
    has_start_line: bool,
    summary: Summary,
}

impl HeadText {
    /// Begins a new text. Also returns scratch space for the decoder of the header list.
    #[inline]
    pub(crate) fn translator(&mut self, kind: BlockKind) -> (Translator<'_>, &mut Vec<u8>) {
        let Self { text, field, pseudo_values: values, cookies } = self;
        text.clear();
        values.clear();
        cookies.clear();

        let translator = Translator {
            kind,
            text,
            values,
            cookies,
            pseudo: PseudoHeaders::default(),
            has_start_line: false,
            summary: Summary::default(),
        };
        (translator, field)
    }

    /// Decodes a block into [`Self::text`]. Returns `None` if the message is malformed.
    pub(super) fn decode(
        &mut self,
        decoder: &mut Decoder,
        block: &[u8],
        max_list_size: usize,
        kind: BlockKind,
        end_stream: bool,
    ) -> Result<Option<Summary>, HpackError> {
        let (mut translator, field) = self.translator(kind);
        let mut is_valid = true;
        decoder.decode(block, max_list_size, field, |name, value| {
            is_valid = is_valid && translator.field(name, value).is_some();
        })?;
        Ok(if is_valid { translator.finish(end_stream) } else { None })
    }
}

impl Translator<'_> {
    pub(crate) fn field(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        require(bytes::value_end(value, 0) == value.len())?;
        // RFC 9113 section 8.2.1 forbids whitespace around a value, but gRPC libraries and nginx
        // send it. It means nothing in HTTP/1.1 either.
        let (value, untrimmed_len) = (bytes::trim(value), value.len());
        if let [b':', name @ ..] = name {
            require(value.len() == untrimmed_len)?;
            return self.pseudo_header(name, value);
        }
        require(is_lower_case_token(name))?;
        self.start_line()?;
        match (name, self.kind) {
            (
                b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding"
                | b"upgrade",
                _,
            ) => return None,
            (b"te", _) => require(value.eq_ignore_ascii_case(b"trailers"))?,
            (b"content-length", BlockKind::Request | BlockKind::Response) => {
                require(self.summary.content_length.replace(decimal(value)?).is_none())?;
            }
            (b"host", BlockKind::Request) => {
                if let Some(authority) = self.pseudo.authority.clone() {
                    return require(self.values[authority].eq_ignore_ascii_case(value));
                }
            }
            (b"cookie", BlockKind::Request) => {
                let separator: &[u8] = if self.cookies.is_empty() { b"cookie: " } else { b"; " };
                append(self.cookies, [separator, value]);
                return Some(());
            }
            _ => {}
        }
        append(self.text, [name, b": ", value, b"\r\n"]);
        Some(())
    }

    fn pseudo_header(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let slot = match (self.kind, name) {
            (BlockKind::Request, b"method") => &mut self.pseudo.method,
            (BlockKind::Request, b"scheme") => &mut self.pseudo.scheme,
            (BlockKind::Request, b"authority") => &mut self.pseudo.authority,
            (BlockKind::Request, b"path") => &mut self.pseudo.path,
            (BlockKind::Response, b"status") => &mut self.pseudo.status,
            _ => return None,
        };
        let start = self.values.len();
        self.values.extend_from_slice(value);
        require(!self.has_start_line && slot.replace(start..self.values.len()).is_none())
    }

    /// Writes the start line from the pseudo-headers, unless it is already written. All
    /// pseudo-headers precede the other fields.
    #[inline]
    fn start_line(&mut self) -> Option<()> {
        if std::mem::replace(&mut self.has_start_line, true) {
            return Some(());
        }
        match self.kind {
            BlockKind::Request => self.request_line(),
            BlockKind::Response => {
                let digits = &self.values[self.pseudo.status.clone()?];
                let status =
                    decimal(digits).filter(|it| digits.len() == 3 && *it >= 100 && *it != 101)?;
                self.summary.status = status as u16;
                append(
                    self.text,
                    [b"HTTP/1.1 ", digits, b" ", reason_phrase(status as u16), b"\r\n"],
                );
                Some(())
            }
            BlockKind::Trailers => Some(()),
        }
    }

    fn request_line(&mut self) -> Option<()> {
        let value = |range: &Option<Range<usize>>| range.clone().map(|range| &self.values[range]);
        let PseudoHeaders { method, scheme, authority, path, .. } = &self.pseudo;
        let (method, authority) = (value(method).filter(|it| is_token(it))?, value(authority));
        let target = match (method, value(scheme), value(path)) {
            (b"CONNECT", None, None) => authority?,
            (b"CONNECT", ..) => return None,
            (_, Some(scheme), Some(path)) if is_scheme(scheme) => {
                require(path.starts_with(b"/") || path == b"*" && method == b"OPTIONS")?;
                path
            }
            _ => return None,
        };
        require(!target.iter().any(|byte| bytes::is_ows(*byte)))?;
        append(self.text, [method, b" ", target, b" HTTP/1.1\r\n"]);
        if let Some(authority) = authority {
            append(self.text, [b"host: ", first_address(authority), b"\r\n"]);
        }
        Some(())
    }

    pub(crate) fn finish(mut self, end_stream: bool) -> Option<Summary> {
        self.start_line()?;
        if !self.cookies.is_empty() {
            append(self.text, [self.cookies, b"\r\n"]);
        }
        if self.kind != BlockKind::Trailers && !end_stream && self.summary.content_length.is_none()
        {
            self.text.extend_from_slice(b"transfer-encoding: chunked\r\n");
        }
        // RFC 9110 section 8.6: some HTTP/1.1 servers require a length with these methods.
        let expects_body =
            [&b"POST "[..], b"PUT ", b"PATCH "].iter().any(|it| self.text.starts_with(it));
        if end_stream && expects_body && self.summary.content_length.is_none() {
            self.text.extend_from_slice(b"content-length: 0\r\n");
        }
        self.text.extend_from_slice(b"\r\n");
        Some(self.summary)
    }
}

#[inline]
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

#[inline(always)]
fn append<const N: usize>(out: &mut Vec<u8>, parts: [&[u8]; N]) {
    for part in parts {
        out.extend_from_slice(part);
    }
}

#[inline]
fn is_token(text: &[u8]) -> bool {
    !text.is_empty() && bytes::all(text, bytes::TOKEN)
}

/// Whether `name` is a lowercase token. Checks all bytes without branching, which is faster for
/// valid names.
#[inline]
fn is_lower_case_token(name: &[u8]) -> bool {
    let classes = name.iter().fold(u8::MAX, |classes, byte| classes & bytes::class(*byte));
    !name.is_empty() && classes & bytes::LOWER_CASE_TOKEN != 0
}

fn is_scheme(text: &[u8]) -> bool {
    text.first().is_some_and(u8::is_ascii_alphabetic)
        && text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
}

/// The first address of a list such as `10.0.0.1:80,10.0.0.2:80`, which gRPC clients send for the
/// targets `ipv4:` and `ipv6:`. Any other authority is returned unchanged.
#[inline]
fn first_address(authority: &[u8]) -> &[u8] {
    let Some(comma) = authority.iter().position(|byte| *byte == b',') else { return authority };
    let is_address = |text: &[u8]| {
        str::from_utf8(text)
            .is_ok_and(|text| text.parse::<SocketAddr>().is_ok() || text.parse::<IpAddr>().is_ok())
    };
    let is_list = authority.split(|byte| *byte == b',').all(is_address);
    if is_list { &authority[..comma] } else { authority }
}

fn decimal(digits: &[u8]) -> Option<u64> {
    require(!digits.is_empty())?;
    digits.iter().try_fold(0u64, |number, digit| {
        number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    })
}
