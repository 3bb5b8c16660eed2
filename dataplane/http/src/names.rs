//! Header names that the proxy recognizes, in a perfect hash table.
//!
//! Classifies them as hop-by-hop, end-to-end or forbidden in trailers.

/// Flag of hop-by-hop headers, which are never forwarded as received (RFC 9110 section 7.6.1).
const HOP: u8 = 1;
/// Flag of end-to-end headers, which are forwarded even if `Connection` lists them (a listing that
/// RFC 9110 section 7.6.1 forbids). These headers frame, route, authenticate or date the message.
const END_TO_END: u8 = 2;
/// Flag of headers that are not accepted in a trailer (RFC 9110 section 6.5.1): framing, routing,
/// request modifiers, authentication, response control, content format.
const NO_TRAILER: u8 = 4;

macro_rules! names {
    ($($variant:ident $name:literal $traits:expr;)*) => {
        /// A field name that the codec or the proxy knows.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        #[allow(missing_docs, reason = "each is the name it stands for")]
        pub enum KnownHeader {
            /// Any header name that has no variant of its own.
            Other,
            $($variant,)*
        }

        impl KnownHeader {
            /// All variants except `Other`, with their lowercase header names.
            pub(super) const ALL: &[(KnownHeader, &'static str)] = &[$((KnownHeader::$variant, $name),)*];

            const fn traits(self) -> u8 {
                match self {
                    KnownHeader::Other => 0,
                    $(KnownHeader::$variant => $traits,)*
                }
            }
        }
    };
}

names! {
    Host "host" END_TO_END | NO_TRAILER;
    ContentLength "content-length" END_TO_END | NO_TRAILER;
    TransferEncoding "transfer-encoding" HOP | NO_TRAILER;
    Connection "connection" HOP | NO_TRAILER;
    KeepAlive "keep-alive" HOP | NO_TRAILER;
    ProxyConnection "proxy-connection" HOP | NO_TRAILER;
    Te "te" HOP | NO_TRAILER;
    Trailer "trailer" NO_TRAILER;
    Upgrade "upgrade" HOP | NO_TRAILER;
    ProxyAuthenticate "proxy-authenticate" HOP | NO_TRAILER;
    ProxyAuthorization "proxy-authorization" HOP | NO_TRAILER;
    Expect "expect" END_TO_END | NO_TRAILER;
    MaxForwards "max-forwards" END_TO_END | NO_TRAILER;
    Via "via" END_TO_END | NO_TRAILER;
    Forwarded "forwarded" END_TO_END | NO_TRAILER;
    XForwardedFor "x-forwarded-for" END_TO_END | NO_TRAILER;
    XForwardedProto "x-forwarded-proto" END_TO_END | NO_TRAILER;
    XForwardedHost "x-forwarded-host" END_TO_END | NO_TRAILER;
    XForwardedPort "x-forwarded-port" END_TO_END | NO_TRAILER;
    XRealIp "x-real-ip" END_TO_END | NO_TRAILER;
    XRequestId "x-request-id" END_TO_END | NO_TRAILER;
    Authorization "authorization" END_TO_END | NO_TRAILER;
    Cookie "cookie" END_TO_END | NO_TRAILER;
    SetCookie "set-cookie" END_TO_END | NO_TRAILER;
    WwwAuthenticate "www-authenticate" END_TO_END | NO_TRAILER;
    CacheControl "cache-control" END_TO_END | NO_TRAILER;
    Date "date" END_TO_END | NO_TRAILER;
    Age "age" END_TO_END | NO_TRAILER;
    Vary "vary" END_TO_END | NO_TRAILER;
    Location "location" END_TO_END | NO_TRAILER;
    RetryAfter "retry-after" END_TO_END | NO_TRAILER;
    Range "range" END_TO_END | NO_TRAILER;
    ContentType "content-type" END_TO_END | NO_TRAILER;
    ContentEncoding "content-encoding" END_TO_END | NO_TRAILER;
    ContentRange "content-range" END_TO_END | NO_TRAILER;
    IfMatch "if-match" END_TO_END | NO_TRAILER;
    IfNoneMatch "if-none-match" END_TO_END | NO_TRAILER;
    IfModifiedSince "if-modified-since" END_TO_END | NO_TRAILER;
    IfUnmodifiedSince "if-unmodified-since" END_TO_END | NO_TRAILER;
    IfRange "if-range" END_TO_END | NO_TRAILER;
    UserAgent "user-agent" 0;
    TraceParent "traceparent" 0;
    TraceState "tracestate" 0;
}

const _: () = assert!(KnownHeader::ALL.len() < 64, "one bit each, and one for the others");

/// Length of the longest known header name.
const MAX_LEN: usize = 19;
/// Size of the perfect hash table of known header names. Much larger than the number of names, so
/// that a collision-free multiplier is found quickly.
const TABLE_SIZE: usize = 256;

/// An entry in the hash table of known header names. Names are compared by their first and last
/// eight bytes, lowercased by setting bit 5 of each byte.
#[derive(Clone, Copy)]
struct Entry {
    known: KnownHeader,
    len: u8,
    first: u64,
    last: u64,
}

/// The perfect hash table of known header names, with the multiplier of its hash function.
const TABLE: (u64, [Entry; TABLE_SIZE]) = {
    let mut multiplier = 0x9e37_79b9_7f4a_7c15;
    loop {
        if let Some(table) = table(multiplier) {
            break (multiplier, table);
        }
        multiplier = multiplier.wrapping_mul(0xd134_2543_de82_ef95) | 1;
    }
};
static PLACE: [Entry; TABLE_SIZE] = TABLE.1;

/// Builds the perfect hash table of known header names, or returns `None` if `multiplier` causes a
/// collision.
const fn table(multiplier: u64) -> Option<[Entry; TABLE_SIZE]> {
    let mut table = [Entry { known: KnownHeader::Other, len: 0, first: 0, last: 0 }; TABLE_SIZE];
    let mut at = 0;
    while at < KnownHeader::ALL.len() {
        let (known, name) = KnownHeader::ALL[at];
        let name = name.as_bytes();
        assert!(name.len() <= MAX_LEN, "no name is longer than the longest");
        let (first, last) = (lower_word(name, 0), lower_word(name, name.len().saturating_sub(8)));
        let place = place(multiplier, first, last, name.len());
        if table[place].len != 0 {
            return None;
        }
        table[place] = Entry { known, len: name.len() as u8, first, last };
        at += 1;
    }
    Some(table)
}

/// Loads up to eight bytes at `at` as a word, with bit 5 set in each to lowercase letters.
const fn lower_word(name: &[u8], at: usize) -> u64 {
    let (mut word, mut nth) = (0, 0);
    while nth < 8 && at + nth < name.len() {
        word |= (name[at + nth] as u64 | 0x20) << (8 * nth);
        nth += 1;
    }
    word
}

#[inline(always)]
const fn place(multiplier: u64, first: u64, last: u64, len: usize) -> usize {
    let mixed = (first ^ last.rotate_left(23) ^ len as u64).wrapping_mul(multiplier);
    (mixed >> (64 - TABLE_SIZE.ilog2())) as usize
}

impl KnownHeader {
    /// Identifies the header name `window[at..end]`, ignoring case.
    ///
    /// Setting bit 5 folds the case of letters. The only other byte that it maps to a dash is CR,
    /// which cannot occur in a token.
    #[inline(always)]
    pub(crate) fn of(window: &[u8], at: usize, end: usize) -> Self {
        const LOWER: u64 = 0x2020_2020_2020_2020;
        let (name, len) = (&window[at..end], end - at);
        let (first, last) = match (window[at..].first_chunk::<8>(), name.last_chunk::<8>()) {
            (Some(first), Some(last)) => {
                (u64::from_le_bytes(*first) | LOWER, u64::from_le_bytes(*last) | LOWER)
            }
            (Some(first), None) => {
                // `len` is below 8, and the rest belongs to the value.
                let kept = (1 << (8 * len)) - 1;
                let word = (u64::from_le_bytes(*first) | LOWER) & kept;
                (word, word)
            }
            (None, _) => (lower_word(name, 0), lower_word(name, len.saturating_sub(8))),
        };
        let entry = &PLACE[place(TABLE.0, first, last, len)];
        let same = entry.first == first && entry.last == last && usize::from(entry.len) == len;
        if same && (len <= 16 || name[8..len - 8].eq_ignore_ascii_case(entry.middle())) {
            entry.known
        } else {
            Self::Other
        }
    }

    /// The hop-by-hop or end-to-end header that a server would confuse `name` with if it ignored
    /// the difference between `_` and `-`, or dropped both.
    #[cold]
    pub(crate) fn mistaken_for(name: &[u8]) -> Self {
        let mut names =
            Self::ALL.iter().filter(|(known, _)| known.is_hop() || known.is_end_to_end());
        let twin = names.find(|(_, text)| letters(text.as_bytes()).eq(letters(name)));
        twin.map_or(Self::Other, |(known, _)| *known)
    }

    #[inline(always)]
    pub(crate) const fn bit(self) -> u64 {
        1 << self as u8
    }

    /// Whether the header is always hop-by-hop.
    #[inline(always)]
    pub(crate) const fn is_hop(self) -> bool {
        self.traits() & HOP != 0
    }

    /// Whether the header is forwarded even if `Connection` lists it.
    pub(crate) const fn is_end_to_end(self) -> bool {
        self.traits() & END_TO_END != 0
    }

    /// Whether the header is allowed in trailers.
    pub(crate) const fn in_trailer(self) -> bool {
        self.traits() & NO_TRAILER == 0
    }
}

impl Entry {
    /// The part of a long name between its first and last eight bytes.
    #[cold]
    fn middle(&self) -> &'static [u8] {
        let name = KnownHeader::ALL[self.known as usize - 1].1.as_bytes();
        &name[8..name.len() - 8]
    }
}

/// The bytes of a header name in lower case, without `-` and `_`.
fn letters(name: &[u8]) -> impl Iterator<Item = u8> {
    name.iter().filter(|byte| !matches!(byte, b'-' | b'_')).map(u8::to_ascii_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each known header name is recognized in upper and lower case, with or without following
    /// bytes. Changing any byte gives `Other`.
    #[test]
    fn only_known_names_are_recognized() {
        for (known, name) in KnownHeader::ALL {
            for mut text in [name.to_string(), name.to_uppercase()] {
                let len = text.len();
                assert_eq!(KnownHeader::of(text.as_bytes(), 0, len), *known, "{text}");
                assert_eq!(
                    KnownHeader::of(text.as_bytes(), 0, len - 1),
                    KnownHeader::Other,
                    "{text}"
                );
                text.push_str(": and a value behind it");
                assert_eq!(KnownHeader::of(text.as_bytes(), 0, len), *known, "{text}");
                for at in 0..len {
                    let mut bytes = text.clone().into_bytes();
                    bytes[at] = if bytes[at] == b'~' { b'z' } else { b'~' };
                    assert_eq!(
                        KnownHeader::of(&bytes, 0, len),
                        KnownHeader::Other,
                        "{text} at {at}"
                    );
                }
            }
        }
        assert_eq!(KnownHeader::of(b"X-Forwarded-Server", 0, 18), KnownHeader::Other);
        assert_eq!(KnownHeader::of(b"X-Forwarded-Protocol", 0, 20), KnownHeader::Other);
    }

    #[test]
    fn twins() {
        for (twin, known) in [
            ("content_length", KnownHeader::ContentLength),
            ("TRANSFER_Encoding", KnownHeader::TransferEncoding),
            ("_host", KnownHeader::Host),
            ("X_Forwarded_For", KnownHeader::XForwardedFor),
            ("x_trace", KnownHeader::Other),
            ("user_agent", KnownHeader::Other),
        ] {
            assert_eq!(KnownHeader::mistaken_for(twin.as_bytes()), known, "{twin}");
        }
    }
}
