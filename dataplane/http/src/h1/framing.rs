//! Rules that span several headers: framing, host and connection options.
//!
//! They are checked when the head is complete.

use crate::bytes;
use crate::fields::{Field, Fields, Span};
use crate::names::KnownHeader;
use crate::{Framing, ParseError, Sender, Version};

/// Maximum number of options in all `Connection` headers together.
const MAX_OPTIONS: u32 = 32;

/// Framing and connection state, collected while the header lines are scanned.
#[derive(Debug)]
pub(super) struct HeadSummary {
    sender: Sender,
    pub(super) host: Option<Span>,
    length: Option<u64>,
    coded: bool,
    close: bool,
    keep_alive: bool,
    asks_upgrade: bool,
    options: u32,
    /// Whether `Connection` lists header names besides the standard options.
    names_fields: bool,
    upgrade: Option<Span>,
    upgrades: u32,
    pub(super) expects_continue: bool,
    pub(super) accepts_trailers: bool,
    /// The parsed `Max-Forwards` header. A malformed value is an error only for the methods that
    /// use it.
    pub(super) max_forwards: Option<Result<u32, ParseError>>,
    /// The first protocol violation found in the headers.
    error: Option<ParseError>,
    /// The first framing violation of a response. Ignored for responses that cannot have a body.
    framing_error: Option<ParseError>,
}

impl HeadSummary {
    #[inline(always)]
    pub(super) fn new(sender: Sender) -> Self {
        Self {
            sender,
            host: None,
            length: None,
            coded: false,
            close: false,
            keep_alive: false,
            asks_upgrade: false,
            options: 0,
            names_fields: false,
            upgrade: None,
            upgrades: 0,
            expects_continue: false,
            accepts_trailers: false,
            max_forwards: None,
            error: None,
            framing_error: None,
        }
    }

    /// Whether a client or a server sent the head.
    #[inline(always)]
    pub(super) fn sender(&self) -> Sender {
        self.sender
    }

    /// Records one header line.
    #[inline(always)]
    pub(super) fn note(&mut self, window: &[u8], field: &Field) {
        match field.known {
            KnownHeader::Other => {}
            KnownHeader::Host => {
                // RFC 9112 section 3.2: more than one MUST be answered 400.
                if self.host.replace(field.value).is_some() && self.sender == Sender::Client {
                    self.set_error(ParseError::HostTwice);
                }
            }
            _ => {
                if let Err(error) = self.record_special_header(window, field) {
                    self.set_error(error);
                }
            }
        }
    }

    /// Records that the last header continues on a folded line (obs-fold), which is an error for
    /// `Content-Length`, `Transfer-Encoding`, `Connection`, `Upgrade` and `Via`.
    #[cold]
    pub(super) fn note_fold(&mut self, known: KnownHeader) {
        let is_read = matches!(
            known,
            KnownHeader::ContentLength
                | KnownHeader::TransferEncoding
                | KnownHeader::Connection
                | KnownHeader::Upgrade
                | KnownHeader::Via
        );
        if is_read {
            self.set_error(ParseError::ObsFold);
        }
    }

    #[allow(clippy::collapsible_match, reason = "a guard that changes what it looks at")]
    fn record_special_header(&mut self, window: &[u8], field: &Field) -> Result<(), ParseError> {
        let value = field.value.of(window);
        if self.sender == Sender::Server {
            return self.record_response_header(value, field);
        }
        match field.known {
            KnownHeader::ContentLength => {
                // RFC 9110 section 8.6 allows merging or rejecting repeated identical values.
                // Rejecting is safer against request smuggling.
                if self.length.replace(length(value)?).is_some() {
                    return Err(ParseError::LengthTwice);
                }
            }
            KnownHeader::TransferEncoding => {
                if std::mem::replace(&mut self.coded, true) {
                    return Err(ParseError::CodingTwice);
                }
                coding(value)?;
            }
            KnownHeader::Connection => return self.note_connection(value),
            KnownHeader::Upgrade => {
                self.upgrade = Some(field.value);
                self.upgrades += 1;
            }
            KnownHeader::Expect => {
                // RFC 9110 section 10.1.1: a list, and any other member MAY be answered 417.
                for member in bytes::members(value) {
                    if !member.eq_ignore_ascii_case(b"100-continue") {
                        return Err(ParseError::Expectation);
                    }
                    self.expects_continue = true;
                }
            }
            KnownHeader::Te => {
                let mut codings = bytes::members(value);
                self.accepts_trailers |= codings.any(|one| one.eq_ignore_ascii_case(b"trailers"));
            }
            KnownHeader::MaxForwards => {
                let number = decimal(value).map(|number| number.unwrap_or(u64::MAX));
                let number = number.map(|number| u32::try_from(number).unwrap_or(u32::MAX));
                let is_first = self.max_forwards.is_none();
                let number = number.filter(|_| is_first).ok_or(ParseError::MaxForwards);
                self.max_forwards = Some(number);
            }
            _ => {}
        }
        Ok(())
    }

