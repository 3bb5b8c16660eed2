//! The arithmetic of INCRBYFLOAT, which in Redis is C's `long double` on x86: 64 bits of mantissa,
//! printed with 17 decimals and without trailing zeros.
//!
//! Emulated with integers, so that results are the same on every machine.

#![forbid(unsafe_code)]

use num_bigint::BigUint;

/// Mantissa bits of x86's extended precision.
const MANTISSA: i64 = 64;
/// Largest exponent of two of a finite number, counted from the mantissa's lowest bit.
const MAX_EXPONENT: i64 = 16_383 - 63;
/// The exponent of the smallest denormal number. Such numbers print as 0 with 17 decimals.
const MIN_EXPONENT: i64 = -16_445;
/// The text length at which Redis rejects a floating-point argument as too long.
const MAX_TEXT: usize = 5 << 10;
/// Digits after the point that Redis prints.
const DECIMALS: usize = 17;
const ONE: u128 = 10u128.pow(DECIMALS as u32);

/// A finite x86 extended number: `mantissa * 2^exponent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct X87Float {
    negative: bool,
    mantissa: u64,
    exponent: i64,
}

impl X87Float {
    /// Rounds `big * 2^exponent` to nearest, ties to even. `more` is the sticky bit: the exact
    /// value is slightly larger.
    fn round(negative: bool, big: &BigUint, exponent: i64, more: bool) -> Option<Self> {
        let drop = (bit_length(big) - MANTISSA).max(MIN_EXPONENT - exponent).max(0);
        let mut mantissa = u128::from((big >> drop).iter_u64_digits().next().unwrap_or(0));
        let half = drop > 0 && big.bit((drop - 1).unsigned_abs());
        if half && (more || mantissa & 1 == 1 || has_bits_below(big, drop - 1)) {
            mantissa += 1;
        }
        let mut exponent = exponent + drop;
        if mantissa >> MANTISSA != 0 {
            mantissa >>= 1;
            exponent += 1;
        }
        let magnitude = exponent + i64::from(128 - mantissa.leading_zeros()) - MANTISSA;
        if mantissa != 0 && magnitude > MAX_EXPONENT {
            return None;
        }
        Some(Self { negative, mantissa: mantissa as u64, exponent })
    }

    /// Reads a decimal number as `strtold` does, without infinities, spaces or hexadecimals.
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.len() >= MAX_TEXT {
            return None;
        }
        let (negative, rest) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            rest => (false, rest),
        };
        if let [b'0', b'x' | b'X', digits @ ..] = rest {
            return hexadecimal(negative, digits);
        }
        let (number, exponent) = match rest.iter().position(|b| matches!(b, b'e' | b'E')) {
            Some(at) => (&rest[..at], signed_exponent(&rest[at + 1..])?),
            None => (rest, 0),
        };
        let significand = Significand::parse(number, 10)?;
        Self::scaled(negative, significand.digits, exponent - significand.places)
    }

    /// Converts `digits * 10^scale` to the nearest float.
    fn scaled(negative: bool, digits: BigUint, scale: i64) -> Option<Self> {
        let zero = Self { negative, mantissa: 0, exponent: 0 };
        if digits == BigUint::ZERO {
            return Some(zero);
        }
        let places = bit_length(&digits) * 3 / 10 + scale;
        if !(-5_000..=5_000).contains(&places) {
            return None; // past the largest number or the smallest
        }

        // The power of two in 10^scale goes to the exponent.
        let fives = BigUint::from(5u8).pow(scale.unsigned_abs() as u32);
        if scale >= 0 {
            return Self::round(negative, &(digits * fives), scale, false);
        }

        // Compute a quotient with a few extra bits, and whether it is inexact.
        let shift = bit_length(&fives) - bit_length(&digits) + MANTISSA + 2;
        let is_truncated = has_bits_below(&digits, -shift);
        let dividend = if shift >= 0 { digits << shift } else { digits >> -shift };
        let quotient = &dividend / &fives;
        let is_inexact = is_truncated || &quotient * fives != dividend;

        Self::round(negative, &quotient, scale - shift, is_inexact)?.not_zero()
    }

    /// Returns `None` if the number is zero. Used to reject a non-zero input that has underflowed,
    /// as Redis does.
    fn not_zero(self) -> Option<Self> {
        (self.mantissa != 0).then_some(self)
    }

    /// Adds two numbers. Returns `None` if the sum would be infinite.
    pub fn plus(self, other: Self) -> Option<Self> {
        let base = self.exponent.min(other.exponent);
        let a = BigUint::from(self.mantissa) << (self.exponent - base);
        let b = BigUint::from(other.mantissa) << (other.exponent - base);

        if self.negative == other.negative {
            Self::round(self.negative, &(a + b), base, false)
        } else if a >= b {
            Self::round(self.negative, &(a - b), base, false)
        } else {
            Self::round(other.negative, &(b - a), base, false)
        }
    }
}

/// The digits of a number, without its sign and exponent.
struct Significand {
    /// All digits as one integer.
    digits: BigUint,
    /// Number of digits after the point.
    places: i64,
}

impl Significand {
    /// Parses at least one digit of `radix`, and at most one point.
    fn parse(text: &[u8], radix: u32) -> Option<Self> {
        let point = text.iter().position(|&byte| byte == b'.');
        let (whole, rest) = text.split_at(point.unwrap_or(text.len()));
        let fraction = rest.get(1..).unwrap_or_default();

        let mut values = Vec::with_capacity(text.len());
        for &byte in whole.iter().chain(fraction) {
            values.push(char::from(byte).to_digit(radix)? as u8);
        }
        if values.is_empty() {
            return None;
        }

        let digits = BigUint::from_radix_be(&values, radix)?;
        Some(Self { digits, places: fraction.len() as i64 })
    }
}

