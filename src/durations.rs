//! Parses the durations of command-line flags, so that all of them take the same units.

use std::ops::RangeInclusive;
use std::time::Duration;

const DAY: f64 = 86_400.0;

/// The units and their seconds. `us` and `ms` precede `s`, which is their suffix.
const UNITS: [(&str, f64); 7] = [
    ("us", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3_600.0),
    ("d", DAY),
    ("y", 365.0 * DAY),
];

/// An invalid duration in a flag.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DurationError {
    #[error("expected a duration such as 250ms, 1.5s, 1h30m or 7d")]
    Syntax,
    #[error("expected whole seconds")]
    Fraction,
    #[error("expected at least {0}s")]
    TooShort(u64),
    #[error("expected at most {0}s")]
    TooLong(u64),
}

/// Parses a sum of numbers with units, such as `1.5s` or `1d12h`.
pub(crate) fn parse(text: &str) -> Result<Duration, DurationError> {
    term(text).or_else(|| sum(text)).ok_or(DurationError::Syntax)
}

fn term(text: &str) -> Option<Duration> {
    UNITS.into_iter().find_map(|(unit, seconds)| {
        let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Duration::try_from_secs_f64(number * seconds).ok()
    })
}

fn sum(text: &str) -> Option<Duration> {
    let unit = text.find(char::is_alphabetic)?;
    let (mut end, mut rest, mut total) = (unit, text, Duration::ZERO);
    loop {
        end += rest[end..].find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len() - end);
        total = total.checked_add(term(&rest[..end])?)?;
        rest = &rest[end..];
        if rest.is_empty() {
            return Some(total);
        }
        end = rest.find(char::is_alphabetic)?;
    }
}

/// Parses a duration with units into whole seconds.
pub(crate) fn whole_seconds(text: &str) -> Result<u64, DurationError> {
    let duration = parse(text)?;
    if duration.subsec_nanos() == 0 { Ok(duration.as_secs()) } else { Err(DurationError::Fraction) }
}

/// Returns a parser of whole seconds within `range`. A number without a unit means seconds.
pub(crate) fn seconds_in<T>(
    range: RangeInclusive<T>,
) -> impl Fn(&str) -> Result<T, DurationError> + Clone + Send + Sync + 'static
where
    T: Copy + Into<u64> + TryFrom<u64>,
{
    let (min, max): (u64, u64) = ((*range.start()).into(), (*range.end()).into());
    move |text| {
        let seconds = text.parse().or_else(|_| whole_seconds(text))?;
        if seconds < min {
            return Err(DurationError::TooShort(min));
        }
        T::try_from(seconds).ok().filter(|_| seconds <= max).ok_or(DurationError::TooLong(max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_units() {
        for (text, micros) in [
            ("500us", 500),
            ("250ms", 250_000),
            ("1e3ms", 1_000_000),
            ("1.5s", 1_500_000),
            ("1m500ms", 60_500_000),
            ("1d12h", 129_600_000_000),
        ] {
            assert_eq!(parse(text).unwrap().as_micros(), micros, "{text}");
        }
        for text in ["", "5", "ms", "-1s", "infs", "1é", "1h30", "1h-5m", "1w", "1e99d"] {
            assert_eq!(parse(text), Err(DurationError::Syntax), "{text}");
        }
    }

    #[test]
    fn seconds_may_lack_their_unit() {
        let parse = seconds_in(6..=86_400_u32);
        assert_eq!(["6", "90s", "1h30m", "1d"].map(&parse), [6, 90, 5_400, 86_400].map(Ok));
        assert_eq!(parse("5"), Err(DurationError::TooShort(6)));
        assert_eq!(parse("2d"), Err(DurationError::TooLong(86_400)));
        assert_eq!(parse("99999999999"), Err(DurationError::TooLong(86_400)));
        assert_eq!(parse("6500ms"), Err(DurationError::Fraction));
    }
}
