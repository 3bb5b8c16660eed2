//! Byte classes of the HTTP grammar, and scanners that test eight bytes at a time.

use base::swar::{HIGH, ONES};

/// Class of the bytes of a token (RFC 9110 section 5.6.2): methods, field names, codings.
pub(crate) const TOKEN: u8 = 1;
/// Class of the bytes of a path: visible ASCII except `?`, `#` and `\`.
///
/// RFC 3986 section 3.3 is stricter, but browsers send some other characters unencoded. Backslashes
/// are excluded because some backends treat them as slashes.
pub(crate) const PATH: u8 = 2;
/// Class of the bytes of a query: visible ASCII without `#`.
pub(crate) const QUERY: u8 = 4;
/// Byte class flag for `%` and `.`. A path that contains either may need normalization.
pub(crate) const ODD: u8 = 8;
/// Class of the bytes of a host name: the unreserved characters of RFC 3986 section 2.3.
pub(crate) const HOST: u8 = 16;
/// Byte class flag for `_`, which some servers treat as `-` in a header name.
pub(crate) const UNDERSCORE: u8 = 32;
/// Class of the bytes of an HTTP/2 field name (RFC 9113 section 8.2.1).
pub(crate) const LOWER_CASE_TOKEN: u8 = 64;

const CLASS: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0x21;
    while byte < 0x7f {
        let mut class = 0;
        let alnum = (byte as u8).is_ascii_alphanumeric();
        if alnum || in_list(byte as u8, b"!#$%&'*+-.^_`|~") {
            class |= TOKEN;
            if !(byte as u8).is_ascii_uppercase() {
                class |= LOWER_CASE_TOKEN;
            }
        }
        if !in_list(byte as u8, b"?#\\") {
            class |= PATH;
        }
        if byte as u8 != b'#' {
            class |= QUERY;
        }
        if in_list(byte as u8, b"%.") {
            class |= ODD;
        }
        if alnum || in_list(byte as u8, b"-._~") {
            class |= HOST;
        }
        if byte as u8 == b'_' {
            class |= UNDERSCORE;
        }
        table[byte] = class;
        byte += 1;
    }
    table
};

const fn in_list(byte: u8, list: &[u8]) -> bool {
    let mut at = 0;
    while at < list.len() {
        if list[at] == byte {
            return true;
        }
        at += 1;
    }
    false
}

/// The class bits of a byte.
#[inline(always)]
pub(crate) fn class(byte: u8) -> u8 {
    CLASS[byte as usize]
}

/// Returns the offset of the first byte from `at` on that is not in the byte class `wanted`, and
/// the union of the class flags of the skipped bytes.
#[inline(always)]
pub(crate) fn run(bytes: &[u8], at: usize, wanted: u8) -> (usize, u8) {
    let mut seen = 0;
    let mut end = at;
    while let Some(&byte) = bytes.get(end) {
        let class = class(byte);
        if class & wanted == 0 {
            break;
        }
        seen |= class;
        end += 1;
    }
    (end, seen)
}

/// Scans a run of token bytes like [`run`], with a fast path that tests eight letters or dashes at
/// a time.
#[inline(always)]
pub(crate) fn token_run(bytes: &[u8], mut at: usize) -> (usize, u8) {
    while let Some(eight) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        let word = u64::from_le_bytes(*eight);
        let other = (word ^ (ONES * b'-' as u64)) & !HIGH;
        let dash = !(other + !HIGH);
        let good = (letters(word) | dash) & !word & HIGH;
        if good != HIGH {
            at += (good ^ HIGH).trailing_zeros() as usize / 8;
            if bytes[at] == b':' {
                return (at, TOKEN);
            }
            break;
        }
        at += 8;
    }
    run(bytes, at, TOKEN)
}

/// Whether all bytes are in the class `wanted`.
pub(crate) fn all(bytes: &[u8], wanted: u8) -> bool {
    bytes.iter().all(|byte| class(*byte) & wanted != 0)
}

/// Whether `byte` is allowed in a header value (RFC 9110 section 5.5): HTAB, SP, visible, obs-text.
#[inline(always)]
pub(crate) fn in_value(byte: u8) -> bool {
    byte == b'\t' || (byte >= b' ' && byte != 0x7f)
}

/// Offset of the first byte from `at` that is not allowed in a header value, or the length of
/// `bytes`.
#[inline(always)]
pub(crate) fn value_end(bytes: &[u8], mut at: usize) -> usize {
    // Scan long values 16 bytes at a time, in a form that the compiler vectorizes. Saves 10 % on a
    // browser's head.
    while let Some(sixteen) = bytes.get(at..).and_then(|rest| rest.first_chunk::<16>()) {
        let odd = sixteen.map(|byte| u8::from((byte < b' ') | (byte == 0x7f)));
        if odd.iter().fold(0, |any, odd| any | odd) != 0 {
            break;
        }
        at += 16;
    }
    loop {
        while let Some(eight) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
            let word = u64::from_le_bytes(*eight);
            // A byte below 0x20 borrows from its high bit; DEL becomes 0 and does so, too.
            // A borrow can only spoil the bytes above, so that the lowest mark is exact.
            let control = word.wrapping_sub(ONES * 0x20) & !word;
            let del = word ^ (ONES * 0x7f);
            let marks = (control | (del.wrapping_sub(ONES) & !del)) & HIGH;
            if marks == 0 {
                at += 8;
                continue;
            }
            at += marks.trailing_zeros() as usize / 8;
            if bytes[at] != b'\t' {
                return at;
            }
            at += 1;
        }
        match bytes.get(at) {
            Some(&byte) if in_value(byte) => at += 1,
            _ => return at,
        }
    }
}

