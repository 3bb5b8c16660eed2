//! Derives the name of a rate limit bucket from the attributes of a request.
//!
//! ```text
//! NAME[:VALUE]...   values: an address (with its prefix where that is shorter), a header, the
//!                   path, the route; `:` and `%` in them are written %3A and %25
//! ```

#![forbid(unsafe_code)]

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use http_codec::Fields;
use limit::MAX_BUCKET_NAME_BYTES;
use routing::balance;
use routing::config::{BackendId, KeyPart, LimitView};
use routing::identity::Identity;
use routing::route::path::normalize;
use routing::route::query;
use store::Hasher;

use crate::ActiveConfig;
use crate::exchange::Exchange;
use crate::peer::Peer;
use crate::phases::Routed;
use crate::state::Scratch;
use crate::views::RequestTarget;

/// Maximum length of a key value in a bucket name. Longer values are truncated and hashed.
const MAX_VALUE_BYTES: usize = 128;

/// The value that a rate limit key gets for a header or query parameter that occurs more than once.
const REPEATED_VALUE: &[u8] = b",";

/// The request attributes from which the values of a rate limit key are taken.
pub(crate) struct KeySource<'a> {
    pub(crate) ip: IpAddr,
    /// The client's IP address as text.
    pub(crate) ip_text: &'a [u8],
    pub(crate) path: &'a [u8],
    pub(crate) route: &'a [u8],
    pub(crate) bytes: &'a [u8],
    pub(crate) method: &'a [u8],
    pub(crate) query: &'a [u8],
    /// The client connection, which provides the names in the client's certificate.
    pub(crate) peer: Option<&'a Peer>,
    /// The client's identity as established by the AuthPolicies.
    pub(crate) identity: &'a Identity,
}

impl<'a> KeySource<'a> {
    #[inline]
    pub(crate) fn new(
        exchange: &'a Exchange,
        routed: &Routed<'a>,
        served: &'a ActiveConfig,
    ) -> Self {
        let route = served.config.rule(routed.rule).route_bytes();
        let (ip, ip_text) = (exchange.client_ip, exchange.client_address.text());
        let (method, query, peer) =
            (routed.query.method, routed.query.query, Some(routed.incoming.peer));
        Self {
            ip,
            ip_text,
            path: routed.path,
            route,
            bytes: routed.incoming.bytes,
            method,
            query,
            peer,
            identity: exchange.identity(),
        }
    }

    /// The same request with another path and query, such as those of a rewrite.
    #[inline]
    pub(super) fn at(self, RequestTarget { path, query }: RequestTarget<'a>) -> Self {
        Self { path, query: query.unwrap_or_default(), ..self }
    }

    /// The values of a header as the backend gets it from the client or an authentication service.
    pub(super) fn header<'s>(
        &'s self,
        fields: &'s Fields,
        name: &'s [u8],
    ) -> impl Iterator<Item = &'s [u8]> {
        let own = fields.forwarded(self.bytes, name).map(|line| line.of(self.bytes));
        own.chain(self.identity.header(name))
    }
}

/// Appends the name of the bucket that a request uses.
#[inline]
pub(crate) fn write_bucket_name(
    out: &mut Vec<u8>,
    limit: LimitView<'_>,
    request: &KeySource<'_>,
    fields: &Fields,
) {
    out.extend_from_slice(limit.name_bytes());
    limit.keys().for_each(|part| value(out, part, request, fields));
    shorten(out);
}

