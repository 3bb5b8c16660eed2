//! The headers that belong to HTTP itself, and that no document or script may set.

#![forbid(unsafe_code)]

/// The headers that frame or route a message, in lower case.
pub const FRAMING_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "max-forwards",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Whether `name` is one of [`FRAMING_HEADERS`], in upper or lower case.
#[must_use]
pub fn is_framing_header(name: &str) -> bool {
    FRAMING_HEADERS.iter().any(|framing| framing.eq_ignore_ascii_case(name))
}
