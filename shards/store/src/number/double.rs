//! Parses and formats the `f64` scores of sorted sets like Valkey.
//!
//! Integers up to 2^62 are written as integers. Other numbers use the shortest digits that
//! round-trip, with an exponent if they are very large or small.

#![forbid(unsafe_code)]

use std::io::Write;

use super::decimal;

/// Maximum length of a formatted number: sign, 17 digits, point, and exponent or padding zeroes.
const MAX_LEN: usize = 32;
/// Maximum number of zeroes with which a formatted score is padded. Beyond it, scientific notation
/// is used.
const MAX_ZEROES: i32 = 7;

/// A formatted `f64`, stored inline without an allocation.
#[derive(Clone, Copy, Debug)]
pub struct DoubleText {
    bytes: [u8; MAX_LEN],
    len: usize,
}

impl DoubleText {
    /// The formatted number.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn push(&mut self, part: &[u8]) {
        self.bytes[self.len..self.len + part.len()].copy_from_slice(part);
        self.len += part.len();
    }

    fn push_zeroes(&mut self, n: i32) {
        (0..n).for_each(|_| self.push(b"0"));
    }
}

/// Parses a score. Accepts `inf`, but no spaces, hexadecimal, NaN or overflow.
pub fn parse_double(text: &[u8]) -> Option<f64> {
    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let spells_infinity = text.iter().any(|byte| byte.eq_ignore_ascii_case(&b'n'));
    let fits = !value.is_nan() && (value.is_finite() || spells_infinity);
    fits.then_some(value + 0.0) // -0 becomes 0
}

/// Formats a score like Valkey. `value` must not be NaN.
pub fn double(value: f64) -> DoubleText {
    let mut text = DoubleText { bytes: [0; MAX_LEN], len: 0 };
    if value.is_infinite() {
        text.push(if value > 0.0 { b"inf" } else { b"-inf" });
        return text;
    }
    let whole = value as i64;
    if value.abs() <= (i64::MAX / 2) as f64 && whole as f64 == value {
        text.push(decimal(whole, &mut [0; 20]));
        return text;
    }
    // The shortest digits that round-trip, as `d.ddde-d`.
    let mut shortest = [0; MAX_LEN];
    let mut rest = &mut shortest[..];
    let written = write!(rest, "{:e}", value.abs()).map_or(0, |()| MAX_LEN - rest.len());
    let split = shortest[..written].iter().position(|byte| *byte == b'e').unwrap_or(written);
    let exponent = shortest.get(split + 1..written).and_then(super::integer).unwrap_or(0) as i32;
    let mut digits = [0; 20];
    let mut count = 0;
    for digit in shortest[..split].iter().filter(|byte| **byte != b'.') {
        digits[count] = *digit;
        count += 1;
    }
    if value < 0.0 {
        text.push(b"-");
    }
    put_digits(&mut text, &digits[..count], exponent);
    text
}

/// Writes `digits`, whose first digit has the weight `10^exponent`.
fn put_digits(text: &mut DoubleText, digits: &[u8], exponent: i32) {
    let count = digits.len() as i32;
    let behind = exponent + 1 - count; // trailing zeroes; if negative, the fractional digits
    if behind >= 0 && exponent < count + MAX_ZEROES {
        text.push(digits);
        text.push_zeroes(behind);
    } else if behind < 0 && (behind > -MAX_ZEROES || exponent.abs() < 4) {
        let before = usize::try_from(exponent + 1).unwrap_or(0);
        if before == 0 {
            text.push(b"0.");
            text.push_zeroes(-exponent - 1);
            text.push(digits);
        } else {
            text.push(&digits[..before]);
            text.push(b".");
            text.push(&digits[before..]);
        }
    } else {
        text.push(&digits[..1]);
        if count > 1 {
            text.push(b".");
            text.push(&digits[1..]);
        }
        text.push(if exponent < 0 { b"e-" } else { b"e+" });
        text.push(decimal(exponent.abs().into(), &mut [0; 20]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn formats_like_valkey() {
        for (value, expect) in [
            (1e21, "1e+21"),
            (1e-7, "1e-7"),
            (3.000_000_000_000_000_4, "3.0000000000000004"),
            (1e17, "100000000000000000"),
            (123_456_789_012_345_678.0, "123456789012345680"),
            (0.1, "0.1"),
            (-0.0, "0"),
            (1e308, "1e+308"),
            (5e-324, "5e-324"),
            (1.5e300, "1.5e+300"),
            (0.000_01, "0.00001"),
            (12_345_678_901_234_567_890.0, "12345678901234567000"),
            (-2.5, "-2.5"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(String::from_utf8_lossy(double(value).as_bytes()), expect);
        }
    }

    #[test]
    fn accepted_and_rejected_forms() {
        for (text, expect) in [
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            (".5", Some(0.5)),
            ("5.", Some(5.0)),
            ("+5e1", Some(50.0)),
            ("nan", None),
            ("1e400", None),
            ("0x10", None),
            (" 1", None),
            ("", None),
        ] {
            assert_eq!(parse_double(text.as_bytes()), expect, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn reads_back(bits: u64) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            prop_assert_eq!(parse_double(double(value).as_bytes()), Some(value));
        }
    }
}
