//! Encodes HTTP/1.1 text as header blocks.
//!
//! The text comes from this crate's own writers, so it is well formed and is not checked again.

use super::hpack::encode;
use crate::http::bytes;
use crate::http::write::Scheme;

/// Names up to this length are put into lower case on the stack.
const SHORT_NAME: usize = 128;

/// Splits off the first line, without its CRLF.
#[inline]
fn next_line<'a>(text: &mut &'a [u8]) -> &'a [u8] {
    let (line, rest) = text.split_at(bytes::value_end(text, 0));
    *text = rest.get(2..).unwrap_or_default();
    line
}

/// Encodes a request head whose first header is Host.
pub(super) fn request(out: &mut Vec<u8>, mut text: &[u8], scheme: Scheme) {
    let line = next_line(&mut text);
    let line = line.strip_suffix(b" HTTP/1.1").unwrap_or(line);
    let mut words = line.splitn(2, |byte| *byte == b' ');
    encode::field(out, b":method", words.next().unwrap_or_default());
    encode::field(out, b":scheme", scheme.name());
    encode::field(out, b":path", words.next().unwrap_or_default());
    if let Some(authority @ [_, ..]) = next_line(&mut text).strip_prefix(b"Host: ") {
        encode::field(out, b":authority", authority);
    }
    fields(out, text);
}

pub(super) fn response(out: &mut Vec<u8>, mut text: &[u8]) {
    let status = next_line(&mut text).get("HTTP/1.1 ".len().."HTTP/1.1 200".len());
    encode::field(out, b":status", status.unwrap_or_default());
    fields(out, text);
}

/// Encodes header lines up to the empty line, except for connection-specific ones.
pub(super) fn fields(out: &mut Vec<u8>, mut text: &[u8]) {
    let (mut short, mut long) = ([0; SHORT_NAME], Vec::new());
    loop {
        let line = next_line(&mut text);
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { return };
        let name = match short.get_mut(..colon) {
            Some(name) => name,
            None => {
                long.resize(colon, 0);
                &mut long[..]
            }
        };
        name.iter_mut().zip(line).for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
        match &*name {
            b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding"
            | b"upgrade" => {}
            name => encode::field(out, name, bytes::trim(&line[colon + 1..])),
        }
    }
}
