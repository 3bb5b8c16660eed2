//! Compares a stored response with a client's preconditions and range, and with a backend's
//! validators (RFC 9111 section 4.3).

use http_codec::ResponseHead;

use super::headers::{Headers, Lines, ParsedHeaders};
use super::object::Object;
use crate::date;
use crate::filter::{Selection, parse_range};

/// Whether a backend's 304, or its response to a HEAD, confirms the cached response, shows that it
/// has changed, or is inconclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmation {
    Same,
    Changed,
    Unknown,
}

/// Compares a 304, or the response to a HEAD, with the stored response (RFC 9111 sections 4.3.4 and
/// 4.3.5).
pub(super) fn confirmation(
    head: &ResponseHead,
    headers: ParsedHeaders<'_>,
    stored: &Object,
) -> Confirmation {
    let is_equal = |name: &[u8]| {
        let (new, old) = headers.first(name).zip(stored.headers().first(name))?;
        Some(opaque_tag(new) == opaque_tag(old))
    };
    let (tag, date) = (is_equal(b"etag"), is_equal(b"last-modified"));
    let lengths = head.length.zip(stored.content.identity.progress.len());
    match head.status {
        304 if tag == Some(false) => Confirmation::Changed,
        304 => Confirmation::Same,
        status if status != stored.status => Confirmation::Changed,
        _ if [tag, date, lengths.map(|(new, old)| new == old)].contains(&Some(false)) => {
            Confirmation::Changed
        }
        // Without a validator, a monitor's HEAD requests would keep an old body fresh for ever.
        200 if tag.or(date).is_some() => Confirmation::Same,
        _ => Confirmation::Unknown,
    }
}

/// Evaluates a request's preconditions and `Range` header against a cached response. The range is
/// ignored if the body's length `len` is not known yet.
pub(super) fn select(
    request: Lines<'_>,
    object: &Object,
    len: Option<u64>,
    is_get: bool,
) -> Selection {
    if request.0.is_empty() || !(200..300).contains(&object.status) {
        return Selection::Whole;
    }
    let stored = object.headers();
    if is_not_modified(request, stored) {
        return Selection::NotModified;
    }
    let range = request.only(b"range").filter(|_| is_get && object.status == 200);
    // RFC 9110 section 13.1.5: only a strong validator shows that the parts belong together.
    let is_current = |validator: &[u8]| {
        !validator.starts_with(b"W/")
            && [stored.first(b"etag"), stored.first(b"last-modified")].contains(&Some(validator))
    };
    let range = range.filter(|_| request.first(b"if-range").is_none_or(is_current));

    range.zip(len).and_then(|(range, len)| parse_range(range, len)).unwrap_or(Selection::Whole)
}

/// The first and last byte and the complete length in a response's `Content-Range`.
pub(super) fn content_range(headers: ParsedHeaders<'_>) -> Option<[u64; 3]> {
    let text = str::from_utf8(headers.only(b"content-range")?).ok()?.strip_prefix("bytes ")?;
    let (first, rest) = text.split_once('-')?;
    let (last, complete) = rest.split_once('/')?;
    Some([first.parse().ok()?, last.parse().ok()?, complete.parse().ok()?])
}

/// An entity tag without the prefix that marks it as weak.
fn opaque_tag(tag: &[u8]) -> &[u8] {
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

fn is_not_modified(request: Lines<'_>, stored: Lines<'_>) -> bool {
    if request.has(b"if-none-match") {
        let own = stored.first(b"etag").map(opaque_tag);
        return request
            .members(b"if-none-match")
            .any(|tag| tag == b"*" || Some(opaque_tag(tag)) == own);
    }
    request.only(b"if-modified-since").and_then(date::parse_any).is_some_and(|since| {
        let modified = stored.first(b"last-modified").or(stored.first(b"date"));
        modified.and_then(date::parse_any).is_some_and(|modified| modified <= since)
    })
}
