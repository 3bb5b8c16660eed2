//! Serializes messages from their parsed form, so that only validated input is forwarded.
//!
//! Decides which headers are forwarded and which the proxy generates. Appends to the caller's
//! buffer and reserves capacity once per message.
//!
//! Not forwarded (RFC 9110 section 7.6.1): Connection and the headers it lists, Keep-Alive,
//! Proxy-Connection, Proxy-Authenticate, Proxy-Authorization, TE, Transfer-Encoding, Upgrade.
//! Connection cannot remove end-to-end headers: framing, routing, authentication, dates, conditions
//! and X-Forwarded-*.

mod chunk;
mod request;
mod response;

use std::io::Write;
use std::net::IpAddr;

use crate::fields::{Fields, Span};
use crate::names::KnownHeader;
use crate::{Framing, Version};

pub use chunk::{chunk, chunk_size, is_same_name, last_chunk, trailers};
pub use request::{RequestRewrite, Scheme, request, sidecar_request};
pub use response::{ResponseFraming, ResponseRewrite, response};

/// The proxy's name in `Via`.
const PSEUDONYM: &[u8] = b"corelane";

/// Appends one header line. Most names are constants, which an inlined call copies without `memcpy`.
#[inline(always)]
fn field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.extend_from_slice(name);
    out.extend_from_slice(b": ");
    self::value(out, value);
}

/// Appends a header value and CRLF.
#[inline(always)]
fn value(out: &mut Vec<u8>, value: &[u8]) {
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// Appends a header that was received folded, replacing each line break and its surrounding
/// whitespace with a space (RFC 9112 section 5.2).
#[cold]
fn folded(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.extend_from_slice(name);
    out.push(b':');
    for line in value.split(|byte| *byte == b'\n') {
        out.push(b' ');
        out.extend_from_slice(line.trim_ascii());
    }
    out.extend_from_slice(b"\r\n");
}

/// Appends the end-to-end headers in `fields` to `out`, except for the known headers whose bits are
/// set in `skip`.
#[inline]
fn end_to_end(out: &mut Vec<u8>, bytes: &[u8], fields: &Fields, skip: u64) {
    for one in fields.iter() {
        if one.hop || one.known.bit() & skip != 0 {
            continue;
        }

        if one.folded {
            folded(out, one.name.of(bytes), one.value.of(bytes));
        } else if let Some(line) = usual_line(bytes, one.name, one.value) {
            value(out, line);
        } else {
            field(out, one.name.of(bytes), one.value.of(bytes));
        }
    }
}

/// The received bytes of a header from its name to its value, if [`field`] would write the same.
#[inline]
fn usual_line(bytes: &[u8], name: Span, value: Span) -> Option<&[u8]> {
    let line = bytes.get(name.start as usize..(value.start + value.len) as usize)?;
    let separator = line.get(name.len as usize..line.len().checked_sub(value.len as usize)?)?;

    (separator == b": ").then_some(line)
}

/// Appends `name: ` and the existing `values` of a comma-separated header, each followed by a
/// comma, so that the caller can append one more value.
#[inline(always)]
fn list(out: &mut Vec<u8>, name: &[u8], bytes: &[u8], values: impl Iterator<Item = Span>) {
    out.extend_from_slice(name);
    out.extend_from_slice(b": ");
    for value in values.filter(|value| !value.is_empty()) {
        out.extend_from_slice(value.of(bytes));
        out.extend_from_slice(b", ");
    }
}

/// Appends `Via`, extended with the received version and the proxy's name. RFC 9110 section 7.6.3:
/// a gateway MUST send it in requests and MAY in responses.
fn via(out: &mut Vec<u8>, bytes: &[u8], fields: &Fields, version: Version) {
    list(out, b"Via", bytes, fields.all(KnownHeader::Via));
    out.extend_from_slice(match version {
        Version::Http10 => b"1.0 ",
        Version::Http11 => b"1.1 ",
        Version::Http2 => b"2.0 ",
        Version::Http3 => b"3.0 ",
    });
    out.extend_from_slice(PSEUDONYM);
    out.extend_from_slice(b"\r\n");
}

/// Counts the Corelane proxies that a message has passed, according to its `Via`.
pub fn own_hops(bytes: &[u8], fields: &Fields) -> usize {
    let elements =
        fields.all(KnownHeader::Via).flat_map(|value| value.of(bytes).split(|b| *b == b','));
    let ours = |element: &&[u8]| {
        let mut words = element.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words.nth(1) == Some(PSEUDONYM)
    };
    elements.filter(ours).count()
}

/// Appends the framing header, if the framing needs one.
fn framing(out: &mut Vec<u8>, framing: Framing) {
    match framing {
        Framing::None | Framing::UntilClose => {}
        Framing::Length(length) => {
            out.extend_from_slice(b"Content-Length: ");
            decimal(out, length);
            out.extend_from_slice(b"\r\n");
        }
        Framing::Chunked => out.extend_from_slice(b"Transfer-Encoding: chunked\r\n"),
    }
}

/// The ASCII digits of 00 to 99.
pub const PAIRS: [[u8; 2]; 100] = {
    let mut pairs = [[0; 2]; 100];
    let mut n = 0;
    while n < 100 {
        pairs[n] = [b'0' + (n / 10) as u8, b'0' + (n % 10) as u8];
        n += 1;
    }
    pairs
};

/// Appends a number in decimal.
#[inline]
pub fn decimal(out: &mut Vec<u8>, number: u64) {
    match number {
        0..10 => out.push(b'0' + number as u8),
        10..100 => out.extend_from_slice(&PAIRS[number as usize]),
        100..1_000 => {
            let [tens, ones] = PAIRS[(number % 100) as usize];
            out.extend_from_slice(&[b'0' + (number / 100) as u8, tens, ones]);
        }
        _ => long_decimal(out, number),
    }
}

fn long_decimal(out: &mut Vec<u8>, number: u64) {
    if number >= 100_000_000 {
        return longest_decimal(out, number);
    }
    let (word, zeros) = eight_digits(number);
    let end = out.len() + 8 - zeros;
    out.extend_from_slice(&(word >> (8 * zeros)).to_le_bytes());
    out.truncate(end);
}

/// Returns the eight ASCII digits of a nonzero number, the first in the lowest byte, and the count
/// of leading zeros. Computes all digits in parallel within one word.
fn eight_digits(number: u64) -> (u64, usize) {
    let halves = (number / 10_000) | (number % 10_000) << 32;
    // Divide by 100 and by 10 with multiplications that are exact in this range.
    let hundreds = (halves * 10_486) >> 20 & 0x0000_007f_0000_007f;
    let pairs = hundreds | (halves - 100 * hundreds) << 16;
    let tens = (pairs * 103) >> 10 & 0x000f_000f_000f_000f;
    let digits = tens | (pairs - 10 * tens) << 8;
    (digits | 0x3030_3030_3030_3030, digits.trailing_zeros() as usize / 8)
}

/// Appends a large number in decimal, two digits at a time from the end. Copies all 20 bytes, since
/// a fixed-size copy is faster.
fn longest_decimal(out: &mut Vec<u8>, mut number: u64) {
    let mut digits = [0; 20];
    let len = number.ilog10() as usize + 1;
    let mut at = len;
    while number >= 100 {
        at -= 2;
        digits[at..at + 2].copy_from_slice(&PAIRS[(number % 100) as usize]);
        number /= 100;
    }
    if at == 1 {
        digits[0] = b'0' + number as u8;
    } else {
        digits[..2].copy_from_slice(&PAIRS[number as usize]);
    }
    let end = out.len() + len;
    out.extend_from_slice(&digits);
    out.truncate(end);
}

/// A client's IP address as text, formatted once per connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Address {
    text: [u8; Self::MAX_LEN],
    len: u8,
    is_v6: bool,
}