/// Scans a run of [`PATH`] bytes like [`run`], with a fast path for letters, digits, slashes and
/// dashes.
#[inline(always)]
pub(crate) fn path_run(bytes: &[u8], mut at: usize) -> (usize, u8) {
    while let Some(eight) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        let word = u64::from_le_bytes(*eight);
        let plain = word & !HIGH;
        // From '/' to '9' lie the slash and the digits.
        let from_slash = plain + ONES * (0x80 - b'/' as u64);
        let past_nine = plain + ONES * (0x7f - b'9' as u64);
        let dash = !((plain ^ (ONES * b'-' as u64)) + !HIGH);
        let good = (letters(word) | (from_slash & !past_nine) | dash) & !word & HIGH;
        if good != HIGH {
            at += (good ^ HIGH).trailing_zeros() as usize / 8;
            break;
        }
        at += 8;
    }
    run(bytes, at, PATH)
}

/// Scans a run of [`HOST`] bytes like [`run`], with a fast path for letters, digits, dots and
/// dashes.
#[inline(always)]
pub(crate) fn host_run(bytes: &[u8], mut at: usize) -> usize {
    while let Some(eight) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        let word = u64::from_le_bytes(*eight);
        let plain = word & !HIGH;
        // From '-' to '9' lie the dot, the digits and the slash.
        let from_dash = plain + ONES * (0x80 - b'-' as u64);
        let past_nine = plain + ONES * (0x7f - b'9' as u64);
        let slash = (plain ^ (ONES * b'/' as u64)) + !HIGH;
        let good = (letters(word) | (from_dash & !past_nine & slash)) & !word & HIGH;
        if good != HIGH {
            at += (good ^ HIGH).trailing_zeros() as usize / 8;
            break;
        }
        at += 8;
    }
    run(bytes, at, HOST).0
}

/// Sets the high bit of each byte of `word` that is a letter. Non-ASCII bytes may be marked too.
#[inline(always)]
fn letters(word: u64) -> u64 {
    let low = (word | (ONES * 0x20)) & !HIGH;
    let from_a = low + ONES * (0x80 - b'a' as u64);
    let past_z = low + ONES * (0x7f - b'z' as u64);
    from_a & !past_z
}

/// Whether a byte is optional white space (RFC 9110 section 5.6.3).
#[inline(always)]
pub(crate) fn is_ows(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// Strips optional whitespace from both ends.
pub(crate) fn trim(mut bytes: &[u8]) -> &[u8] {
    while let [first, rest @ ..] = bytes
        && is_ows(*first)
    {
        bytes = rest;
    }
    while let [rest @ .., last] = bytes
        && is_ows(*last)
    {
        bytes = rest;
    }
    bytes
}

/// The members of a list (RFC 9110 section 5.6.1): split at commas, trimmed, empty ones left out.
pub(crate) fn members(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(trim).filter(|member| !member.is_empty())
}

/// The value of a hexadecimal digit.
#[inline]
pub(crate) fn hex(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The word-wise scanners agree with byte-wise ones for every byte pair at varying offsets.
    #[test]
    fn word_scanners_agree_with_byte_scanners() {
        for pair in 0..=u16::MAX {
            let [one, two] = pair.to_le_bytes();
            let mut bytes = *b"abcdefgh-ABCDXYZ-azAZaz-bcde:";
            let at = 3 + usize::from(pair) % 21;
            (bytes[at], bytes[at + 1]) = (one, two);
            let naive = |good: &dyn Fn(u8) -> bool| {
                bytes.iter().position(|byte| !good(*byte)).unwrap_or(bytes.len())
            };
            let is = |wanted: u8| move |byte: u8| class(byte) & wanted != 0;
            let displayed = String::from_utf8_lossy(&bytes);
            assert_eq!(token_run(&bytes, 0).0, naive(&is(TOKEN)), "token of {displayed:?}");
            assert_eq!(host_run(&bytes, 0), naive(&is(HOST)), "host of {displayed:?}");
            assert_eq!(value_end(&bytes, 0), naive(&in_value), "value of {displayed:?}");
            let (end, classes) = path_run(&bytes, 0);
            assert_eq!(end, naive(&is(PATH)), "path of {displayed:?}");
            let odd = bytes[..end].iter().any(|byte| matches!(byte, b'%' | b'.'));
            assert_eq!(classes & ODD != 0, odd, "odd of {displayed:?}");
            let (end, classes) = token_run(&bytes, 0);
            let underscore = bytes[..end].contains(&b'_');
            assert_eq!(classes & UNDERSCORE != 0, underscore, "underscore of {displayed:?}");
        }
    }
}
