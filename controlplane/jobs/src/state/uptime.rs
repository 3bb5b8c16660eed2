//! The periods in which a scheduler has run, which tell how old a stored time really is.
//!
//! ```text
//! wall clock  ----[ period ]--- downtime ---[ period ]------- step -------[ period ]-->
//! ```
//! The difference of two wall-clock times includes each step between them. An age from this record
//! does not.

use std::ops::Range;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Change, RunId};

/// The record is stored as the cancellation of this run, which never exists. Earlier releases skip
/// that, whereas an unknown change would keep them from reading the log.
pub(super) const CARRIER: RunId = RunId(0);

/// A shorter step or downtime counts as time, in milliseconds. It must exceed
/// [`Uptime::STORE_INTERVAL`], since a stored period can lack that much of its end.
const TOLERANCE_MS: i64 = 120_000;
/// Maximum number of periods. Beyond it, the shortest interruption counts as time.
const MAX_PERIODS: usize = 64;

/// A stretch of the wall clock without a step. All values are milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Period {
    start: i64,
    end: i64,
    /// The time without a scheduler before this period; 0 after a step.
    downtime: i64,
}

impl Period {
    fn covered(self) -> Range<i64> {
        self.start..self.end + TOLERANCE_MS
    }
}

/// The difference on the clock between two consecutive periods: a step, or downtime.
fn gap(pair: &[Period]) -> i64 {
    pair[1].start - pair[0].end
}

/// The downtime between the first and the last of `periods`. A start under a clock that is ahead looks
/// like downtime, so a later step back takes that much of it away.
fn downtime_between(periods: &[Period]) -> i64 {
    let step = |pair: &[Period]| gap(pair) - pair[1].downtime;
    let set_back = -periods.windows(2).map(step).sum::<i64>();

    let mut later_steps = 0;
    let mut refuted = 0;
    for pair in periods.windows(2).rev() {
        later_steps += step(pair);
        refuted += (-later_steps - refuted).min(pair[1].downtime).max(0);
    }

    let recorded: i64 = periods.iter().skip(1).map(|period| period.downtime).sum();
    recorded - refuted.min(set_back).max(0)
}

/// The periods in which a scheduler has run, in that order. Their times may overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Uptime {
    periods: Vec<Period>,
}

/// The age of a stored time, without the steps of the clock since then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Age {
    /// The time in which a scheduler has run.
    pub(crate) uptime: SignedDuration,
    /// The same, with the time in which none has run.
    pub(crate) total: SignedDuration,
}

impl Uptime {
    /// How often the record is stored while anything ages.
    pub(crate) const STORE_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

    /// Notes that a scheduler starts at `now`.
    pub(crate) fn resume(&mut self, now: Timestamp) {
        let now = now.as_millisecond();
        let downtime = self.periods.last().map_or(0, |last| now - last.end);
        self.interrupt(now, downtime.max(0));
    }

    /// Notes that the clock has stepped to `now`.
    pub(crate) fn step(&mut self, now: Timestamp) {
        self.interrupt(now.as_millisecond(), 0);
    }

    /// Notes that the scheduler has run until `now`.
    pub(crate) fn advance(&mut self, now: Timestamp) {
        let now = now.as_millisecond();
        match self.periods.last_mut() {
            Some(last) if now >= last.end => last.end = now,
            _ => self.interrupt(now, 0),
        }
    }

    fn interrupt(&mut self, now: i64, downtime: i64) {
        match self.periods.last_mut() {
            Some(last) if (now - last.end).abs() <= TOLERANCE_MS => last.end = last.end.max(now),
            _ => self.periods.push(Period { start: now, end: now, downtime }),
        }

        if self.periods.len() > MAX_PERIODS {
            self.close_shortest_gap();
        }
    }

    fn close_shortest_gap(&mut self) {
        let gap = |index: &usize| self.periods[*index].start.abs_diff(self.periods[index - 1].end);
        let Some(index) = (1..self.periods.len()).min_by_key(gap) else { return };

        let later = self.periods.remove(index);
        let earlier = &mut self.periods[index - 1];
        earlier.start = earlier.start.min(later.start);
        earlier.end = later.end;
    }

    /// Whether `stored` lacks a period, or [`Self::STORE_INTERVAL`] of the last one.
    pub(crate) fn is_ahead_of(&self, stored: &Self) -> bool {
        match self.periods.last().zip(stored.periods.last()) {
            Some((own, stored)) if own.start == stored.start => {
                SignedDuration::from_millis(own.end - stored.end) >= Self::STORE_INTERVAL
            }
            _ => true,
        }
    }

    /// Whether there has been a step of the clock.
    pub(crate) fn has_steps(&self) -> bool {
        self.periods.iter().skip(1).any(|period| period.downtime == 0)
    }

