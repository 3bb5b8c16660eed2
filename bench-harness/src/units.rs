//! Parses and formats human-readable quantities, such as `30s`, `20k` and `[WEIGHT=]WHAT`.

use std::time::Duration;

use shards::time::Nanos;

/// Maximum duration that an option accepts.
const MAX_SECONDS: u64 = 86_400;

/// Parses a duration such as `30s`, `1.5m`, `200ms`, `50us` or `1h`. The default unit is seconds.
pub(crate) fn time(flag: &str, text: &str) -> Result<Nanos, String> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let scale = match &text[digits.len()..] {
        "" | "s" => Some(1.0),
        "ms" => Some(1e-3),
        "us" => Some(1e-6),
        "m" => Some(60.0),
        "h" => Some(3600.0),
        _ => None,
    };
    scale
        .zip(digits.parse::<f64>().ok())
        .and_then(|(scale, number)| Duration::try_from_secs_f64(scale * number).ok())
        .filter(|time| time.as_secs() <= MAX_SECONDS)
        .map(|time| Nanos(time.as_nanos() as u64))
        .ok_or_else(|| {
            format!("{flag} {text}: expected a time from 0 to 24h, such as 30s, 1.5m or 200ms")
        })
}

/// Parses a count such as `64`, `20k` or `1.5M`.
pub(crate) fn count(text: &str) -> Result<u64, String> {
    let wrong = || format!("'{text}': expected a whole number, such as 64, 20k or 1M");
    if let Ok(plain) = text.parse() {
        return Ok(plain);
    }
    let (digits, scale) = match text.as_bytes().last() {
        Some(b'k' | b'K') => (&text[..text.len() - 1], 1e3),
        Some(b'm' | b'M') => (&text[..text.len() - 1], 1e6),
        _ => return Err(wrong()),
    };
    let number = digits.parse::<f64>().map_err(|_| wrong())? * scale;
    // An `f64` cannot represent every integer above 2^53.
    let whole = (0.0..9e15).contains(&number) && number.fract() == 0.0;
    whole.then_some(number as u64).ok_or_else(wrong)
}

/// Parses a count that must fit in a `u32`.
pub(crate) fn small_count(text: &str) -> Result<u32, String> {
    count(text)?.try_into().map_err(|_| format!("'{text}': expected at most {}", u32::MAX))
}

/// Splits `9=GET {key}` into the weight and the rest. The default weight is 1.
pub(crate) fn weighted(text: &str) -> (u32, &str) {
    match text.split_once('=') {
        Some((weight, rest)) if !weight.is_empty() => match weight.parse() {
            Ok(weight) => (weight, rest),
            Err(_) => (1, text),
        },
        _ => (1, text),
    }
}

/// Formats nanoseconds as wrk does, with two decimals and a suitable unit.
pub(crate) fn show_ns(ns: f64) -> String {
    match ns {
        ns if ns < 1e6 => format!("{:.2}us", ns / 1e3),
        ns if ns < 1e9 => format!("{:.2}ms", ns / 1e6),
        ns if ns < 60e9 => format!("{:.2}s", ns / 1e9),
        ns => format!("{:.2}m", ns / 60e9),
    }
}

/// Formats a byte count as wrk does.
pub(crate) fn show_bytes(bytes: f64) -> String {
    match bytes {
        n if n < 1024.0 => format!("{n:.0}B"),
        n if n < 1_048_576.0 => format!("{:.2}KB", n / 1024.0),
        n if n < 1_073_741_824.0 => format!("{:.2}MB", n / 1_048_576.0),
        n => format!("{:.2}GB", n / 1_073_741_824.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        for (text, ns) in [
            ("30s", 30_000_000_000),
            ("1.5", 1_500_000_000),
            ("200ms", 200_000_000),
            ("50us", 50_000),
            ("2m", 120_000_000_000),
            ("24h", 86_400_000_000_000),
            ("0", 0),
        ] {
            assert_eq!(time("-d", text), Ok(Nanos(ns)), "{text}");
        }
        for bad in ["", "s", "-1", "nan", "inf", "25h", "3 s", "3d", "1e9"] {
            assert!(time("-d", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn counts() {
        assert_eq!(count("64"), Ok(64));
        assert_eq!(count("20k"), Ok(20_000));
        assert_eq!(count("1.5M"), Ok(1_500_000));
        for bad in ["", "k", "-1", "1.5", "1.0005k", "x"] {
            assert!(count(bad).is_err(), "{bad}");
        }
        assert!(small_count("5000M").is_err());
    }

    #[test]
    fn parses_weight_prefix() {
        assert_eq!(weighted("9=/a?b=c"), (9, "/a?b=c"));
        assert_eq!(weighted("/a?b=c"), (1, "/a?b=c"));
        assert_eq!(weighted("=x"), (1, "=x"));
    }

    #[test]
    fn formats_times_and_sizes() {
        assert_eq!(show_ns(123_400.0), "123.40us");
        assert_eq!(show_ns(6_670_000.0), "6.67ms");
        assert_eq!(show_bytes(693_431.0), "677.18KB");
    }
}