impl Address {
    /// Length of the longest IPv6 address text, which embeds an IPv4 address.
    const MAX_LEN: usize = 45;

    /// Formats `ip`. An IPv4-mapped IPv6 address is written as IPv4.
    pub fn of(ip: IpAddr) -> Self {
        let ip = ip.to_canonical();
        let mut text = [0; Self::MAX_LEN];
        let mut left = &mut text[..];
        // The buffer fits every address.
        let _ = write!(left, "{ip}");
        let len = (Self::MAX_LEN - left.len()) as u8;
        Self { text, len, is_v6: ip.is_ipv6() }
    }

    /// Parses the text back into an address.
    pub fn ip(&self) -> IpAddr {
        let text = std::str::from_utf8(self.text()).unwrap_or_default();
        text.parse().unwrap_or(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED)) // it was written as one
    }

    /// The address text, without brackets.
    #[inline]
    pub fn text(&self) -> &[u8] {
        &self.text[..usize::from(self.len)]
    }

    /// Whether the address is IPv6.
    pub fn is_v6(&self) -> bool {
        self.is_v6
    }
}

impl std::fmt::Debug for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.text()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_all_lengths() {
        let powers = (0..20).map(|n| 10_u64.pow(n));
        let some = (0..100_000_000).step_by(9_973);
        let near = powers.flat_map(|power| [power - 1, power, power + 1]);
        for n in near.chain(0..10_100).chain(some).chain([u64::MAX]) {
            let mut out = b"n=".to_vec();
            decimal(&mut out, n);
            assert_eq!(String::from_utf8(out).unwrap(), format!("n={n}"));
        }
    }
}
