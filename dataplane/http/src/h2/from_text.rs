//! Encodes HTTP/1.1 text as header blocks, with the `encode` function of HPACK or QPACK.
//!
//! The text comes from this crate's own writers, so it is well formed and is not checked again.

use super::hpack::FIELD_OVERHEAD;
use crate::bytes;
use crate::write::Scheme;

/// Maximum length of a header name that is lowercased on the stack.
const SHORT_NAME: usize = 128;

/// Splits off the first line, without its CRLF.
#[inline(always)]
fn next_line<'a>(text: &mut &'a [u8]) -> &'a [u8] {
    let (line, rest) = text.split_at(bytes::value_end(text, 0));
    *text = rest.get(2..).unwrap_or_default();
    line
}

/// Splits off the request line and Host, which must be the first header. Returns the values of
/// `:method`, `:path` and `:authority`.
#[inline]
fn request_start<'a>(text: &mut &'a [u8]) -> [&'a [u8]; 3] {
    let line = next_line(text);
    let line = line.strip_suffix(b" HTTP/1.1").unwrap_or(line);
    let mut words = line.splitn(2, |byte| *byte == b' ');
    let authority = next_line(text).strip_prefix(b"Host: ");
    [words.next(), words.next(), authority].map(Option::unwrap_or_default)
}

/// Splits off the next header that is not connection-specific, and returns its name and value.
#[inline(always)]
fn next_field<'a>(text: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    loop {
        let (name, rest) = text.split_at(bytes::token_run(text, 0).0);
        *text = rest.strip_prefix(b":")?;
        let value = bytes::trim(next_line(text));
        let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
        let is_specific = match name.len() {
            7 => is(b"upgrade"),
            10 => is(b"connection") || is(b"keep-alive"),
            16 => is(b"proxy-connection"),
            17 => is(b"transfer-encoding"),
            _ => false,
        };
        if !is_specific {
            return Some((name, value));
        }
    }
}

pub(crate) fn request(
    out: &mut Vec<u8>,
    mut text: &[u8],
    scheme: Scheme,
    encode: impl Fn(&mut Vec<u8>, &[u8], &[u8]),
) {
    let [method, path, authority] = request_start(&mut text);
    encode(out, b":method", method);
    encode(out, b":scheme", scheme.name());
    encode(out, b":path", path);
    if !authority.is_empty() {
        encode(out, b":authority", authority);
    }
    fields(out, text, encode);
}

/// The size of a request's header list, as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
pub(super) fn request_list_size(mut text: &[u8], scheme: Scheme) -> usize {
    let [method, path, authority] = request_start(&mut text);
    let pseudo: [(&[u8], _); 4] = [
        (b":method", method),
        (b":scheme", scheme.name()),
        (b":path", path),
        (b":authority", authority),
    ];
    let all = pseudo.into_iter().chain(std::iter::from_fn(|| next_field(&mut text)));
    all.map(|(name, value)| name.len() + value.len() + FIELD_OVERHEAD).sum()
}

pub(crate) fn response(
    out: &mut Vec<u8>,
    mut text: &[u8],
    encode: impl Fn(&mut Vec<u8>, &[u8], &[u8]),
) {
    let status = next_line(&mut text).get("HTTP/1.1 ".len().."HTTP/1.1 200".len());
    encode(out, b":status", status.unwrap_or_default());
    fields(out, text, encode);
}

/// Encodes header lines up to the empty line, except for connection-specific ones.
pub(crate) fn fields(
    out: &mut Vec<u8>,
    mut text: &[u8],
    encode: impl Fn(&mut Vec<u8>, &[u8], &[u8]),
) {
    let (mut short, mut long) = ([0; SHORT_NAME], Vec::new());
    while let Some((name, value)) = next_field(&mut text) {
        let lower = short.get_mut(..name.len()).unwrap_or_else(|| {
            long.resize(name.len(), 0);
            &mut long[..]
        });
        lower.iter_mut().zip(name).for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
        encode(out, lower, value);
    }
}