    /// The age of something that happened when the clock showed `at`. If it showed that twice, the
    /// lower age. A time in no period, as from a backup, ages from the next period on.
    pub(crate) fn age(&self, at: Timestamp) -> Age {
        let at = at.as_millisecond();
        let Some(index) = self.period_of(at) else { return Age::default() };

        let own = self.periods[index];
        let later = &self.periods[index + 1..];
        let uptime: i64 = later.iter().map(|period| period.end - period.start).sum();
        let downtime = downtime_between(&self.periods[index..]);

        Age {
            uptime: SignedDuration::from_millis((own.end - at.max(own.start)).max(0) + uptime),
            total: SignedDuration::from_millis((own.end - at).max(0) + uptime + downtime),
        }
    }

    /// What today's clock would have shown when the clock showed `at`. `None` if that lies in the
    /// future and in no period.
    pub(crate) fn correct(&self, at: Timestamp) -> Option<Timestamp> {
        let later = self.periods.get(self.period_of(at.as_millisecond())?..)?;
        let gaps: i64 = later.windows(2).map(gap).sum();

        at.checked_add(SignedDuration::from_millis(gaps - downtime_between(later))).ok()
    }

    fn period_of(&self, at: i64) -> Option<usize> {
        let covering = self.periods.iter().rposition(|period| period.covered().contains(&at));
        covering.or_else(|| self.periods.iter().position(|period| period.start > at))
    }

    /// Divides all time into ascending ranges. Within each, an earlier time is never younger.
    pub(crate) fn ranges(&self) -> Vec<Range<Timestamp>> {
        let covered = self.periods.iter().map(|period| period.covered());
        let edges = covered.flat_map(|range| [range.start, range.end]);

        let mut edges: Vec<_> =
            edges.filter_map(|at| Timestamp::from_millisecond(at).ok()).collect();
        edges.extend([Timestamp::MIN, Timestamp::MAX]);
        edges.sort_unstable();
        edges.dedup();

        edges.windows(2).map(|pair| pair[0]..pair[1]).collect()
    }

    /// The change that stores this record.
    pub(crate) fn to_change(&self) -> Change {
        Change::Cancel(CARRIER, serde_json::to_string(self).unwrap_or_default())
    }

    /// Reads the text in the result of [`Self::to_change`]. Without a record, ages start over.
    pub(super) fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(hours: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(100_000 + hours)
    }

    fn hours_of_age(uptime: &Uptime, at: i64) -> [i64; 2] {
        let age = uptime.age(hour(at));
        [age.uptime.as_hours(), age.total.as_hours()]
    }

    #[test]
    fn steps_never_count_and_downtime_only_in_the_total() {
        for wrong in [9_600, -9_600] {
            let mut uptime = Uptime::default();
            uptime.resume(hour(0));
            uptime.advance(hour(100));
            uptime.step(hour(wrong));
            uptime.advance(hour(wrong + 2));
            uptime.step(hour(102));
            uptime.advance(hour(103));
            uptime.resume(hour(110));
            uptime.advance(hour(111));

            assert_eq!(hours_of_age(&uptime, 90), [14, 21]);
            assert_eq!(hours_of_age(&uptime, wrong + 1), [3, 10], "under the wrong clock");
            assert_eq!(hours_of_age(&uptime, -5), [104, 116], "before the first period");
            assert_eq!(hours_of_age(&uptime, 20_000), [0, 0], "after all periods");

            let corrected = [90, wrong + 1, 20_000].map(|at| uptime.correct(hour(at)));
            assert_eq!(corrected, [Some(hour(90)), Some(hour(101)), None]);
        }
    }

    #[test]
    fn a_start_under_a_clock_that_is_ahead_is_no_downtime_once_that_is_corrected() {
        for correct in [Uptime::step, Uptime::resume] {
            let mut uptime = Uptime::default();
            uptime.resume(hour(0));
            uptime.advance(hour(10));
            uptime.resume(hour(9_613));
            uptime.advance(hour(9_614));
            correct(&mut uptime, hour(14));

            assert_eq!(hours_of_age(&uptime, 5), [6, 9]);
            assert_eq!(uptime.correct(hour(5)), Some(hour(5)));
        }
    }

    #[test]
    fn many_restarts_do_not_displace_a_large_step() {
        let mut uptime = Uptime::default();
        uptime.resume(hour(0));
        for restart in 0..1_000 {
            uptime.resume(hour(9_600 + restart));
        }

        assert_eq!(uptime.periods.len(), MAX_PERIODS);
        assert!(hours_of_age(&uptime, 0)[0] < 1_000);
    }
}
