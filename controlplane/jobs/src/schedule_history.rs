//! The earlier schedules of a job, so that an edit does not make `backfill` repeat finished runs.

use documents::schedule::{self, Expression, Job, Schedule};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::finished_spans::{FinishedSpans, Span};
use super::state::instant;

/// Maximum number of earlier schedules that are remembered for one job.
const MAX_EARLIER: usize = 4;
/// The minimum interval between two scheduled times of a job.
const RESOLUTION: SignedDuration = SignedDuration::from_secs(1);

/// The current and the earlier schedules of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleHistory {
    /// The job's current time zone and schedule as one string, formatted by [`source_of`]. Empty
    /// until the scheduler has stored it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) source: String,
    /// The schedules that edits have replaced, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) earlier: Vec<EarlierSchedule>,
}

/// A job's replaced schedule, and the periods whose scheduled runs have finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EarlierSchedule {
    pub(super) source: String,
    /// The time at which this schedule took effect, from which an `@every` interval counts.
    #[serde(with = "instant")]
    pub(super) since: Timestamp,
    pub(super) done: FinishedSpans,
}

/// Formats a time zone and a schedule as one string. Stored checksums depend on this form.
pub(super) fn source_of(zone: &TimeZone, schedule: Option<&str>) -> String {
    format!("{} {}", zone.iana_name().unwrap_or_default(), schedule.unwrap_or_default())
}

/// Parses the result of [`source_of`], for a job that has had this schedule from `since` on.
pub(super) fn parse_source(
    source: &str,
    name: &str,
    since: Timestamp,
) -> Option<(Schedule, TimeZone)> {
    let (zone, text) = source.split_once(' ')?;
    let zone = schedule::zone(zone).ok()?;
    let parsed = Expression::parse(text, Job { name, zone: &zone, since }).ok()?;
    Some((parsed.schedule, zone))
}

impl ScheduleHistory {
    pub(super) fn is_empty(&self) -> bool {
        self.source.is_empty() && self.earlier.is_empty()
    }

    /// Adds the schedule that an edit has just replaced.
    pub(super) fn push(&mut self, replaced: EarlierSchedule) {
        self.earlier.push(replaced);
        self.earlier.drain(..self.earlier.len().saturating_sub(MAX_EARLIER));
    }

    /// Marks the scheduled time `until` as not run, so that a backfill repeats it. Called when its
    /// failed run is dropped from the run history.
    pub(super) fn remove(&mut self, until: Timestamp) {
        let after = until.saturating_sub(RESOLUTION).unwrap_or(until);
        self.earlier.iter_mut().for_each(|earlier| earlier.done.remove(Span { after, until }));
    }

    /// Returns a predicate for whether the job `name` has already run for a scheduled time under an
    /// earlier schedule.
    pub(super) fn has_run(&self, name: &str) -> impl Fn(Timestamp) -> bool + use<'_> {
        let parsed = self
            .earlier
            .iter()
            .filter_map(|it| Some((&it.done, parse_source(&it.source, name, it.since)?)));
        let parsed: Vec<_> = parsed.collect();
        move |at| {
            let before = at.saturating_sub(RESOLUTION).unwrap_or(at);
            parsed.iter().any(|(done, (schedule, zone))| {
                done.around(at).is_some()
                    && schedule.since_before(before).next(zone, before) == Some(at)
            })
        }
    }
}