fn bit_length(number: &BigUint) -> i64 {
    number.bits() as i64
}

/// Whether any of the lowest `count` bits is set.
fn has_bits_below(number: &BigUint, count: i64) -> bool {
    number.trailing_zeros().is_some_and(|zeros| (zeros as i64) < count)
}

/// Whether `strtold` would parse `text` as an infinity.
pub fn is_infinity(text: &[u8]) -> bool {
    let unsigned = match text {
        [b'-' | b'+', rest @ ..] => rest,
        rest => rest,
    };
    unsigned.eq_ignore_ascii_case(b"inf") || unsigned.eq_ignore_ascii_case(b"infinity")
}

/// Parses a hexadecimal float with an optional point and binary exponent, such as `1.8p3`.
fn hexadecimal(negative: bool, text: &[u8]) -> Option<X87Float> {
    let (digits, exponent) = match text.iter().position(|b| matches!(b, b'p' | b'P')) {
        Some(at) => (&text[..at], signed_exponent(&text[at + 1..])?),
        None => (text, 0),
    };
    let significand = Significand::parse(digits, 16)?;
    if significand.digits == BigUint::ZERO {
        return Some(X87Float { negative, mantissa: 0, exponent: 0 });
    }

    let exponent = exponent - 4 * significand.places;
    X87Float::round(negative, &significand.digits, exponent, false)?.not_zero()
}

/// Parses the exponent after `e` or `p`, saturating far outside the valid range.
fn signed_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let value = digits.iter().fold(0i64, |v, d| (v * 10 + i64::from(d - b'0')).min(1_000_000));
    Some(if negative { -value } else { value })
}

impl std::fmt::Display for X87Float {
    /// Formats like `%.17Lf`, without trailing zeros. Minus zero prints as zero.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = if self.negative && self.mantissa != 0 { "-" } else { "" };
        if self.exponent >= 0 {
            let whole = BigUint::from(self.mantissa) << self.exponent;
            return write!(f, "{sign}{whole}");
        }
        let scaled = u128::from(self.mantissa) * ONE; // below 2^121
        let kept = round_shift(scaled, -self.exponent);
        let (whole, decimals) = (kept / ONE, format!("{:0DECIMALS$}", kept % ONE));
        let decimals = decimals.trim_end_matches('0');
        let sign = if kept == 0 { "" } else { sign };
        let point = if decimals.is_empty() { "" } else { "." };
        write!(f, "{sign}{whole}{point}{decimals}")
    }
}

/// Computes `n / 2^by`, rounded to nearest, ties to even.
fn round_shift(n: u128, by: i64) -> u128 {
    if by >= 128 {
        return 0; // n is below 2^127
    }
    let (kept, half) = (n >> by, 1 << (by - 1));
    let rest = n & (half * 2 - 1);
    kept + u128::from(rest > half || rest == half && kept & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Checks that sums are printed as redis-server 7.0 on x86-64 prints them.
    #[test]
    fn sums_as_long_doubles() {
        for (a, b, expect) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("3", "-3.0", "0"),
            ("-1", "0.5", "-0.5"),
            ("1e17", "1e-17", "100000000000000000"),
            ("17179869184", "1.5", "17179869185.5"),
            ("0", "1e-18", "0"),
            ("1", "1e-17", "1.00000000000000001"),
            ("123456789012345678", "0.1", "123456789012345678.1015625"),
            ("0x10", "0x.8p1", "17"),
            ("1e30", "0", "1000000000000000000024696061952"),
        ] {
            let sum = X87Float::parse(a.as_bytes()).unwrap();
            let sum = sum.plus(X87Float::parse(b.as_bytes()).unwrap()).unwrap();
            assert_eq!(sum.to_string(), expect, "{a} + {b}");
        }
        assert_eq!(X87Float::parse(b"-0").unwrap().to_string(), "0");
        for beyond in ["1e5000", "1.2e4932", "1e-5000", "-1e-4951", "0x1p-16447"] {
            assert!(X87Float::parse(beyond.as_bytes()).is_none(), "{beyond}");
        }
        assert!(X87Float::parse(b"4e-4951").is_some(), "the smallest");
        let largest = X87Float::parse(b"1.1e4932").unwrap();
        assert!(largest.plus(largest).is_none());
        for bad in ["", "-", ".", "e5", "1e", "1x", " 1", "nan", "inf", "0x", "0x1p", "1.2.3"] {
            assert!(X87Float::parse(bad.as_bytes()).is_none(), "{bad:?}");
        }
    }

    #[test]
    fn the_longest_numbers_are_read_and_printed() {
        let (long, large) = (format!("0.{}", "7".repeat(5_000)), "1e4900");
        for text in [&long, large] {
            let number = X87Float::parse(text.as_bytes()).unwrap();
            assert!(!number.plus(number).unwrap().to_string().is_empty());
        }
    }

    proptest! {
        /// Whole numbers of up to 64 bits are exact.
        #[test]
        fn whole_numbers_are_exact(a in -1i64 << 61..1 << 61, b in -1i64 << 61..1 << 61) {
            let sum = X87Float::parse(a.to_string().as_bytes()).unwrap();
            let sum = sum.plus(X87Float::parse(b.to_string().as_bytes()).unwrap()).unwrap();
            prop_assert_eq!(sum.to_string(), (a + b).to_string());
        }
    }
}
