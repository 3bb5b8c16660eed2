//! The proxy's HTTP/1.1 codec (RFC 9112 and RFC 9110), without I/O, clock or per-message
//! allocation.
//!
//! Messages are never passed through verbatim: they are fully parsed, rejected if ambiguous, and
//! serialized again.
//!
//! ```text
//! bytes -> request() / response() -> head, Fields (spans) -> write::request / write::response
//!       -> Body::next() -> Data, Data, ..., End           -> write::chunk, write::last_chunk
//! ```
//!
//! [`h2`] and [`h3`] translate HTTP/2 and HTTP/3 to and from the same text.
//!
//! Offsets refer to the slice passed to the call that returned them, and are valid until the caller
//! drops earlier bytes.

#![forbid(unsafe_code)]

mod authority;
mod body;
mod bytes;
mod error;
pub mod fastcgi;
mod fields;
mod h1;
pub mod h2;
pub mod h3;
mod names;
pub mod path;
mod status;
mod target;
pub mod terms;

pub use body::{Body, BodyEvent};
pub use error::ParseError;
pub use fields::{Field, Fields, Span};
pub use h1::chunked::Chunked;
pub use h1::request::{Method, RequestHead, request};
pub use h1::response::{RequestInfo, ResponseHead, response};
pub use h1::scan::HeadScan;
pub use h1::write;
pub use names::KnownHeader;
pub use status::reason_phrase;
pub use target::{Form, Target};

/// Size limits for a peer's message head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadLimits {
    /// Maximum bytes of a head, including the start line and the empty line. Chunk extensions and
    /// trailers together get the same allowance. Exceeding it gives 431.
    pub head_bytes: usize,
    /// Maximum bytes of a request line with its CRLF. RFC 9112 section 3 recommends at least 8,000.
    /// Exceeding it gives 414.
    pub line_bytes: usize,
    /// Maximum number of header lines. Exceeding it gives 431.
    pub fields: usize,
    /// Whether a request target may have non-ASCII bytes, backslashes and invalid percent-encodings.
    /// [`path::validate`] then makes the checks that the parser has skipped.
    pub is_lenient: bool,
}

impl HeadLimits {
    /// Derives all limits from the maximum head size.
    pub fn of(head_bytes: usize) -> Self {
        let line_bytes = (head_bytes / 4).max(8 << 10).min(head_bytes);
        Self { head_bytes, line_bytes, fields: 100, is_lenient: false }
    }
}

impl Default for HeadLimits {
    fn default() -> Self {
        Self::of(32 << 10)
    }
}

/// The sender of a message, which decides how strictly it is parsed.
///
/// Ambiguous requests are rejected, because the proxy and the backend might interpret them
/// differently. Responses may deviate from the grammar as long as they are unambiguous, since they
/// are serialized again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The message is a request.
    Client,
    /// The message is a response.
    Server,
}

/// The supported HTTP versions, oldest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// HTTP/1.0: no chunked encoding, and connections close unless both sides send
    /// `Connection: keep-alive`.
    Http10,
    /// HTTP/1.1.
    #[default]
    Http11,
    /// HTTP/2. Its heads are parsed as HTTP/1.1 text, and the caller then sets this version.
    Http2,
    /// HTTP/3. Its heads are parsed like those of HTTP/2.
    Http3,
}

/// Where a message's body ends (RFC 9112 section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// The message has no body.
    None,
    /// The body has this length.
    Length(u64),
    /// The body ends with the zero-size chunk and its trailers.
    Chunked,
    /// The body ends when the connection closes. Responses only.
    UntilClose,
}