/// The request's key for a backend with consistent hashing. 0 for any other backend.
#[inline]
pub(crate) fn balancing_key(
    served: &ActiveConfig,
    (exchange, routed): (&Exchange, &Routed<'_>),
    backend: BackendId,
    scratch: &mut Scratch,
) -> u64 {
    let Some(part) = served.config.backend(backend).hash_key() else { return 0 };
    key_hash(&mut scratch.text, part, &KeySource::new(exchange, routed, served), &scratch.fields)
}

/// Hashes one attribute of a request, such as a header or the client's IP address. The result is
/// the same on every node.
pub(crate) fn key_hash(
    scratch: &mut Vec<u8>,
    part: KeyPart<'_>,
    about: &KeySource<'_>,
    fields: &Fields,
) -> u64 {
    scratch.clear();
    value(scratch, part, about, fields);
    let hash = balance::hash(scratch);
    scratch.clear();
    hash
}

/// Appends the request's value for one component of a rate limit key to the bucket's name.
fn value(out: &mut Vec<u8>, part: KeyPart<'_>, about: &KeySource<'_>, fields: &Fields) {
    out.push(b':');
    match part {
        KeyPart::ClientAddress { v4, v6 } => match about.ip {
            IpAddr::V4(_) if v4 >= 32 => out.extend_from_slice(about.ip_text),
            ip => address(out, ip, v4, v6),
        },
        KeyPart::Header(name) => {
            // All requests without the header share one bucket, and so do all that repeat it. The
            // backend might use any of the lines, so separate buckets would allow bypassing the
            // limit.
            let mut lines = about.header(fields, name);
            let first = lines.next().unwrap_or_default();
            escaped(out, if lines.next().is_some() { REPEATED_VALUE } else { first });
        }
        KeyPart::Consumer => escaped(out, about.identity.consumer()),
        KeyPart::Claim(name) => match about.identity.claim(name).nth(1) {
            None => escaped(out, about.identity.claim(name).next().unwrap_or_default()),
            Some(_) => escaped(out, &about.identity.claim(name).collect::<Vec<_>>().join(&b',')),
        },
        KeyPart::Path => path(out, about.path),
        KeyPart::Route => escaped(out, about.route),
        KeyPart::Method => escaped(out, about.method),
        KeyPart::ClientIdentity => {
            let identity = about.peer.and_then(|peer| peer.identities().first());
            escaped(out, identity.map_or(&b""[..], |name| name.as_bytes()));
        }
        KeyPart::Query(name) => {
            let mut values = query::values(about.query, name);
            let (first, start) = (values.next().unwrap_or_default(), out.len());
            out.extend(query::decoded(if values.next().is_some() {
                REPEATED_VALUE
            } else {
                first
            }));
            if out.len() - start > MAX_VALUE_BYTES
                || out[start..].iter().any(|byte| b":%".contains(byte))
            {
                let decoded = out.split_off(start);
                escaped(out, &decoded);
            }
        }
    }
}

/// The name of the rate limit bucket that a request with these key values would use.
pub(crate) fn bucket_name<'a>(
    limit: &[u8],
    values: impl Iterator<Item = (KeyPart<'a>, &'a String)>,
) -> Vec<u8> {
    let mut name = limit.to_vec();
    for (part, value) in values {
        name.push(b':');
        match (part, value.parse::<IpAddr>().map(|ip| ip.to_canonical())) {
            (KeyPart::ClientAddress { v4: 32.., .. }, Ok(IpAddr::V4(ip))) => {
                name.extend_from_slice(ip.to_string().as_bytes());
            }
            (KeyPart::ClientAddress { v4, v6 }, Ok(ip)) => address(&mut name, ip, v4, v6),
            (KeyPart::Path, _) if value.starts_with('/') => {
                // Envoy's `:path` includes the query.
                let value = value.split('?').next().unwrap_or_default();
                let mut scratch = Vec::new();
                path(
                    &mut name,
                    normalize(value.as_bytes(), &mut scratch).unwrap_or(value.as_bytes()),
                );
            }
            _ => escaped(&mut name, value.as_bytes()),
        }
    }
    shorten(&mut name);
    name
}

/// Hashes a long value for use in a bucket name. The hash is unseeded, since names must be equal on
/// all nodes and after a restart.
fn digest(text: &[u8]) -> u64 {
    Hasher::new(0).hash(text).short()
}

/// Appends the network of `ip` with its prefix length, which is omitted for a full IPv6 address.
fn address(out: &mut Vec<u8>, ip: IpAddr, v4: u8, v6: u8) {
    let mut text = [0u8; 64];
    let mut left = &mut text[..];
    // Both fit: 45 bytes for the longest address, 4 for its length.
    let _ = match ip {
        IpAddr::V4(ip) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(v4.min(32))).unwrap_or(0);
            let network = Ipv4Addr::from_bits(ip.to_bits() & mask);
            write!(left, "{network}/{v4}")
        }
        IpAddr::V6(ip) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(v6.min(128))).unwrap_or(0);
            let network = Ipv6Addr::from_bits(ip.to_bits() & mask);
            let whole = v6 >= 128;
            write!(left, "{network}")
                .and_then(|()| if whole { Ok(()) } else { write!(left, "/{v6}") })
        }
    };
    let len = 64 - left.len();
    plain(out, &text[..len]);
}

