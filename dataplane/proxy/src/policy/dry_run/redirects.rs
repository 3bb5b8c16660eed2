//! The redirect that a dry run gets for a reading. The client has sent another path, so the redirect
//! must neither lead back to that path nor replace the client's text by the reading's.

use std::ops::Range;

use http_codec::write::Scheme;
use routing::config::MAX_SEGMENTS;
use routing::route::aliases::Alias;
use routing::route::escaped_paths::escape_where;

use crate::cache::Lines;
use crate::views::{ClientRequest, RequestTarget};

/// The `Location` among the header lines of a response.
pub(super) struct Location<'a> {
    /// The scheme and the authority. Empty if the URL has none.
    origin: &'a [u8],
    /// The path and the query.
    pub(super) target: &'a [u8],
    pub(super) path: &'a [u8],
    /// The position of the path in the header lines.
    path_start: usize,
}

impl<'a> Location<'a> {
    pub(super) fn find(headers: &'a [u8]) -> Option<Self> {
        let mut start = 0;
        for (_, line) in Lines(headers).iter() {
            if let Some(url) = line.strip_prefix(b"Location: ") {
                return Some(Self::parse(url.trim_ascii_end(), start + line.len() - url.len()));
            }
            start += line.len();
        }
        None
    }

    fn parse(url: &'a [u8], start: usize) -> Self {
        let mut slashes = (0..url.len()).filter(|at| url[*at] == b'/');
        let origin_len =
            if url.starts_with(b"/") { 0 } else { slashes.nth(2).unwrap_or(url.len()) };

        let (origin, target) = url.split_at(origin_len);
        let path = RequestTarget::parse(target).path;
        Self { origin, target, path, path_start: start + origin_len }
    }

    /// Whether the URL has the scheme, the host and the port of `request`.
    pub(super) fn is_local(&self, request: &ClientRequest<'_>) -> bool {
        let scheme: &[u8] = if request.scheme == Scheme::Https { b"https://" } else { b"http://" };
        let host = request.head.host.of(request.bytes);
        let is_own_port = |port: &[u8]| {
            port.is_empty() || request.port.is_some_and(|own| port == format!(":{own}").as_bytes())
        };

        let authority = self.origin.strip_prefix(scheme);
        self.origin.is_empty()
            || authority.and_then(|it| it.strip_prefix(host)).is_some_and(is_own_port)
    }

    /// Whether the path differs from `other` only in escapes, slashes, parameters and case.
    pub(super) fn is_spelling_of(&self, other: &[u8]) -> bool {
        let canonical = |path: &[u8]| {
            let mut out = Vec::new();
            Alias::WithoutParameters.write(path, &mut out);
            out.pop_if(|byte| *byte == b'/');
            out
        };

        canonical(self.path).eq_ignore_ascii_case(&canonical(other))
    }
}

/// Gives the `Location` in `headers` the spelling of the `sent` path, where its path or its query has a
/// copy of the end of `reading`.
pub(super) fn restore_spelling(headers: &mut Vec<u8>, sent: RequestTarget<'_>, reading: &[u8]) {
    let Some(Location { target, path, path_start, .. }) = Location::find(headers) else { return };

    let built = sent.query.and_then(|query| target.strip_suffix(query)).unwrap_or(target);
    let path = path_start..path_start + path.len();
    let query = path.end..path.end.max(path_start + built.len());

    // The query is first, since a replacement moves the text behind it.
    restore_copy(headers, query, b"&+;", sent.path, reading);
    restore_copy(headers, path, b"", sent.path, reading);
}

/// Restores the longest copy within a `part` of the headers, in which the `reserved` bytes are escaped.
fn restore_copy(
    headers: &mut Vec<u8>,
    part: Range<usize>,
    reserved: &[u8],
    sent: &[u8],
    reading: &[u8],
) {
    let encode = |text: &[u8]| escape_where(text, |byte| reserved.contains(&byte));
    let starts = (1..sent.len()).filter(|at| sent[at - 1] == b'/');
    let mut copy = Vec::new();

    for tail in starts.take(MAX_SEGMENTS).map(|at| &sent[at..]) {
        for alias in Alias::of(tail) {
            alias.write(tail, &mut copy);
            // A path that starts with two slashes would name another host.
            if matches!(copy[..], [] | [b'/', ..]) || !reading.ends_with(&copy) {
                continue;
            }

            if let Some(found) = find_value(&headers[part.clone()], &encode(&copy)) {
                headers.splice(part.start + found.start..part.start + found.end, encode(tail));
                return;
            }
        }
    }
}

/// The last place at which `value` begins a segment or a parameter's value, and ends a word.
fn find_value(text: &[u8], value: &[u8]) -> Option<Range<usize>> {
    let mut places = (1..text.len()).rev().map(|start| start..start + value.len());

    places.find(|place| {
        matches!(text[place.start - 1], b'/' | b'=')
            && text.get(place.clone()) == Some(value)
            && !text.get(place.end).is_some_and(u8::is_ascii_alphanumeric)
    })
}
