//! A cron schedule as bit sets, and the search for its next matching time.
//!
//! Works in civil time. Time zones are in `recurrence`, and parsing is in `cron_parser`.

use jiff::civil::{Date, DateTime, Time};

/// A parsed cron expression, in 48 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cron {
    /// Bit n is set if the schedule matches second n. Never zero, like `minutes` and `hours`.
    pub(crate) seconds: u64,
    /// Bit n is set if the schedule matches minute n.
    pub(crate) minutes: u64,
    /// Bit n is set if the schedule matches hour n.
    pub(crate) hours: u32,
    /// Bit n is set if the schedule matches day n of the month.
    pub(crate) days: u32,
    /// Bit n is set if the schedule matches n days before the last day of the month.
    pub(crate) days_before_last: u32,
    /// Bit n is set if the schedule matches the workday nearest to day n; bit 0 is for the last
    /// day.
    pub(crate) nearest_workdays: u32,
    /// Bit n is set if the schedule matches month n.
    pub(crate) months: u16,
    /// Bit n is set if the schedule matches weekday n. Sunday is 0.
    pub(crate) weekdays: u8,
    /// Weekday masks for the first to fifth occurrence in the month, and for the last.
    pub(crate) nth_weekdays: [u8; 6],
    /// Whether a match of either day of month or weekday suffices. Otherwise both must match.
    pub(crate) either_day: bool,
    /// Whether the minute or hour field is `*`. Such a schedule follows the wall clock through DST
    /// changes, so it runs again in a repeated hour and not at all in a skipped one.
    pub(crate) follows_clock: bool,
}

const _: () = assert!(size_of::<Cron>() == 48, "a million schedules are small");

/// Index in `nth_weekdays` of the mask for a weekday's last occurrence in the month, as in `FRI#L`.
pub(crate) const LAST: usize = 5;

impl Cron {
    /// The first matching time in `from..end`.
    pub(crate) fn first_between(&self, from: DateTime, end: DateTime) -> Option<DateTime> {
        let (mut year, mut month) = (from.year(), from.month());
        let mut days = self.days_of(year, month) & (u32::MAX << from.day());
        if days >> from.day() & 1 == 1 {
            match self.first_time(from.hour(), from.minute(), from.second()) {
                Some(time) => return Some(from.date().to_datetime(time)).filter(|at| *at < end),
                None => days &= !(1 << from.day()),
            }
        }
        while days == 0 {
            (year, month) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
            if (year, month) > (end.year(), end.month()) {
                return None;
            }
            days = self.days_of(year, month);
        }
        let date = Date::new(year, month, days.trailing_zeros() as i8).ok()?;
        Some(date.to_datetime(self.first_time(0, 0, 0)?)).filter(|at| *at < end)
    }

    /// Whether any date matches the schedule.
    pub(crate) fn has_days(&self) -> bool {
        // These 28 years include leap and common years that start on every weekday.
        (2001..2029).any(|year| (1..=12).any(|month| self.days_of(year, month) != 0))
    }

    /// The days of a month that are in the schedule: bit n for day n.
    fn days_of(&self, year: i16, month: i8) -> u32 {
        if self.months >> month & 1 == 0 {
            return 0;
        }
        let Ok(first) = Date::new(year, month, 1) else { return 0 };
        let length = first.days_in_month() as u32;
        let starts_on = first.weekday().to_sunday_zero_offset() as u32;
        let by_date = self.days_by_date(starts_on, length);
        let by_weekday = self.days_by_weekday(starts_on, length);
        let days = if self.either_day { by_date | by_weekday } else { by_date & by_weekday };
        days & (u32::MAX >> (31 - length)) & !1
    }

    fn days_by_date(&self, starts_on: u32, length: u32) -> u32 {
        let from_end = bits(self.days_before_last).filter(|before| *before < length);
        let from_end = from_end.map(|before| length - before);
        let workdays = bits(self.nearest_workdays).filter(|day| *day <= length).map(|day| {
            let day = if day == 0 { length } else { day };
            match (starts_on + day - 1) % 7 {
                0 if day == length => day - 2,
                0 => day + 1,
                6 if day == 1 => 3,
                6 => day - 1,
                _ => day,
            }
        });
        from_end.chain(workdays).fold(self.days, |days, day| days | 1 << day)
    }

    fn days_by_weekday(&self, starts_on: u32, length: u32) -> u32 {
        const EACH_WEEK: u64 = 1 | 1 << 7 | 1 << 14 | 1 << 21 | 1 << 28;
        // Rotates a weekday mask so that bit 0 is weekday `from`.
        let week = |weekdays: u8, from: u32| {
            let twice = u64::from(weekdays) | u64::from(weekdays) << 7;
            twice >> (from % 7) & 0x7f
        };
        let mut days = (week(self.weekdays, starts_on) * EACH_WEEK) << 1;
        for (n, weekdays) in self.nth_weekdays[..LAST].iter().enumerate() {
            days |= week(*weekdays, starts_on) << (7 * n + 1);
        }
        days |= week(self.nth_weekdays[LAST], starts_on + length) << (length - 6);
        days as u32 // days beyond the 31st do not count
    }

    /// The first matching time of day at or after the given one.
    fn first_time(&self, hour: i8, minute: i8, second: i8) -> Option<Time> {
        let (hours, minutes) = (u64::from(self.hours), self.minutes);
        let time = |hour, minute, second| Time::new(hour, minute, second, 0).ok();
        if hours >> hour & 1 == 1 {
            if minutes >> minute & 1 == 1
                && let Some(second) = next_bit(self.seconds, second)
            {
                return time(hour, minute, second);
            }
            if let Some(minute) = next_bit(minutes, minute + 1) {
                return time(hour, minute, next_bit(self.seconds, 0)?);
            }
        }
        time(next_bit(hours, hour + 1)?, next_bit(minutes, 0)?, next_bit(self.seconds, 0)?)
    }
}

/// The lowest set bit at or above `from`, which is at most 60.
fn next_bit(bits: u64, from: i8) -> Option<i8> {
    let ahead = bits >> from << from;
    (ahead != 0).then_some(ahead.trailing_zeros() as i8)
}

/// The indexes of the set bits.
fn bits(mut bits: u32) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = (bits != 0).then(|| bits.trailing_zeros())?;
        bits &= bits - 1;
        Some(bit)
    })
}
