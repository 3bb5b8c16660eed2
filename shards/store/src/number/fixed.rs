//! Numbers with a fixed number of digits, as C's `printf` writes them.
//!
//! Ordinary magnitudes are rounded exactly in 128-bit integers. The standard library's formatter
//! falls back to big numbers for many of them, which is ten times slower.

use std::io::Write;

use super::decimal;

/// The magnitude of `value` times 10^`decimals`, rounded half to even; `None` if that is out of range.
fn scaled(value: f64, decimals: u32) -> Option<i64> {
    let bits = value.abs().to_bits();
    let shift = 1_075_u32.checked_sub((bits >> 52) as u32).filter(|it| (1..128).contains(it))?;
    let mantissa = bits & ((1 << 52) - 1) | 1 << 52;
    let product = u128::from(mantissa) * u128::from(10_u64.checked_pow(decimals)?);
    let is_odd = product >> shift & 1;
    i64::try_from((product + (1 << (shift - 1)) - 1 + is_odd) >> shift).ok()
}

/// Writes `digits` with a point before the last `decimals` of them.
fn put_scaled(out: &mut Vec<u8>, is_negative: bool, digits: i64, decimals: u32) {
    let mut buffer = [b'0'; 20];
    let len = decimal(digits, &mut buffer).len().max(decimals as usize + 1);
    let (whole, fraction) = buffer[20 - len..].split_at(len - decimals as usize);
    out.extend(is_negative.then_some(b'-'));
    out.extend_from_slice(whole);
    out.extend((decimals > 0).then_some(b'.'));
    out.extend_from_slice(fraction);
}

/// Appends a finite number like `%.*f`.
pub fn write_fixed(out: &mut Vec<u8>, value: f64, decimals: u32) {
    match scaled(value, decimals) {
        Some(digits) => put_scaled(out, value < 0.0, digits, decimals),
        // Writing to a vector cannot fail.
        None => _ = write!(out, "{value:.*}", decimals as usize),
    }
}

/// Appends a finite number like `%.*g`, with 1 to 15 significant digits.
pub fn write_general(out: &mut Vec<u8>, value: f64, digits: u32) {
    let limit = 10_i64.pow(digits);
    if value.abs() < limit as f64 && (value as i64) as f64 == value {
        return put_scaled(out, value.is_sign_negative(), (value as i64).abs(), 0);
    }
    // The decimal exponent, or one less; 78,913 / 2^18 is log10(2).
    let binary_exponent = (value.abs().to_bits() >> 52) as i32 - 1_023;
    let lowest = (binary_exponent * 78_913) >> 18;
    let rounded = (lowest..digits as i32).map_while(|exponent| {
        let decimals = (digits as i32 - 1 - exponent) as u32;
        Some((exponent, scaled(value, decimals)?, decimals))
    });
    match rounded.into_iter().find(|(_, scaled, _)| *scaled < limit) {
        Some((-4.., mut scaled, mut decimals)) => {
            while decimals > 0 && scaled % 10 == 0 {
                (scaled, decimals) = (scaled / 10, decimals - 1);
            }
            put_scaled(out, value < 0.0, scaled, decimals);
        }
        _ => out.extend_from_slice(general_by_std(value, digits).as_bytes()),
    }
}

/// Formats a finite number like `%.*g` with the standard library, which handles any magnitude.
fn general_by_std(value: f64, digits: u32) -> String {
    let scientific = format!("{value:.*e}", digits as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let strip = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if (-4..digits as i32).contains(&exponent) {
        return strip(&format!("{value:.*}", (digits as i32 - 1 - exponent) as usize));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", strip(mantissa), exponent.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(write: fn(&mut Vec<u8>, f64, u32), value: f64, digits: u32) -> String {
        let mut out = Vec::new();
        write(&mut out, value, digits);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn general_matches_printf() {
        for (value, digits, expected) in [
            (1.0, 14, "1"),
            (-0.0, 14, "-0"),
            (0.1, 14, "0.1"),
            (-12.5, 14, "-12.5"),
            (1e14, 14, "1e+14"),
            (12_345_678_901_234.0, 14, "12345678901234"),
            (0.000_1, 14, "0.0001"),
            (0.000_01, 14, "1e-05"),
            (1.0 / 3.0, 3, "0.333"),
            (9.99e100, 2, "1e+101"),
            (99.99, 3, "100"),
            (999.9, 3, "1e+03"),
            (2.5, 1, "2"),
        ] {
            assert_eq!(text(write_general, value, digits), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        /// Compares the integer fast path with the standard library. Inputs with few mantissa bits
        /// produce ties, and subtracting a little produces runs of nines.
        #[test]
        #[ignore = "ci: slow"]
        fn the_fast_path_agrees_with_std(
            mantissa: i64, dropped in 0..64_u32, exponent in -90..30_i32, power in -6..16_i32,
            digits in 1..15_u32,
        ) {
            let near_power = 10_f64.powi(power) * (1.0 - 0.5_f64.powi(dropped as i32));
            for value in [(mantissa >> dropped) as f64 * 2_f64.powi(exponent), near_power] {
                prop_assert_eq!(text(write_general, value, digits), general_by_std(value, digits));
                prop_assert_eq!(text(write_fixed, value, digits), format!("{value:.*}", digits as usize));
            }
        }
    }
}