    /// Records a response header. Request-only headers are ignored.
    fn record_response_header(&mut self, value: &[u8], field: &Field) -> Result<(), ParseError> {
        match field.known {
            KnownHeader::ContentLength => {
                // RFC 9110 section 8.6: repeated identical values count as one.
                let mut note = |number: Result<u64, ParseError>| {
                    let noted = number.and_then(|number| match self.length.replace(number) {
                        Some(before) if before != number => Err(ParseError::LengthTwice),
                        _ => Ok(()),
                    });
                    self.framing_error = self.framing_error.or(noted.err());
                };
                match length(value) {
                    Ok(number) => note(Ok(number)),
                    Err(_) => {
                        let numbers = value.split(|byte| *byte == b',').map(bytes::trim);
                        numbers.for_each(|number| note(length(number)));
                    }
                }
            }
            KnownHeader::TransferEncoding => {
                let twice = std::mem::replace(&mut self.coded, true);
                let noted = if twice { Err(ParseError::CodingTwice) } else { coding(value) };
                self.framing_error = self.framing_error.or(noted.err());
            }
            KnownHeader::Connection => return self.note_connection(value),
            KnownHeader::Upgrade => {
                self.upgrade = Some(field.value);
                self.upgrades += 1;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the options of one `Connection` header (RFC 9110 section 7.6.1).
    fn note_connection(&mut self, value: &[u8]) -> Result<(), ParseError> {
        for option in bytes::members(value) {
            self.options += 1;
            // Some clients put the parameters of Keep-Alive here: `Keep-Alive, timeout=5`.
            let is_token =
                option.splitn(2, |byte| *byte == b'=').all(|it| bytes::all(it, bytes::TOKEN));
            if self.options > MAX_OPTIONS || !is_token && self.sender == Sender::Client {
                return Err(ParseError::Connection);
            }
            if option.eq_ignore_ascii_case(b"keep-alive") {
                self.keep_alive = true;
            } else if option.eq_ignore_ascii_case(b"close") {
                self.close = true;
            } else if option.eq_ignore_ascii_case(b"upgrade") {
                self.asks_upgrade = true;
            } else {
                self.names_fields = true;
            }
        }
        Ok(())
    }

    /// Records an error, unless there is one already.
    fn set_error(&mut self, error: ParseError) {
        self.error.get_or_insert(error);
    }

    /// The `Content-Length`, unless it is invalid or conflicts with `Transfer-Encoding`.
    pub(super) fn length(&self) -> Option<u64> {
        self.length.filter(|_| !self.coded && self.framing_error.is_none())
    }

    /// Returns the first violation other than framing errors, for a message that cannot have a
    /// body.
    pub(super) fn check(&self) -> Result<(), ParseError> {
        self.error.map_or(Ok(()), Err)
    }

    /// Whether `Connection` lists header names, which must then be dropped from trailers too.
    pub(super) fn names_fields(&self) -> bool {
        self.names_fields
    }

    /// The body framing that the headers declare, or the first violation.
    #[inline]
    pub(super) fn framing(&self, version: Version) -> Result<Framing, ParseError> {
        if let Some(error) = self.error.or(self.framing_error) {
            return Err(error);
        }
        match (self.coded, self.length) {
            (false, None) => Ok(Framing::None),
            (false, Some(length)) => Ok(Framing::Length(length)),
            // RFC 9112 section 6.1: the message MUST be treated as if its framing were faulty.
            (true, _) if version == Version::Http10 => Err(ParseError::CodingInOld),
            // Section 6.3: ought to be handled as an error, since it may be request smuggling.
            (true, Some(_)) => Err(ParseError::LengthWithCoding),
            (true, None) => Ok(Framing::Chunked),
        }
    }

    /// Whether the connection stays open after this message (RFC 9112 section 9.3). HTTP/1.0
    /// `keep-alive` is honored, since a reverse proxy acts as the origin server toward its clients.
    #[inline]
    pub(super) fn persists(&self, version: Version) -> bool {
        !self.close && (version == Version::Http11 || self.keep_alive)
    }

    /// The offered protocols, if there is exactly one `Upgrade` header and `Connection` lists it.
    #[inline]
    pub(super) fn upgrade(&self, version: Version) -> Option<Span> {
        // RFC 9110 section 7.8: it MUST be ignored in a request of HTTP/1.0.
        let wants_upgrade = self.asks_upgrade && self.upgrades == 1 && version == Version::Http11;
        self.upgrade.filter(|value| wants_upgrade && !value.is_empty())
    }

    /// Marks the headers listed in `Connection` as hop-by-hop.
    #[inline]
    pub(super) fn drop_connection_fields(&self, window: &[u8], fields: &mut Fields) {
        if self.names_fields {
            drop_connection_fields(window, fields);
        }
    }
}

/// Marks the headers listed in `Connection` as hop-by-hop, since they MUST be removed (RFC 9110
/// section 7.6.1). End-to-end headers are kept even if listed, so that a client cannot strip
/// headers that other hops add or rely on.
#[cold]
fn drop_connection_fields(window: &[u8], fields: &mut Fields) {
    let mut named = [Span::default(); MAX_OPTIONS as usize];
    let mut count = 0;
    for value in fields.all(KnownHeader::Connection) {
        for option in bytes::members(value.of(window)) {
            let start = option.as_ptr().addr() - window.as_ptr().addr();
            named[count] = Span::new(start, start + option.len());
            count += 1;
        }
    }
    for option in &named[..count] {
        let option = option.of(window);
        if !KnownHeader::of(option, 0, option.len()).is_end_to_end() {
            fields.omit(window, option);
        }
    }
}

/// Parses a `Content-Length`, which may contain only digits (RFC 9110 section 8.6).
fn length(value: &[u8]) -> Result<u64, ParseError> {
    match decimal(value) {
        Some(Some(number)) => Ok(number),
        Some(None) => Err(ParseError::LengthTooLarge),
        None if value.contains(&b',') => Err(ParseError::LengthTwice),
        None => Err(ParseError::Length),
    }
}

/// Parses a digits-only number. `Some(None)` means that it overflows a u64.
fn decimal(value: &[u8]) -> Option<Option<u64>> {
    if value.is_empty() || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let add =
        |number: u64, digit: &u8| number.checked_mul(10)?.checked_add(u64::from(digit - b'0'));
    Some(value.iter().try_fold(0, add))
}

/// Validates a `Transfer-Encoding`. Only `chunked` is supported.
fn coding(value: &[u8]) -> Result<(), ParseError> {
    if value.eq_ignore_ascii_case(b"chunked") {
        return Ok(());
    }
    let chunked = |coding: &[u8]| coding.eq_ignore_ascii_case(b"chunked");
    let count = bytes::members(value).filter(|coding| chunked(coding)).count();
    Err(match bytes::members(value).last() {
        // RFC 9112 section 6.1: chunked MUST NOT be applied more than once.
        _ if count > 1 => ParseError::CodingTwice,
        // Section 6.1: a coding that is not understood SHOULD be answered 501.
        Some(last) if chunked(last) && bytes::members(value).count() > 1 => {
            ParseError::CodingUnknown
        }
        // Section 6.3: chunked that is not last in a request MUST be answered 400.
        _ => ParseError::CodingNotChunked,
    })
}
