//! Parses and formats human-readable quantities, such as `30s`, `20k` and `[WEIGHT=]WHAT`.

use std::time::Duration;

use shards::time::Nanos;

/// Maximum duration that an option accepts: a year.
pub(crate) const MAX_TIME: Nanos = Nanos(366 * 86_400 * Nanos::SECOND.0);
/// Maximum request rate, per second.
const MAX_RATE: f64 = 20e6;

/// Parses a duration such as `30s`, `1.5m`, `1m30s`, `200ms` or `2d`. The default unit is seconds.
pub(crate) fn time(flag: &str, text: &str) -> Result<Nanos, String> {
    let text = text.trim();
    seconds(text)
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .filter(|time| time.as_nanos() <= u128::from(MAX_TIME.0))
        .map(|time| Nanos(time.as_nanos() as u64))
        .ok_or_else(|| {
            format!("{flag} {text}: expected a time from 0 to 366d, such as 30s, 1m30s or 200ms")
        })
}

/// Sums the terms of a duration, whose units must descend.
fn seconds(text: &str) -> Option<f64> {
    if let Ok(plain) = text.parse() {
        return Some(plain);
    }
    let (mut rest, mut sum, mut previous_unit) = (text, None, f64::INFINITY);
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
        let (name, tail) =
            tail.split_at(tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len()));
        let unit = match name {
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" => 86_400.0,
            _ => return None,
        };
        let number = number.parse::<f64>().ok().filter(|n| *n >= 0.0 && unit < previous_unit)?;
        (rest, sum, previous_unit) = (tail, Some(sum.unwrap_or(0.0) + number * unit), unit);
    }
    sum
}

/// Parses a request rate such as `20k`, `0.5`, `6/m` or `1/10s` into requests per second. Zero is
/// accepted.
pub(crate) fn rate(text: &str) -> Result<f64, String> {
    let (number, period) = text.trim().split_once('/').unwrap_or((text.trim(), "s"));
    let number = count(number).map(|whole| whole as f64).ok().or_else(|| number.parse().ok());
    let period = match period.starts_with(char::is_alphabetic) {
        true => seconds(&format!("1{period}")),
        false => seconds(period),
    };
    let rate = number.zip(period).map(|(number, period)| number / period);
    rate.filter(|rate| *rate == 0.0 || (1e-6..=MAX_RATE).contains(rate)).ok_or_else(|| {
        format!("'{text}': expected up to 20M requests a second, such as 20k, 0.5 or 6/m")
    })
}

/// Formats a request rate, with decimals only where they matter.
pub(crate) fn show_rate(rate: f64) -> String {
    let scale = match rate {
        100.0.. => 1.0,
        1.0.. => 1e2,
        _ => 1e6,
    };
    ((rate * scale).round() / scale).to_string()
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
            ("1m30s", 90_000_000_000),
            ("2d12h", 216_000_000_000_000),
            ("0", 0),
        ] {
            assert_eq!(time("-d", text), Ok(Nanos(ns)), "{text}");
        }
        for bad in ["", "s", "-1", "nan", "inf", "367d", "3 s", "1m30", "1s1m", "1m-5s", "1e9"] {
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
    }

    #[test]
    fn rates() {
        for (text, expected) in [("20k", 2e4), ("0.5", 0.5), ("6/m", 0.1), ("1/10s", 0.1)] {
            assert_eq!(rate(text), Ok(expected), "{text}");
        }
        for bad in ["", "-1", "nan", "inf", "21M", "1/0s", "1/", "1e-30"] {
            assert!(rate(bad).is_err(), "{bad}");
        }
        assert_eq!([0.25, 2.5, 1999.7].map(show_rate), ["0.25", "2.5", "2000"]);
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
