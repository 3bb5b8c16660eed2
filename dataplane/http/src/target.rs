//! The target of a request, in the four forms of RFC 9112 section 3.2.

use super::ParseError;
use super::authority::{self, Authority};
use super::bytes::{self, ODD, QUERY};
use super::fields::Span;

/// The form of a request target (RFC 9112 section 3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Origin form: `/path?query`.
    Origin,
    /// Absolute form: `http://host/path?query`. Its host overrides the `Host` header.
    Absolute,
    /// Asterisk form: `*`, for OPTIONS only.
    Asterisk,
    /// Authority form: `host:port`, for CONNECT only.
    Authority,
}

/// A parsed request target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The syntactic form of the target.
    pub form: Form,
    /// The path as received, which may be empty in absolute form. See [`Target::path`].
    pub path: Span,
    /// The query, without its question mark.
    pub query: Option<Span>,
    /// Whether the path has no percent sign and no dot, so that it needs no normalization.
    pub plain: bool,
}

impl Target {
    /// The target's path: `/` for an absolute target without one (RFC 9112 section 3.2.1), `*` in
    /// asterisk form, and empty only in authority form.
    #[inline]
    pub fn path<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        if self.path.is_empty() && self.form == Form::Absolute { b"/" } else { self.path.of(bytes) }
    }
}

/// Parses an origin-form target at `at`. Returns it and its end offset.
#[inline(always)]
pub(crate) fn origin(window: &[u8], at: usize) -> (Target, usize) {
    let (path, classes) = bytes::path_run(window, at);
    let (query, end) = match window.get(path) {
        Some(b'?') => {
            let (end, _) = bytes::run(window, path + 1, QUERY);
            (Some(Span::new(path + 1, end)), end)
        }
        _ => (None, path),
    };
    let plain = classes & ODD == 0;
    (Target { form: Form::Origin, path: Span::new(at, path), query, plain }, end)
}

/// Parses an origin-form target of any bytes except controls, whitespace and `#`.
pub(crate) fn lenient_origin(window: &[u8], span: Span) -> Option<Target> {
    let (text, start) = (span.of(window), span.start as usize);
    let is_allowed = |byte: &u8| *byte >= 0x80 || bytes::class(*byte) & QUERY != 0;
    let mark = text.iter().position(|byte| *byte == b'?');
    (text.starts_with(b"/") && text.iter().all(is_allowed)).then(|| Target {
        form: Form::Origin,
        path: Span::new(start, start + mark.unwrap_or(text.len())),
        query: mark.map(|mark| Span::new(start + mark + 1, start + text.len())),
        plain: false,
    })
}

/// Parses a request target of any form. CONNECT requires authority form, and only OPTIONS may use `*`.
pub(crate) fn any(
    window: &[u8],
    span: Span,
    connect: bool,
    options: bool,
) -> Result<(Target, Option<Authority>), ParseError> {
    let text = span.of(window);
    if text.contains(&b'#') {
        return Err(ParseError::Fragment);
    }
    if !bytes::all(text, QUERY) {
        let target = with_utf8_query(window, span).filter(|_| !connect);
        return target.map(|target| (target, None)).ok_or(ParseError::Target);
    }
    let (start, end) = (span.start as usize, span.start as usize + text.len());
    if connect {
        // RFC 9112 section 3.2.3: host and port, both.
        let authority = authority::authority(window, span)?;
        authority.port.ok_or(ParseError::Target)?;
        let path = Span::new(end, end);
        return Ok((
            Target { form: Form::Authority, path, query: None, plain: true },
            Some(authority),
        ));
    }
    if text == b"*" {
        // RFC 9112 section 3.2.4.
        let target = Target { form: Form::Asterisk, path: span, query: None, plain: true };
        return if options { Ok((target, None)) } else { Err(ParseError::Target) };
    }
    if text[0] == b'/' {
        return whole(window, start, end).map(|target| (target, None));
    }
    let scheme = [b"http://".as_slice(), b"https://"].into_iter();
    let scheme = scheme.map(<[u8]>::len).zip([b"http://".as_slice(), b"https://"]);
    let found = scheme.into_iter().find(|(len, name)| {
        text.get(..*len).is_some_and(|prefix| prefix.eq_ignore_ascii_case(name))
    });
    let (skip, _) = found.ok_or(ParseError::Target)?;
    let rest = &text[skip..];
    let len = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).unwrap_or(rest.len());
    let authority = authority::authority(window, Span::new(start + skip, start + skip + len))?;
    let target = Target { form: Form::Absolute, ..whole(window, start + skip + len, end)? };
    Ok((target, Some(authority)))
}

/// Parses an origin-form target whose query has unencoded UTF-8, as curl sends what was typed.
fn with_utf8_query(window: &[u8], span: Span) -> Option<Target> {
    let lenient = lenient_origin(window, span)?;
    std::str::from_utf8(lenient.query?.of(window)).ok()?;

    let start = span.start as usize;
    let path = whole(window, start, start + lenient.path.len as usize).ok()?;

    Some(Target { query: lenient.query, ..path })
}

/// Parses `window[start..end]` as a path with an optional query.
fn whole(window: &[u8], start: usize, end: usize) -> Result<Target, ParseError> {
    let (target, stop) = origin(&window[..end], start);
    if stop == end { Ok(target) } else { Err(ParseError::Target) }
}

/// Checks that each percent-encoding in a path is complete and not NUL.
#[cold]
pub(crate) fn check_percents(path: &[u8]) -> Result<(), ParseError> {
    let mut rest = path;
    while let Some(at) = rest.iter().position(|byte| *byte == b'%') {
        let digits = rest.get(at + 1..at + 3).ok_or(ParseError::PercentEncoding)?;
        match (bytes::hex(digits[0]), bytes::hex(digits[1])) {
            (Some(0), Some(0)) => return Err(ParseError::PathNul),
            (Some(_), Some(_)) => rest = &rest[at + 3..],
            _ => return Err(ParseError::PercentEncoding),
        }
    }
    Ok(())
}
