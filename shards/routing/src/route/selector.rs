//! The names in header matches that select a part of the request as the client sent it.
//!
//! They begin with a colon, like the pseudo-headers of HTTP/2, so no real header has such a name.

#![forbid(unsafe_code)]

use super::{Headers, Request};

/// The part of a request that a header match tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selector<'a> {
    /// The only line of a header, if that line is forwarded.
    Header(&'a [u8]),
    /// `:method`, including extension methods such as PROPFIND.
    Method,
    /// `:path`: the path and query, neither decoded nor normalized.
    Target,
    /// `:query`: the query without its question mark, not decoded.
    Query,
    /// `:any:NAME`: at least one received line of the header must match.
    AnyLine(&'a [u8]),
    /// `:all:NAME`: the header must be present, and all its received lines must match.
    AllLines(&'a [u8]),
}

impl<'a> Selector<'a> {
    /// Parses the lower-case name of a header match.
    #[must_use]
    #[inline]
    pub fn parse(name: &'a [u8]) -> Self {
        match name {
            [b':', b'a', b'n', b'y', b':', header @ ..] => Self::AnyLine(header),
            [b':', b'a', b'l', b'l', b':', header @ ..] => Self::AllLines(header),
            b":method" => Self::Method,
            b":path" => Self::Target,
            b":query" => Self::Query,
            _ => Self::Header(name),
        }
    }

    /// Whether the selected part of the request exists and passes `test`.
    #[inline]
    pub(super) fn matches<H: Headers + ?Sized>(
        self,
        request: &Request<'_>,
        headers: &H,
        test: impl Fn(&[u8]) -> bool,
    ) -> bool {
        match self {
            Self::Header(name) => headers.get(name).is_some_and(test),
            Self::Method => test(request.method),
            Self::Target => headers.target().is_some_and(test),
            Self::Query => test(request.query),
            Self::AnyLine(name) => headers.received(name).any(test),
            Self::AllLines(name) => {
                headers.received(name).next().is_some() && headers.received(name).all(test)
            }
        }
    }
}
