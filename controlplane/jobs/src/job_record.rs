//! The scheduling state of a job, and its compact encoding in memory.

use std::collections::BTreeSet;

use documents::packed_map::{put_number, take_number};
use documents::schedule::Dropped;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::finished_spans::{FinishedSpans, Span};
use super::schedule_history::ScheduleHistory;
use super::state::{RunId, instant};

/// The persistent scheduling state of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JobRecord {
    /// When the current schedule took effect.
    #[serde(with = "instant")]
    pub since: Timestamp,
    /// The time up to which the job's schedule has been processed: every run scheduled until then
    /// has been created or skipped.
    #[serde(with = "instant")]
    pub decided: Timestamp,
    /// Checksum of the schedule, to detect edits.
    pub expression: u32,
    /// Whether the job was paused with `job pause`.
    pub paused: bool,
    /// The latest run that never started, and why.
    pub dropped: Option<DroppedRun>,
    /// The scheduled times that a backfill must not repeat, because their run has succeeded or is
    /// still in the run history.
    #[serde(default, skip_serializing_if = "FinishedSpans::is_empty")]
    pub done: FinishedSpans,
    /// The job's current and earlier schedules, with the times that have run under each earlier
    /// one, so that a backfill does not repeat them. Older releases ignore this field.
    #[serde(default, skip_serializing_if = "ScheduleHistory::is_empty")]
    pub schedules: ScheduleHistory,
    /// For a job whose document is gone without a deletion: the hours that it has been absent.
    /// Older releases ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_hours: Option<u32>,
}

/// A run that never started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DroppedRun {
    /// The scheduled time of the run, or slightly later.
    #[serde(with = "instant")]
    pub at: Timestamp,
    /// Why the run was dropped.
    #[serde(rename = "why")]
    pub reason: Dropped,
    /// The scheduled time of the job's latest run that was dropped for lack of a worker or slot, until
    /// the job's next success. Older releases ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "instant::optional")]
    pub starved: Option<Timestamp>,
}

/// The runs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRuns {
    /// Active runs, oldest first.
    pub active: BTreeSet<RunId>,
    /// Ended runs, oldest first. Most jobs have three, for which a tree takes four times the memory.
    pub ended: Vec<RunId>,
}

impl JobRuns {
    /// An empty set of runs, for a job that has none.
    pub(super) const NONE: &'static Self = &Self { active: BTreeSet::new(), ended: Vec::new() };

    /// The active runs, then the ended ones.
    pub(super) fn all(&self) -> impl Iterator<Item = RunId> {
        self.active.iter().chain(&self.ended).copied()
    }

    /// Adds a run to the ended ones if `is_over`, otherwise to the active ones.
    pub(super) fn insert(&mut self, id: RunId, is_over: bool) {
        if !is_over {
            self.active.insert(id);
        } else if let Err(index) = self.ended.binary_search(&id) {
            self.ended.insert(index, id);
        }
    }

    pub(super) fn remove(&mut self, id: RunId) {
        // An emptied tree keeps its node.
        if self.active.remove(&id) && self.active.is_empty() {
            self.active = BTreeSet::new();
        }
        if let Ok(index) = self.ended.binary_search(&id) {
            self.ended.remove(index);
        }
    }
}

/// Flag in the first byte of a packed record: the job is paused.
const PAUSED: u8 = 1;
/// Flag in the first byte of a packed job record: the `decided` timestamp differs from `since`, and
/// so is stored too.
const DECIDED: u8 = 2;
const DROPPED: u8 = 4;
/// Flag in the first byte of a packed job record: its timestamps are stored with nanosecond
/// precision instead of milliseconds.
const EXACT: u8 = 8;
/// Flag in the first byte of a packed job record: the record ends with [`FinishedSpans`].
const DONE: u8 = 16;
/// Packed record flag: the record holds the text of the current schedule.
const SOURCE: u8 = 32;
/// Packed record flag: the record holds earlier schedules, as JSON.
const EARLIER: u8 = 64;
/// Packed record flag: the record holds the hours of absence.
const ABSENT: u8 = 128;
/// Flag in the byte with the reason of a dropped run: [`DroppedRun::starved`] follows.
const STARVED: u8 = 128;

