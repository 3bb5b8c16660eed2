//! HTTP/1.1 for the proxy (RFC 9112, and RFC 9110 for what it means): bytes in, spans out.
//!
//! Owns what a message is and how one is written; no socket, no clock, no allocation per
//! message. A message is never passed through: it is read to the last byte of its grammar,
//! refused where two readers could understand it differently, and written anew.
//!
//! ```text
//! bytes -> request() / response() -> head, Fields (spans) -> write::request / write::response
//!       -> Body::next() -> Data, Data, ..., End           -> write::chunk, write::last_chunk
//! ```
//!
//! [`h2`] translates HTTP/2 to and from the same text.
//!
//! Offsets are into the slice given to the call that returned them, and so are good until the
//! caller drops bytes before them.

#![forbid(unsafe_code)]

mod authority;
mod body;
mod bytes;
mod error;
mod fields;
mod h1;
pub mod h2;
mod names;
pub mod path;
mod status;
mod target;

pub use body::{Body, BodyEvent};
pub use error::ParseError;
pub use fields::{Field, Fields, Span};
pub use h1::chunked::Chunked;
pub use h1::request::{Method, RequestHead, request};
pub use h1::response::{RequestInfo, ResponseHead, response};
pub use h1::scan::Scan;
pub use h1::write;
pub use names::KnownHeader;
pub use status::reason_phrase;
pub use target::{Form, Target};

/// How much of a peer's head is looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadLimits {
    /// Bytes of a head, start line and empty line included; as many again for a message's
    /// chunk extensions and trailers together. Beyond: 431.
    pub head_bytes: usize,
    /// Bytes of a request line with its CRLF. RFC 9112 section 3 asks for 8,000 at least.
    /// Beyond: 414.
    pub line_bytes: usize,
    /// Field lines of a head. Beyond: 431.
    pub fields: usize,
}

impl HeadLimits {
    /// For heads of so many bytes.
    pub fn of(head_bytes: usize) -> Self {
        let line_bytes = (head_bytes / 4).max(8 << 10).min(head_bytes);
        Self { head_bytes, line_bytes, fields: 100 }
    }
}

impl Default for HeadLimits {
    fn default() -> Self {
        Self::of(32 << 10)
    }
}

/// Who has sent a message.
///
/// What a client sends is refused where two readers could understand it differently, since there are
/// always two: this proxy and the server behind. An answer is written anew for whoever reads it next,
/// so that it may deviate from the grammar as long as there is only one way to understand it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// Who asks.
    Client,
    /// Who answers.
    Server,
}

/// The versions spoken here, oldest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// HTTP/1.0: no chunks, and connections end unless both sides say otherwise.
    Http10,
    /// HTTP/1.1.
    #[default]
    Http11,
    /// HTTP/2. Its heads are parsed as HTTP/1.1 text, and the caller then sets this version.
    Http2,
}

/// Where a message's body ends (RFC 9112 section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// There is none.
    None,
    /// After so many bytes.
    Length(u64),
    /// After the chunk of size 0 and its trailers.
    Chunked,
    /// With the connection; responses only.
    UntilClose,
}
