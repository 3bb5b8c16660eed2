//! SHA-1 (FIPS 180-4), with which clients identify scripts. Not used for security.

#![forbid(unsafe_code)]

use ::sha1::{Digest, Sha1};

use store::pace;

use crate::swar::ONES;

/// The SHA-1 digest of a script's source.
pub type Sha = [u8; 20];

/// Computes the SHA-1 digest of `bytes`.
pub(super) fn digest(bytes: &[u8]) -> Sha {
    let mut state = Sha1::new();
    pace::hashed_pieces(bytes).for_each(|piece| state.update(piece));
    state.finalize().into()
}

/// Formats a digest as 40 lower-case hexadecimal digits.
pub fn hex(sha: &Sha) -> [u8; 40] {
    let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
    let mut text = [0; 40];
    for (pair, byte) in text.as_chunks_mut().0.iter_mut().zip(sha) {
        *pair = [digit(byte >> 4), digit(byte & 15)];
    }
    text
}

/// Parses 40 hexadecimal digits of either case, eight at a time.
pub fn from_hex(text: &[u8]) -> Option<Sha> {
    let text: &[u8; 40] = text.try_into().ok()?;
    // No early exit, so that the compiler can vectorize the check.
    if !text.iter().fold(true, |all, byte| all & byte.is_ascii_hexdigit()) {
        return None;
    }
    let mut sha = [0; 20];
    for (four, eight) in sha.as_chunks_mut::<4>().0.iter_mut().zip(text.as_chunks::<8>().0) {
        let word = u64::from_be_bytes(*eight);
        // Letters have bit 6, and their lower four bits count from 1.
        let halves = (word & (ONES * 15)) + (word >> 6 & ONES) * 9;
        let bytes = (halves >> 4 | halves) & 0x00ff_00ff_00ff_00ff;
        let pairs = (bytes >> 8 | bytes) & 0x0000_ffff_0000_ffff;
        *four = ((pairs >> 16 | pairs) as u32).to_be_bytes();
    }
    Some(sha)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &[u8], expect: &str) {
        assert_eq!(String::from_utf8_lossy(&hex(&digest(text))), expect);
        assert_eq!(from_hex(expect.to_uppercase().as_bytes()), Some(digest(text)));
        assert_eq!(from_hex(expect.as_bytes()), Some(digest(text)));
        assert_eq!(from_hex(&expect.as_bytes()[1..]), None);
        for wrong in ["g", "/", ":", "@", "`", "\u{7f}", "\n"] {
            assert_eq!(from_hex(format!("{}{wrong}", &expect[1..]).as_bytes()), None, "{wrong:?}");
        }
    }

    /// Checks known digests: two inputs from FIPS 180-4, and others that end at the padding
    /// boundaries of a block.
    #[test]
    fn digests() {
        check(b"abc", "a9993e364706816aba3e25717850c26c9cd0d89d");
        let two_blocks = b"abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq";
        check(two_blocks, "84983e441c3bd26ebaae4aa1f95129e5e54670f1");
        check(b"", "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        check(&[b'a'; 55], "c1c8bbdc22796e28c0e15163d20899b65621d65a");
        check(&[b'a'; 64], "0098ba824b5c16427bd7a1122a5a442a25ec644d");
    }
}