const REASONS: [Dropped; 3] = [Dropped::TooLate, Dropped::Superseded, Dropped::StillActive];

impl JobRecord {
    /// The record of a job without runs.
    pub(super) fn new(since: Timestamp, expression: u32) -> Self {
        let (paused, dropped, done, schedules) = Default::default();
        Self {
            since,
            decided: since,
            expression,
            paused,
            dropped,
            done,
            schedules,
            absent_hours: None,
        }
    }

    /// The scheduled time of a run that found no capacity; see [`DroppedRun::starved`].
    pub(super) fn starved(&self) -> Option<Timestamp> {
        self.dropped?.starved
    }

    /// Marks the job's scheduled time at the end of `span` as not run, so that a backfill runs it
    /// again.
    pub(super) fn mark_missing(&mut self, span: Span) {
        self.done.remove(span);
        self.schedules.remove(span.until);
    }

    pub(super) fn pack(&self) -> Vec<u8> {
        let Self {
            since,
            decided,
            expression,
            paused,
            dropped,
            ref done,
            ref schedules,
            absent_hours,
        } = *self;
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let instants =
            [Some(since), Some(decided), dropped.map(|dropped| dropped.at), self.starved()];
        let spans = done.0.iter().flat_map(|span| [span.after, span.until]);
        let is_exact = instants
            .into_iter()
            .flatten()
            .chain(spans.clone())
            .any(|at| at.subsec_nanosecond() % 1_000_000 != 0);
        let mut out = Vec::with_capacity(32);
        out.push(
            flag(PAUSED, paused)
                | flag(DECIDED, decided != since)
                | flag(DROPPED, dropped.is_some())
                | flag(EXACT, is_exact)
                | flag(SOURCE, !schedules.source.is_empty())
                | flag(EARLIER, !schedules.earlier.is_empty())
                | flag(ABSENT, absent_hours.is_some())
                | flag(DONE, !done.is_empty()),
        );
        out.extend_from_slice(&expression.to_le_bytes());
        put_instant(since, is_exact, &mut out);
        if decided != since {
            put_instant(decided, is_exact, &mut out);
        }
        if let Some(DroppedRun { at, reason, starved }) = dropped {
            let reason = REASONS.iter().position(|it| *it == reason).unwrap_or_default() as u8;

            put_instant(at, is_exact, &mut out);
            out.push(reason | flag(STARVED, starved.is_some()));
            if let Some(starved) = starved {
                put_instant(starved, is_exact, &mut out);
            }
        }
        if !schedules.source.is_empty() {
            put_bytes(schedules.source.as_bytes(), &mut out);
        }
        if !schedules.earlier.is_empty() {
            put_bytes(&serde_json::to_vec(&schedules.earlier).unwrap_or_default(), &mut out);
        }
        if let Some(hours) = absent_hours {
            put_number(hours.into(), &mut out);
        }
        spans.for_each(|at| put_instant(at, is_exact, &mut out));
        out
    }

