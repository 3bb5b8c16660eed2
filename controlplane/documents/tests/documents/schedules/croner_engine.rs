//! Compares schedules with the `croner` crate, using the same time zone data.

use std::cmp::Ordering;

use croner::errors::CronError;
use croner::parser::CronParser;
use croner::{CivilDate, CivilDateTime, CivilTime, CronDateTime, Resolution, Weekday};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::differences::{Response, compare};

/// An instant with its time zone.
#[derive(Clone)]
struct Moment(Timestamp, TimeZone);

impl CronDateTime for Moment {
    fn to_civil(&self) -> CivilDateTime {
        let local = self.1.to_datetime(self.0);
        let date =
            CivilDate::from_ymd(local.year().into(), local.month() as u32, local.day() as u32);
        let (hour, minute, second) = (local.hour(), local.minute(), local.second());
        let time = CivilTime::from_hms_opt(hour as u32, minute as u32, second as u32);
        CivilDateTime::new(date.expect("a date"), time.expect("a time"))
    }

    fn civil_weekday(&self) -> Weekday {
        let weekday = self.1.to_datetime(self.0).weekday().to_sunday_zero_offset();
        Weekday::from_days_from_sunday(weekday as u32)
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let year = i16::try_from(civil.year()).map_err(|_| CronError::InvalidDate)?;
        let (month, day) = (civil.month() as i8, civil.day() as i8);
        let (hour, minute, second) =
            (civil.hour() as i8, civil.minute() as i8, civil.second() as i8);
        let local = jiff::civil::DateTime::new(year, month, day, hour, minute, second, 0);
        let local = local.map_err(|_| CronError::InvalidDate)?;
        let with = |offset: jiff::tz::Offset| {
            let at = offset.to_timestamp(local).map_err(|_| CronError::InvalidTime)?;
            Ok::<_, CronError>(Self(at, self.1.clone()))
        };
        Ok(match self.1.to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => Resolution::Single(with(offset)?),
            AmbiguousOffset::Gap { .. } => Resolution::Gap,
            AmbiguousOffset::Fold { before, after } => {
                Resolution::Ambiguous(with(before)?, with(after)?)
            }
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        let at = self.0.checked_add(SignedDuration::from_secs(seconds)).ok()?;
        Some(Self(at, self.1.clone()))
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}

fn response(expression: &str, zone: &TimeZone, from: Timestamp, count: usize) -> Response {
    let parser = CronParser::builder().sloppy_ranges(true).build();
    let cron = parser.parse(expression).map_err(|error| error.to_string())?;
    let mut runs = vec![];
    let mut last = Moment(from, zone.clone());
    while runs.len() < count {
        match cron.find_next_occurrence(&last, false) {
            Ok(next) => last = next,
            Err(CronError::TimeSearchLimitExceeded) if runs.is_empty() => break,
            Err(error) => return Err(error.to_string()),
        }
        runs.push(last.0);
    }
    Ok(runs)
}

#[test]
#[ignore = "ci: slow"]
fn croner_agrees_except_for_listed_differences() {
    compare("croner", 2_000, |cases| {
        let replies =
            cases.iter().map(|case| response(&case.text, &case.zone, case.from, case.count));
        replies.collect()
    });
}
