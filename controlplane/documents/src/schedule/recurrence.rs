//! Computes when a schedule is next due in a time zone. Reads no clock.
//!
//! Between two offset changes, `cron` searches in civil time. At a change of less than three hours,
//! Debian cron's rule applies:
//!
//! ```text
//! wall clock   01:00 -------- 02:00|03:00 -------- 04:00     |01:59:59|01:00 ------ 02:00 -------
//! with a *     follows the clock:  |no 02:30                          |01:30 again
//! fixed time   runs exactly once:  |02:30 comes at 03:00              |nothing until 02:00
//! ```

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::cron::Cron;

/// When a job is due. The time zone is stored separately, to keep this at 48 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// A cron expression in the job's time zone.
    Cron(Cron),
    /// A fixed interval, independent of clock changes.
    Every(Interval),
    /// A single instant.
    At(Timestamp),
    /// A cron expression for a date that does not exist.
    Never,
}

const _: () = assert!(size_of::<Schedule>() == 48, "no larger than its largest kind");

/// The period and the origin of an `@every` schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    /// Seconds between two runs; at least 1.
    pub(crate) period: u64,
    /// Start of the first period, in Unix seconds. The first run is due a period later.
    pub(crate) since: i64,
}

/// Changes of a time zone's UTC offset of this size or more are treated as a move to another zone,
/// not as DST.
pub(crate) const MOVE: SignedDuration = SignedDuration::from_hours(3);

const SECOND: SignedDuration = SignedDuration::from_secs(1);

impl Schedule {
    /// The first due time after the given instant.
    #[must_use]
    pub fn next(&self, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Cron(cron) => next_of_clock(cron, zone, after),
            Self::Every(interval) => interval.next(after),
            Self::At(at) => Some(*at).filter(|at| *at > after),
            Self::Never => None,
        }
    }

    /// Returns this schedule with the origin of an `@every` interval moved before `at`, so that it
    /// extends into the past.
    #[must_use]
    pub fn since_before(self, at: Timestamp) -> Self {
        match self {
            Self::Every(interval) => Self::Every(interval.since_before(at)),
            other => other,
        }
    }

    /// All due times after the given instant.
    pub fn runs<'a>(
        &'a self,
        zone: &'a TimeZone,
        after: Timestamp,
    ) -> impl Iterator<Item = Timestamp> + 'a {
        std::iter::successors(self.next(zone, after), |last| self.next(zone, *last))
    }
}

impl Interval {
    fn since_before(self, at: Timestamp) -> Self {
        let period = i64::try_from(self.period).unwrap_or(i64::MAX);
        let earlier = (self.since - whole_seconds(at)).max(0);
        let periods = (earlier / period).saturating_add(1);
        Self { since: self.since.saturating_sub(periods.saturating_mul(period)), ..self }
    }

    fn next(self, after: Timestamp) -> Option<Timestamp> {
        let (period, since) = (i128::from(self.period), i128::from(self.since));
        let passed = i128::from(whole_seconds(after)) - since;
        let at = since + (passed.div_euclid(period).max(0) + 1) * period;
        Timestamp::from_second(i64::try_from(at).ok()?).ok()
    }
}

/// Seconds since 1970, rounded down.
fn whole_seconds(at: Timestamp) -> i64 {
    at.as_second() - i64::from(at.subsec_nanosecond() < 0)
}

fn next_of_clock(cron: &Cron, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
    let after = Timestamp::from_second(whole_seconds(after)).ok()?;
    let mut offset = zone.to_offset(after);
    let mut from = offset.to_datetime(after).checked_add(SECOND).ok()?;
    if !cron.follows_clock
        && let Some(repeated) = repeated_until(zone, after, offset)
    {
        from = from.max(repeated);
    }
    let mut earliest = after;
    let mut changes = zone.following(after);
    loop {
        let change = changes.next();
        let end = change.as_ref().map_or(DateTime::MAX, |at| offset.to_datetime(at.timestamp()));
        if let Some(found) = cron.first_between(from, end) {
            return offset.to_timestamp(found).ok().map(|at| at.max(earliest));
        }
        let change = change?;
        earliest = change.timestamp();
        from = match cron.follows_clock || shift(offset, change.offset()).abs() >= MOVE {
            true => change.offset().to_datetime(earliest),
            false => offset.to_datetime(earliest),
        };
        offset = change.offset();
    }
}

pub(crate) fn shift(before: Offset, after: Offset) -> SignedDuration {
    SignedDuration::from_secs(i64::from(after.seconds() - before.seconds()))
}

/// If `now` lies in the span of local time that repeats after the clock is set back for DST,
/// returns the local time at which that span ends.
fn repeated_until(zone: &TimeZone, now: Timestamp, offset: Offset) -> Option<DateTime> {
    // Fast path: the offset has not changed recently.
    if zone.to_offset(now.checked_sub(MOVE).ok()?) == offset {
        return None;
    }
    let next = now.checked_add(SECOND).ok()?;
    let change = zone.preceding(next).next()?.timestamp();
    let before = zone.to_offset(change.checked_sub(SECOND).ok()?);
    (shift(before, offset).abs() < MOVE).then(|| before.to_datetime(change))
}
