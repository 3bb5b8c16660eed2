//! Positions of the headers of a parsed head: per-shard scratch space that the scanner fills.
//!
//! Stores only offsets and never grows, since capacity for the header limit is reserved up front.

use super::HeadLimits;

use super::names::KnownHeader;

/// A byte range of the scanned buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Offset of the first byte.
    pub start: u32,
    /// Length in bytes.
    pub len: u32,
}

impl Span {
    /// Creates the span of the byte range `start..end`.
    #[inline(always)]
    pub(crate) fn new(start: usize, end: usize) -> Self {
        Self { start: start as u32, len: (end - start) as u32 }
    }

    /// Returns the part of the scanned buffer `bytes` that this span covers.
    #[inline]
    pub fn of(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.start as usize..][..self.len as usize]
    }

    /// Whether the span has length 0.
    pub fn is_empty(self) -> bool {
        self.len == 0
    }
}

/// One header line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// The header name, in the case received.
    pub name: Span,
    /// The value without surrounding whitespace. May be empty.
    pub value: Span,
    /// Which of the specially treated headers this is, or `Other`.
    pub known: KnownHeader,
    /// Whether the header must not be forwarded: it is hop-by-hop, named by Connection, or was left
    /// out by [`Fields::omit`] (RFC 9110 section 7.6.1).
    pub hop: bool,
    /// Whether the value continues over several lines (obs-fold). Accepted only in responses.
    pub folded: bool,
}

/// The headers of the most recently scanned head.
#[derive(Debug)]
pub struct Fields {
    list: Vec<Field>,
    /// One bit for each [`KnownHeader`] that was seen.
    seen: u64,
}

impl Fields {
    /// Reserves capacity for as many headers as `limits` allow.
    pub fn new(limits: &HeadLimits) -> Self {
        Self { list: Vec::with_capacity(limits.fields), seen: 0 }
    }

    /// Iterates over the headers in the order received.
    pub fn iter(&self) -> std::slice::Iter<'_, Field> {
        self.list.iter()
    }

    /// Number of header lines.
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Whether the header `known` is present.
    #[inline]
    pub fn has(&self, known: KnownHeader) -> bool {
        self.seen & known.bit() != 0
    }

    /// The values of all `known` headers.
    pub fn all(&self, known: KnownHeader) -> impl Iterator<Item = Span> {
        let list = if self.has(known) { self.list.as_slice() } else { &[] };
        list.iter().filter(move |field| field.known == known).map(|field| field.value)
    }

    /// The values of all headers called `name`, ignoring case. `bytes` is the scanned buffer.
    pub fn named(&self, bytes: &[u8], name: &[u8]) -> impl Iterator<Item = Span> {
        let same = move |field: &&Field| field.name.of(bytes).eq_ignore_ascii_case(name);
        self.list.iter().filter(same).map(|field| field.value)
    }

    /// The values of all headers called `name`, ignoring case, except for lines that are not
    /// forwarded.
    pub fn forwarded(&self, bytes: &[u8], name: &[u8]) -> impl Iterator<Item = Span> {
        let same = move |field: &&Field| field.name.of(bytes).eq_ignore_ascii_case(name);
        self.list.iter().filter(same).filter(|one| !one.hop).map(|field| field.value)
    }

    /// Appends all `Connection` values as one list. Needed to filter trailers, which arrive after
    /// the head is discarded.
    pub fn connection_options(&self, bytes: &[u8], out: &mut Vec<u8>) {
        for value in self.all(KnownHeader::Connection) {
            out.extend_from_slice(value.of(bytes));
            out.push(b',');
        }
    }

    /// Excludes the headers called `name` from forwarding and returns their number. The codec
    /// writes framing and routing headers regardless.
    pub fn omit(&mut self, bytes: &[u8], name: &[u8]) -> usize {
        let mut count = 0;
        for field in &mut self.list {
            if field.name.of(bytes).eq_ignore_ascii_case(name) {
                field.hop = true;
                count += 1;
            }
        }
        count
    }

    /// Excludes from forwarding the headers whose name matches `is_omitted`.
    pub fn omit_where(&mut self, bytes: &[u8], is_omitted: impl Fn(&[u8]) -> bool) {
        self.list.iter_mut().for_each(|field| field.hop |= is_omitted(field.name.of(bytes)));
    }

    /// Omits `Forwarded`, `X-Real-IP` and all `X-Forwarded-*` headers. Backends trust them, so only
    /// a trusted proxy may send them.
    #[inline]
    pub fn omit_forwarding_headers(&mut self, bytes: &[u8]) {
        for field in &mut self.list {
            field.hop |= matches!(field.known, KnownHeader::Forwarded | KnownHeader::XRealIp)
                || is_x_forwarded(field.name.of(bytes));
        }
    }

    /// Excludes all `known` headers from forwarding.
    pub fn omit_known(&mut self, known: KnownHeader) {
        if self.has(known) {
            let lines = self.list.iter_mut().filter(|field| field.known == known);
            lines.for_each(|field| field.hop = true);
        }
    }

    /// Extends the last header's value to `end`, over a folded line (RFC 9112 section 5.2).
    pub(crate) fn fold(&mut self, end: usize) -> Option<KnownHeader> {
        let last = self.list.last_mut()?;
        last.value = Span::new(last.value.start as usize, end);
        last.folded = true;
        Some(last.known)
    }

    pub(crate) fn clear(&mut self) {
        self.list.clear();
        self.seen = 0;
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, field: Field) {
        self.seen |= field.known.bit();
        self.list.push(field);
    }
}

/// Whether a name starts with `X-Forwarded-`. Also accepts underscores, which CGI-style servers
/// cannot tell from dashes.
#[inline]
pub(crate) fn is_x_forwarded(name: &[u8]) -> bool {
    matches!(
        name.first_chunk::<12>(),
        Some([b'x' | b'X', b'-' | b'_', word @ .., b'-' | b'_']) if word.eq_ignore_ascii_case(b"forwarded")
    )
}
