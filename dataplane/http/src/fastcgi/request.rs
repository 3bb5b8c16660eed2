//! Writes the records of a request.

use std::ops::Range;

use super::{
    BEGIN_REQUEST, MAX_CONTENT_BYTES, PARAMS, STDIN, is_one_of, lines, split_header, write_record,
};
use crate::write::decimal;

/// The responder role, without `FCGI_KEEP_CONN`: an idle connection would block a worker of PHP-FPM.
const RESPONDER: [u8; 8] = [0, 1, 0, 0, 0, 0, 0, 0];

/// Headers that do not become parameters. Libraries take `HTTP_PROXY` for their own proxy.
const DROPPED_HEADERS: [&str; 4] = ["proxy", "connection", "transfer-encoding", "te"];

/// A parameter does not fit into one record. PHP-FPM cannot read one that spans two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a parameter is longer than a FastCGI record")]
pub struct ParameterTooLong;

/// The parameters of a request, with one value for each name. Its buffers can be reused.
#[derive(Debug, Default)]
pub struct Parameters {
    text: Vec<u8>,
    entries: Vec<Entry>,
}

/// The positions of a parameter in [`Parameters::text`].
#[derive(Debug)]
struct Entry {
    name: Range<usize>,
    value: Range<usize>,
}

impl Parameters {
    /// Removes all parameters.
    #[inline]
    pub fn clear(&mut self) {
        self.text.clear();
        self.entries.clear();
    }

    /// Whether there is no parameter.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds a parameter, unless there is one with this name.
    pub fn add(&mut self, name: &str, value: &[u8]) {
        self.add_with(name, |out| out.extend_from_slice(value));
    }

    /// Like [`Self::add`], with the value that `write` appends.
    pub fn add_with(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.text.len();
        self.text.extend_from_slice(name.as_bytes());
        self.finish_entry(start, write);
    }

    /// The names and values, in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.entries.iter().map(|it| (&self.text[it.name.clone()], &self.text[it.value.clone()]))
    }

    /// Completes the parameter whose name is at the end of the text, from `start` on.
    fn finish_entry(&mut self, start: usize, write: impl FnOnce(&mut Vec<u8>)) {
        let name = start..self.text.len();
        if self.iter().any(|(known, _)| known == &self.text[name.clone()]) {
            return self.text.truncate(start);
        }

        write(&mut self.text);
        self.entries.push(Entry { value: name.end..self.text.len(), name });
    }

    /// Adds an `HTTP_` parameter for each header name, with its values joined.
    fn add_headers<'h>(&mut self, mut headers: impl Iterator<Item = (&'h [u8], &'h [u8])> + Clone) {
        while let Some((name, value)) = headers.next() {
            // A script could not tell `X_User` or `X.User` from `X-User`.
            let is_plain = name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-');
            if !is_plain || is_one_of(name, &DROPPED_HEADERS) {
                continue;
            }

            let start = self.text.len();
            let convert = |byte: &u8| if *byte == b'-' { b'_' } else { byte.to_ascii_uppercase() };
            self.text.extend_from_slice(b"HTTP_");
            self.text.extend(name.iter().map(convert));

            let separator = if name.eq_ignore_ascii_case(b"cookie") { b"; " } else { b", " };
            let repeated = headers.clone().filter(|(other, _)| other.eq_ignore_ascii_case(name));
            self.finish_entry(start, |out| {
                out.extend_from_slice(value);
                for (_, value) in repeated {
                    out.extend_from_slice(separator);
                    out.extend_from_slice(value);
                }
            });
        }
    }
}

/// Appends the records that begin a request. `head` is the request in HTTP/1.1, whose method and
/// headers are added to `parameters`. `body_len` is `None` for a request without a body.
///
/// # Errors
/// If a parameter is too long. `out` then has a part of the records.
pub fn write_head(
    out: &mut Vec<u8>,
    parameters: &mut Parameters,
    head: &[u8],
    body_len: Option<u64>,
) -> Result<(), ParameterTooLong> {
    // The headers are searched once for each name, so their lines are split only once.
    let headers: Vec<_> = lines(head).skip(1).filter_map(split_header).collect();
    let content_type = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(b"content-type"));

    parameters.add("REQUEST_METHOD", head.split(|byte| *byte == b' ').next().unwrap_or_default());
    parameters.add("CONTENT_TYPE", content_type.map_or(&[][..], |(_, value)| value));
    parameters.add_with("CONTENT_LENGTH", |out| {
        if let Some(len) = body_len {
            decimal(out, len);
        }
    });
    parameters.add_headers(headers.iter().copied());

    write_record(out, BEGIN_REQUEST, &RESPONDER);
    let mut record = open_params(out);
    for (name, value) in parameters.iter() {
        let len = length_bytes(name) + length_bytes(value) + name.len() + value.len();
        if len > MAX_CONTENT_BYTES {
            return Err(ParameterTooLong);
        }
        if out.len() - record + len > MAX_CONTENT_BYTES {
            close_params(out, record);
            record = open_params(out);
        }

        write_length(out, name);
        write_length(out, value);
        out.extend_from_slice(name);
        out.extend_from_slice(value);
    }

    close_params(out, record);
    write_record(out, PARAMS, &[]);
    Ok(())
}

/// Appends a part of the request body.
pub fn write_body(out: &mut Vec<u8>, data: &[u8]) {
    for content in data.chunks(MAX_CONTENT_BYTES) {
        write_record(out, STDIN, content);
    }
}

/// Appends the end of the request body, which a request without a body needs, too.
pub fn write_end(out: &mut Vec<u8>) {
    write_record(out, STDIN, &[]);
}

/// Appends the header of a PARAMS record, and returns the position of its content.
fn open_params(out: &mut Vec<u8>) -> usize {
    write_record(out, PARAMS, &[]);
    out.len()
}

/// Fills in the length of the record whose content begins at `start`.
fn close_params(out: &mut [u8], start: usize) {
    let len = (out.len() - start) as u16;
    out[start - 4..start - 2].copy_from_slice(&len.to_be_bytes());
}

fn length_bytes(text: &[u8]) -> usize {
    if text.len() < 0x80 { 1 } else { 4 }
}

fn write_length(out: &mut Vec<u8>, text: &[u8]) {
    match length_bytes(text) {
        1 => out.push(text.len() as u8),
        _ => out.extend_from_slice(&(text.len() as u32 | 0x8000_0000).to_be_bytes()),
    }
}
