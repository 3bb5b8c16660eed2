//! Request IDs: 128 random bits as 32 hexadecimal digits.
//!
//! A client's `X-Request-Id` is kept if it has 1 to 128 letters, digits, `-`, `_` or `.`, so that a
//! request has one ID from end to end.

#![forbid(unsafe_code)]

/// Maximum length of a client's request ID.
const MAX_LEN: usize = 128;

/// A generated request ID, stored as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId([u8; 32]);

impl RequestId {
    /// The ID as text.
    pub(crate) fn text(&self) -> &[u8; 32] {
        &self.0
    }

    fn of(bits: [u64; 2]) -> Self {
        let mut text = [0; 32];
        text.as_chunks_mut().0.copy_from_slice(&bits.map(digits));
        Self(text)
    }
}

/// Formats `bits` as 16 hexadecimal digits.
pub(crate) fn digits(bits: u64) -> [u8; 16] {
    let mut text = [0; 16];
    let halves = [(bits >> 32) as u32, bits as u32];
    text.as_chunks_mut().0.copy_from_slice(&halves.map(|half| hex(half).to_be_bytes()));
    text
}

/// Formats `bits` as eight ASCII hex digits in one word, the first in the highest byte.
fn hex(bits: u32) -> u64 {
    let mut digits = u64::from(bits);
    digits = (digits << 16 | digits) & 0x0000_ffff_0000_ffff;
    digits = (digits << 8 | digits) & 0x00ff_00ff_00ff_00ff;
    digits = (digits << 4 | digits) & 0x0f0f_0f0f_0f0f_0f0f;
    // From 10 on, adding 6 carries into the upper half of the byte.
    let letters = (digits + 0x0606_0606_0606_0606) >> 4 & 0x0101_0101_0101_0101;
    digits + 0x3030_3030_3030_3030 + letters * u64::from(b'a' - b'0' - 10)
}

/// Whether a client's `X-Request-Id` is valid, and so is kept instead of replaced: 1 to 128
/// letters, digits, `-`, `_` or `.`.
pub(crate) fn is_kept(name: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"-_.".contains(b);
    (1..=MAX_LEN).contains(&name.len()) && name.iter().all(plain)
}

/// A shard's random number generator for request IDs and balancing. Not cryptographically secure.
#[derive(Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next 64 random bits (SplitMix64: Steele, Lea, Flood, 2014).
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    pub(crate) fn id(&mut self) -> RequestId {
        RequestId::of([self.next(), self.next()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_32_hex_digits_and_unique() {
        let mut random = Random::new(7);
        let names: std::collections::BTreeSet<_> =
            (0..1_000).map(|_| *random.id().text()).collect();
        assert_eq!(names.len(), 1_000);
        assert!(names.iter().flatten().all(u8::is_ascii_hexdigit));
        let id = RequestId::of([0xab << 56 | 0x10, 0x0123_4567_89ab_cdef]);
        assert_eq!(id.text(), b"ab000000000000100123456789abcdef");
    }

    #[test]
    fn client_ids_are_validated() {
        for (name, kept) in
            [("a-B_9.", true), ("", false), ("a b", false), ("a\"b", false), ("é", false)]
        {
            assert_eq!(is_kept(name.as_bytes()), kept, "{name}");
        }
        assert!(is_kept(&[b'x'; 128]) && !is_kept(&[b'x'; 129]));
    }
}
