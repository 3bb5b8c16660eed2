//! Warnings about schedules that are valid but probably unintended.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::cron::Cron;
use super::cron_fields::{Field, MONTH};
use super::recurrence::{MOVE, Schedule, shift};
use super::text::Piece;

/// How far ahead to search for DST changes.
const AHEAD: SignedDuration = SignedDuration::from_hours(366 * 24);

const ALL_HOURS: u32 = (1 << 24) - 1;

/// Warns of the first run in the next year that DST skips, and the first that it repeats.
#[must_use]
pub fn clock_warnings(schedule: &Schedule, zone: &TimeZone, after: Timestamp) -> Vec<String> {
    let Schedule::Cron(cron) = schedule else { return Vec::new() };
    if cron.follows_clock && cron.hours == ALL_HOURS {
        return Vec::new(); // an hourly schedule is unaffected
    }
    let (mut skipped, mut repeated) = (None, None);
    let end = after.saturating_add(AHEAD).unwrap_or(Timestamp::MAX);
    let mut offset = zone.to_offset(after);
    for change in zone.following(after).take_while(|change| change.timestamp() < end) {
        let at = change.timestamp();
        let (old, new) = (offset.to_datetime(at), change.offset().to_datetime(at));
        if shift(offset, change.offset()).abs() < MOVE {
            if old < new && skipped.is_none() {
                skipped = cron.first_between(old, new).map(|run| skips(cron, run, old, new));
            } else if new < old && repeated.is_none() {
                repeated = cron.first_between(new, old).map(|run| repeats(cron, run, new, old));
            }
        }
        offset = change.offset();
    }
    skipped.into_iter().chain(repeated).collect()
}

fn skips(cron: &Cron, run: DateTime, from: DateTime, to: DateTime) -> String {
    let outcome = match cron.follows_clock {
        true => "jobs that are due then do not run".into(),
        false => format!("the run of {} starts at {}", clock(run), clock(to)),
    };
    format!("on {} the clock goes from {} to {}: {outcome}", from.date(), clock(from), clock(to))
}

fn repeats(cron: &Cron, run: DateTime, from: DateTime, to: DateTime) -> String {
    let outcome = match cron.follows_clock {
        true => "jobs that are due then run twice".into(),
        false => format!("the run of {} starts once, the first time", clock(run)),
    };
    let day = run.date();
    format!("on {day} the clock shows {} to {} twice: {outcome}", clock(from), clock(to))
}

/// Formats a time as `02:30`, with seconds if they are not zero.
fn clock(at: DateTime) -> String {
    let format = if at.second() == 0 { "%H:%M" } else { "%H:%M:%S" };
    at.strftime(format).to_string()
}

/// The warning for a cron step that does not divide its field's range: `*/45` does not mean every
/// 45 minutes.
pub(crate) fn uneven(field: &Field, item: Piece<'_>, by: u8) -> String {
    let Field { name, each, around, least, .. } = field;
    let count = around.div_ceil(by);
    match count {
        1 => format!("{} in the {name} is {least} alone, once each {each}", item.text),
        _ => format!(
            "{} in the {name} starts again each {each}, so the last step is {} instead of {by}",
            item.text,
            around - (count - 1) * by
        ),
    }
}

/// Warns of field combinations that are often mistakes.
pub(crate) fn fields(cron: &Cron, day: Piece<'_>, weekday: Piece<'_>, warnings: &mut Vec<String>) {
    const ALL_60: u64 = (1 << 60) - 1;
    let is_any = |text: Piece<'_>| matches!(text.text, "*" | "?");
    if cron.seconds == ALL_60 && cron.minutes != ALL_60 {
        warnings.push("* in the seconds is 60 runs a minute; 0 is one".into());
    }
    if cron.minutes == ALL_60 && cron.hours.count_ones() == 1 {
        warnings.push("* in the minutes is 60 runs in that hour; 0 is one".into());
    }
    if cron.either_day {
        let text = "with a day of month and a day of week, it runs on days that match either of \
            them";
        warnings.push(text.into());
    } else if !is_any(day) && !is_any(weekday) {
        let text = "one of day of month and day of week begins with *, so it only runs on days \
            that match both";
        warnings.push(text.into());
    }
    let is_number = |item: &str| item.starts_with(|c: char| c.is_ascii_digit());
    if day.text == "?" && weekday.text.split(',').any(is_number) {
        let text = "weekdays count from 0 for Sunday here, and from 1 in Quartz: names as MON mean the \
            same in both";
        warnings.push(text.into());
    }
    let only_late = cron.days & !(u32::MAX << 29) == 0 && cron.days != 0;
    if only_late && !cron.either_day && cron.days_before_last | cron.nearest_workdays == 0 {
        warn_of_short_months(cron, warnings);
    }
}

/// Warns of schedules on days 29 to 31, which not every month has.
fn warn_of_short_months(cron: &Cron, warnings: &mut Vec<String>) {
    let day = cron.days.trailing_zeros();
    let days_of = |month: u8| match month {
        2 => 29,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    };
    let given = (1..).zip(MONTH.names).filter(|(month, _)| cron.months >> month & 1 == 1);
    let (long, short): (Vec<_>, Vec<_>) = given.partition(|(month, _)| days_of(*month) >= day);
    let names: Vec<&str> = short.iter().map(|(_, name)| **name).collect();
    if long.is_empty() {
        return; // the caller warns that it never runs
    }
    if !names.is_empty() {
        let text =
            format!("{} have no day {day}; L is the last day of each month", names.join(", "));
        warnings.push(text);
    } else if day == 29 && cron.months >> 2 & 1 == 1 {
        warnings.push("FEB has a day 29 in leap years only".into());
    }
}