/// Appends a normalized path to a rate limit bucket's name. Repeated slashes count as one, since
/// most backends merge them.
fn path(out: &mut Vec<u8>, path: &[u8]) {
    if !path.windows(2).any(|pair| pair == b"//") {
        return escaped(out, path);
    }
    let mut merged = path.to_vec();
    merged.dedup_by(|a, b| (*a, *b) == (b'/', b'/'));
    escaped(out, &merged);
}

/// Appends an untrusted value, escaped. A long value is truncated and followed by its hash.
fn escaped(out: &mut Vec<u8>, value: &[u8]) {
    if value.len() <= MAX_VALUE_BYTES {
        return plain(out, value);
    }
    let (begin, hash) = (&value[..MAX_VALUE_BYTES / 2], digest(value));
    plain(out, begin);
    // Writing into memory does not fail.
    let _ = write!(out, "...{hash:016x}");
}

/// Replaces the tail of an overlong bucket name with its hash. The policy name at the start stays
/// intact.
fn shorten(name: &mut Vec<u8>) {
    if name.len() > MAX_BUCKET_NAME_BYTES {
        let hash = digest(name);
        name.truncate(MAX_BUCKET_NAME_BYTES / 2);
        // Writing into memory does not fail.
        let _ = write!(name, "...{hash:016x}");
    }
}

fn plain(out: &mut Vec<u8>, value: &[u8]) {
    for part in value.split_inclusive(|byte| matches!(byte, b':' | b'%')) {
        let (last, rest) = match part {
            [rest @ .., b':'] => (&b"%3A"[..], rest),
            [rest @ .., b'%'] => (&b"%25"[..], rest),
            rest => (&b""[..], rest),
        };
        out.extend_from_slice(rest);
        out.extend_from_slice(last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(ip: &str, v4: u8, v6: u8) -> String {
        let ip = ip.parse().unwrap();
        let text = http_codec::write::Address::of(ip);
        let about = KeySource {
            identity: &routing::identity::ANONYMOUS,
            ip,
            ip_text: text.text(),
            path: b"",
            route: b"",
            bytes: b"",
            method: b"",
            query: b"",
            peer: None,
        };
        let mut out = Vec::new();
        let part = KeyPart::ClientAddress { v4, v6 };
        value(&mut out, part, &about, &Fields::new(&http_codec::HeadLimits::default()));
        String::from_utf8(out).unwrap().split_off(1)
    }

    #[test]
    fn addresses_by_their_network() {
        assert_eq!(named("192.0.2.7", 32, 64), "192.0.2.7");
        assert_eq!(named("192.0.2.7", 24, 64), "192.0.2.0/24");
        assert_eq!(named("192.0.2.7", 0, 64), "0.0.0.0/0");
        assert_eq!(named("2001:db8::1:2:3:4", 32, 64), "2001%3Adb8%3A%3A/64");
        assert_eq!(named("::1", 32, 128), "%3A%3A1");
    }

    #[test]
    fn spellings_of_a_path_share_a_bucket() {
        for spelling in ["/a/b", "//a///b", "/%61/./c/../b", "/a/b?c=/d"] {
            let spelling = spelling.to_owned();
            assert_eq!(bucket_name(b"x", [(KeyPart::Path, &spelling)].into_iter()), b"x:/a/b");
        }
    }

    #[test]
    fn shortened_names_stay_distinct() {
        let named = |last| {
            let mut name = [&b"policy:"[..], &[b'x'; 600], &[last]].concat();
            shorten(&mut name);
            name
        };
        assert!(
            named(b'a').len() <= MAX_BUCKET_NAME_BYTES && named(b'a').starts_with(b"policy:xxx")
        );
        assert_ne!(named(b'a'), named(b'b'));
    }

    #[test]
    fn separators_in_values_are_escaped() {
        let mut out = Vec::new();
        escaped(&mut out, b"a:b%3Ac");
        assert_eq!(out, b"a%3Ab%253Ac");
        let long = |last| {
            let mut out = Vec::new();
            escaped(&mut out, &[&[b'x'; 200][..], &[last]].concat());
            out
        };
        assert_ne!(long(b'a'), long(b'b'), "long ones differ by their hash");
        assert!(long(b'a').len() < MAX_VALUE_BYTES);
    }
}