    /// Decodes the output of [`Self::pack`]. Returns `None` for malformed input.
    pub(super) fn unpack(packed: &[u8]) -> Option<Self> {
        let (head, mut rest) = packed.split_first_chunk::<5>()?;
        let [flags, expression @ ..] = *head;
        let has = |flag: u8| flags & flag != 0;
        let since = take_instant(has(EXACT), &mut rest)?;
        let decided = if has(DECIDED) { take_instant(has(EXACT), &mut rest)? } else { since };
        let dropped = match has(DROPPED) {
            true => {
                let at = take_instant(has(EXACT), &mut rest)?;
                let (reason, others) = rest.split_first()?;
                rest = others;

                let starved = match reason & STARVED {
                    0 => None,
                    _ => Some(take_instant(has(EXACT), &mut rest)?),
                };
                let reason = *REASONS.get(usize::from(reason & !STARVED))?;
                Some(DroppedRun { at, reason, starved })
            }
            false => None,
        };
        let mut schedules = ScheduleHistory::default();
        if has(SOURCE) {
            schedules.source = std::str::from_utf8(take_bytes(&mut rest)?).ok()?.into();
        }
        if has(EARLIER) {
            schedules.earlier = serde_json::from_slice(take_bytes(&mut rest)?).ok()?;
        }
        let absent_hours = has(ABSENT).then(|| take_number(&mut rest) as u32);
        let mut done = FinishedSpans::default();
        while has(DONE) && !rest.is_empty() {
            let mut instant = || take_instant(has(EXACT), &mut rest);
            done.0.push(Span { after: instant()?, until: instant()? });
        }
        let expression = u32::from_le_bytes(expression);
        Some(Self {
            since,
            decided,
            expression,
            paused: has(PAUSED),
            dropped,
            done,
            schedules,
            absent_hours,
        })
    }
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(rest) as usize;
    rest.split_off(..len)
}

/// Encodes an instant as milliseconds or, if `is_exact`, as seconds and nanoseconds (nearly twice
/// the bytes).
fn put_instant(at: Timestamp, is_exact: bool, out: &mut Vec<u8>) {
    // Zigzag encoding keeps small negative numbers short.
    let mut put = |number: i64| put_number((number << 1 ^ number >> 63) as u64, out);
    match is_exact {
        true => [at.as_second(), at.subsec_nanosecond().into()].into_iter().for_each(put),
        false => put(at.as_millisecond()),
    }
}

fn take_instant(is_exact: bool, bytes: &mut &[u8]) -> Option<Timestamp> {
    let mut number = || {
        let folded = take_number(bytes);
        (folded >> 1) as i64 ^ -((folded & 1) as i64)
    };
    if !is_exact {
        return Timestamp::from_millisecond(number()).ok();
    }
    let (second, nanosecond) = (number(), number());
    Timestamp::new(second, i32::try_from(nanosecond).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let at = |text: &str| text.parse::<Timestamp>().expect("an instant");
        let since = at("2027-01-01T00:00:00.123456789Z");
        let whole_since = at("2027-01-01T00:00:00.123Z");
        let instants = [since, at("1969-12-31T23:59:58.5Z"), Timestamp::MIN, Timestamp::MAX];
        for (n, decided) in instants.into_iter().enumerate() {
            let reason = REASONS[n % 3];
            let starved = (n > 0).then_some(since);
            let dropped = (n != 1).then_some(DroppedRun { at: decided, reason, starved });
            let (expression, paused) = (u32::MAX - n as u32, n % 2 == 0);
            let span = Span { after: since, until: decided };
            let done = FinishedSpans(vec![span; n]);
            let record =
                JobRecord { decided, paused, dropped, done, ..JobRecord::new(since, expression) };
            assert_eq!(JobRecord::unpack(&record.pack()), Some(record.clone()));
            let whole = |at: Timestamp| Timestamp::from_millisecond(at.as_millisecond());
            let (since, decided) = (whole(since).expect("one"), whole(decided).expect("one"));
            let done = FinishedSpans(vec![Span { after: decided, until: since }; n]);
            let record = JobRecord {
                since,
                decided,
                dropped: None,
                done,
                absent_hours: Some(168),
                ..record
            };
            assert_eq!(JobRecord::unpack(&record.pack()), Some(record));
        }
        let new = JobRecord::new(whole_since, 7);
        assert!(new.pack().len() <= 11, "there may be a million of these");
        assert_eq!(JobRecord::unpack(&[]), None);
    }
}
