//! Finds the run of another schedule that a run with `waitFor.jobs` waits for.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::launch::{just_before, latest};
use super::recurrence::Schedule;

/// How far back to search for an earlier scheduled time of a job in `waitFor.jobs`. Long enough for
/// a schedule that fires only on leap days.
const MAX_LOOKBACK: SignedDuration = SignedDuration::from_hours(9 * 366 * 24);

/// The period in which a run of a job in `waitFor.jobs` must be scheduled in order to satisfy one
/// waiting run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedPeriod {
    /// The scheduled time of the awaited job's matching run; `None` if that job runs only on
    /// request.
    pub instant: Option<Timestamp>,
    /// The earliest time of a manually requested run of the awaited job that also satisfies the
    /// wait.
    pub from: Timestamp,
    /// The exclusive end of the period in which the awaited job's run must be scheduled.
    pub until: Timestamp,
}

impl AwaitedPeriod {
    /// Finds the period of the awaited job (`waitFor.jobs`) that matches a waiting run scheduled at
    /// `at`. Days are counted in `own_zone`.
    ///
    /// The matching run is the awaited job's last one on the same day up to `at`, or else its first
    /// one on that day, or else its last one before that day.
    pub fn new(
        awaited: Option<(&Schedule, &TimeZone)>,
        own_zone: &TimeZone,
        at: Timestamp,
    ) -> Self {
        let today = at.to_zoned_datetime(own_zone.clone());
        let day_start = today.start_of_day().map_or(at, |start| start.timestamp());
        let day_end = today.end_of_day().map_or(at, |end| end.timestamp());
        let on_request = Self { instant: None, from: day_start, until: Timestamp::MAX };
        let Some((schedule, zone)) = awaited else { return on_request };
        let first_today = schedule.next(zone, just_before(day_start)).filter(|it| *it <= day_end);
        let oldest = || schedule.next(zone, at.saturating_sub(MAX_LOOKBACK).ok()?);
        let Some(first) = first_today.or_else(oldest) else { return on_request };
        let instant = if first <= at { latest(schedule, zone, first, at) } else { first };
        let from = if first_today == Some(instant) { day_start } else { instant };
        let until = schedule.next(zone, instant).unwrap_or(Timestamp::MAX);
        Self { instant: Some(instant), from, until }
    }

    /// Whether a scheduled time is in this period.
    pub fn contains(&self, scheduled: Timestamp) -> bool {
        (self.from..self.until).contains(&scheduled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::{Expression, Job};

    #[test]
    fn the_run_of_the_same_day_is_awaited() {
        let zone = &TimeZone::UTC;
        for (expression, at, expected) in [
            ("0 2 * * *", "05T06:00", "05T02:00"),
            ("0 2 * * *", "05T00:00", "05T02:00"),
            ("0 * * * *", "05T06:30", "05T06:00"),
            ("0 * * * *", "05T06:00", "05T06:00"),
            ("0 2 1 * *", "05T06:00", "01T02:00"),
        ] {
            let time = |text: &str| format!("2027-01-{text}:00Z").parse::<Timestamp>().unwrap();
            let job = Job { name: "a", zone, since: Timestamp::UNIX_EPOCH };
            let schedule = Expression::parse(expression, job).unwrap().schedule;
            let period = AwaitedPeriod::new(Some((&schedule, zone)), zone, time(at));
            assert_eq!(period.instant, Some(time(expected)), "{expression} at {at}");
            assert!(period.contains(time(at)), "a manual run counts");
        }
    }
}
