//! The client side of FastCGI 1.0 for the responder role, with one request for each connection.
//!
//! Like [`crate::h2`], it translates to and from the text of HTTP/1.1:
//!
//! ```text
//! Parameters, request head -> write_head -> BEGIN_REQUEST, PARAMS
//! request body             -> write_body -> STDIN
//! STDOUT, END_REQUEST      -> Decoder    -> response head and body
//! ```

mod request;
mod response;
#[cfg(test)]
mod tests;

pub use request::{ParameterTooLong, Parameters, write_body, write_end, write_head};
pub use response::{DecodeError, Decoder};

const VERSION: u8 = 1;
/// The ID of a connection's only request.
const REQUEST_ID: [u8; 2] = [0, 1];
const HEADER_BYTES: usize = 8;
const MAX_CONTENT_BYTES: usize = 0xffff;

const BEGIN_REQUEST: u8 = 1;
const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;

/// Appends a record without padding. `content` has at most [`MAX_CONTENT_BYTES`].
fn write_record(out: &mut Vec<u8>, kind: u8, content: &[u8]) {
    debug_assert!(content.len() <= MAX_CONTENT_BYTES);
    let [high, low] = (content.len() as u16).to_be_bytes();

    out.extend_from_slice(&[VERSION, kind, REQUEST_ID[0], REQUEST_ID[1], high, low, 0, 0]);
    out.extend_from_slice(content);
}

/// The lines of a head, without their endings, up to the empty one.
fn lines(head: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    head.split(|byte| *byte == b'\n')
        .map(|line| line.strip_suffix(b"\r").unwrap_or(line))
        .take_while(|line| !line.is_empty())
}

/// The name and the value of a header line.
fn split_header(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((&line[..colon], line[colon + 1..].trim_ascii()))
}

fn is_one_of(name: &[u8], names: &[&str]) -> bool {
    names.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(name))
}
