//! Parses a schedule: cron fields, nicknames, `@every` and `@at`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::cron_parser::CronParser;
use super::recurrence::{Interval, Schedule};
use super::text::{ExpressionError, Fault, NormalizedText, Piece};
use crate::suggest::nearest;

/// The job properties that parsing a schedule depends on.
#[derive(Clone, Copy, Debug)]
pub struct Job<'a> {
    /// The job's name, whose hash provides the value of `H` in a cron expression.
    pub name: &'a str,
    /// The time zone for instants without an offset.
    pub zone: &'a TimeZone,
    /// The origin of an `@every` interval.
    pub since: Timestamp,
}

/// A parsed schedule with its warnings.
#[derive(Debug)]
pub struct Expression {
    /// When the job is due.
    pub schedule: Schedule,
    /// Whether the schedule uses `H`, a value hashed from the job's name.
    pub uses_name: bool,
    /// Valid but probably unintended parts, one sentence each.
    pub warnings: Vec<String>,
}

/// Schedule nicknames such as `@daily`, and their five-field expressions.
const NICKNAMES: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

const EVERY: &str = "whole seconds, minutes, hours or days, as in @every 90s or @every 1h30m";
const AT: &str = "an instant, as in @at 2027-01-01T00:00:00Z";

/// Longest time between two runs, in seconds: 100 years.
const MAX_SECONDS: u64 = 36_525 * 86_400;

impl Expression {
    /// Parses a schedule, tolerating the artefacts of copy and paste.
    ///
    /// # Errors
    /// The first syntax error, with its position.
    pub fn parse(text: &str, job: Job<'_>) -> Result<Self, ExpressionError> {
        let tidy = NormalizedText::new(text);
        let mut reader = CronParser { job: job.name, uses_name: false, warnings: Vec::new() };
        match read(tidy.whole(), job, &mut reader) {
            Ok(schedule) => {
                Ok(Self { schedule, uses_name: reader.uses_name, warnings: reader.warnings })
            }
            Err(fault) => Err(tidy.locate(fault)),
        }
    }
}

fn read(whole: Piece<'_>, job: Job<'_>, reader: &mut CronParser<'_>) -> Result<Schedule, Fault> {
    let words = whole.words();
    let Some(first) = words.first().filter(|first| first.text.starts_with('@')) else {
        if let Some(zone) = words.first().filter(|word| word.text.contains("TZ=")) {
            return Err(zone.fault("the time zone is no part of the schedule: give it beside it"));
        }
        return cron(&words, whole, reader);
    };
    let rest = whole.after(*first);
    if first.is("@every") {
        let period = seconds(rest).filter(|period| (1..=MAX_SECONDS).contains(period));
        let period = period.ok_or_else(|| rest.expected(EVERY))?;
        return Ok(Schedule::Every(Interval { period, since: job.since.as_second() }));
    }
    if first.is("@at") {
        return instant(rest.text, job.zone).map(Schedule::At).ok_or_else(|| rest.expected(AT));
    }
    if first.is("@reboot") {
        return Err(first.fault("@reboot is no time; expected fields or a nickname as @daily"));
    }
    let Some((_, fields)) = NICKNAMES.iter().find(|(name, _)| first.is(name)) else {
        let names = NICKNAMES.iter().map(|(name, _)| *name).chain(["@every", "@at"]);
        let suggestion = nearest(first.text, names).map(|name| format!("; did you mean {name}?"));
        let text = "expected @yearly, @monthly, @weekly, @daily, @hourly, @every or @at, not";
        let suggestion = suggestion.unwrap_or_default();
        return Err(first.fault(format!("{text} '{}'{suggestion}", first.text)));
    };
    if !rest.text.is_empty() {
        return Err(rest.fault(format!("expected nothing after {}", first.text)));
    }
    let fields = NormalizedText::new(fields);
    cron(&fields.whole().words(), fields.whole(), reader)
}

fn cron(
    words: &[Piece<'_>],
    whole: Piece<'_>,
    reader: &mut CronParser<'_>,
) -> Result<Schedule, Fault> {
    let cron = reader.cron(words, whole)?;
    if cron.has_days() {
        return Ok(Schedule::Cron(cron));
    }
    reader.warnings = vec!["it never runs, because none of its months has this day".into()];
    Ok(Schedule::Never)
}

/// Parses an RFC 3339 instant, or a local time in `zone`. An ambiguous time means the earlier one,
/// and a time in a gap moves forward.
pub fn instant(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    let with_offset = text.parse::<Timestamp>().ok();
    with_offset.or_else(|| zone.to_timestamp(text.parse::<DateTime>().ok()?).ok())
}

/// Parses a duration such as `1h30m` into seconds.
fn seconds(text: Piece<'_>) -> Option<u64> {
    let (mut rest, mut total) = (text.text, 0u64);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let (number, after) = rest.split_at(digits);
        let unit = after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len());
        let unit_seconds = match after[..unit].trim() {
            "s" | "S" => 1,
            "m" | "M" => 60,
            "h" | "H" => 3_600,
            "d" | "D" => 86_400,
            _ => return None,
        };
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(unit_seconds)?)?;
        rest = &after[unit..];
    }
    Some(total)
}
