//! The stored form of tasks. It is binary, and follows the JSON of a log record or a snapshot.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use documents::packed_map::{put_number, take_number};

use super::ids::IdKey;
use super::outcomes::Outcome;
use super::task::{Millis, Stage, Task, put_bytes, take_bytes};
use crate::state::{Ending, RunId};

/// Size from which a snapshot begins further [`Rows`].
const CHUNK_BYTES: usize = 256 << 10;

/// The years 2000 to 2200. In damaged rows, another time shows that no row begins there.
const PLAUSIBLE_TIMES: Range<Millis> = 946_684_800_000..7_258_118_400_000;

const NEW: u64 = 0;
const STARTED: u64 = 1;
const PARKED: u64 = 2;
const REMEMBERED: u64 = 3;
/// Earlier releases stop reading [`Rows`] at this tag, so in snapshots outcomes share theirs with
/// no other row.
const OUTCOME: u64 = 4;

/// The name of a job and some of its tasks, or the IDs of tasks that are gone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows(pub(crate) Arc<[u8]>);

pub(super) enum Row {
    Task(RunId, Task),
    Remembered(IdKey, RunId, Millis),
    Outcome(RunId, Outcome),
}

impl Row {
    pub(super) fn run(&self) -> RunId {
        let (Self::Task(run, _) | Self::Remembered(_, run, _) | Self::Outcome(run, _)) = self;
        *run
    }

    fn is_plausible(&self, last_run: RunId) -> bool {
        let time = match self {
            Self::Task(_, task) => task.fields().created,
            Self::Remembered(.., at) => *at,
            Self::Outcome(_, outcome) => outcome.ended,
        };
        (RunId(1)..=last_run).contains(&self.run()) && PLAUSIBLE_TIMES.contains(&time)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_number(self.run().0, out);
        match self {
            Self::Task(_, Task { packed, stage }) => {
                match stage {
                    Stage::New => put_number(NEW, out),
                    Stage::Started => put_number(STARTED, out),
                    Stage::Parked(progress) => {
                        put_number(PARKED, out);
                        put_bytes(progress, out);
                    }
                }
                put_bytes(packed, out);
            }
            Self::Remembered(key, _, at) => {
                put_number(REMEMBERED, out);
                put_number(*at, out);
                out.extend_from_slice(key);
            }
            Self::Outcome(_, outcome) => {
                put_number(OUTCOME, out);
                put_bytes(outcome.job.as_bytes(), out);
                put_number(outcome.ending as u64, out);
                put_number(outcome.attempts.into(), out);
                put_number(outcome.has_id.into(), out);
                put_number(outcome.due, out);
                put_number(outcome.ended, out);
            }
        }
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        rest.first()?;
        let run = RunId(take_number(rest));
        let stage = match take_number(rest) {
            NEW => Stage::New,
            STARTED => Stage::Started,
            PARKED => Stage::Parked(take_bytes(rest).into()),
            REMEMBERED => {
                let at = take_number(rest);
                return Some(Self::Remembered(rest.split_off(..16)?.try_into().ok()?, run, at));
            }
            OUTCOME => {
                let outcome = Outcome {
                    job: std::str::from_utf8(take_bytes(rest)).ok()?.into(),
                    ending: *Ending::ALL.get(take_number(rest) as usize)?,
                    attempts: take_number(rest) as u32,
                    has_id: take_number(rest) > 0,
                    due: take_number(rest),
                    ended: take_number(rest),
                };
                return Some(Self::Outcome(run, outcome));
            }
            _ => return None,
        };
        Some(Self::Task(run, Task { packed: take_bytes(rest).into(), stage }))
    }
}

impl Rows {
    /// Encodes rows until they have `max_bytes`. `None` if there are none.
    pub(super) fn encode(
        job: &str,
        rows: &mut impl Iterator<Item = Row>,
        max_bytes: usize,
    ) -> Option<Self> {
        let mut out = Vec::new();
        put_bytes(job.as_bytes(), &mut out);
        rows.next()?.encode(&mut out);
        while out.len() < max_bytes
            && let Some(row) = rows.next()
        {
            row.encode(&mut out);
        }
        Some(Self(out.into()))
    }

    pub(super) fn chunks(
        job: &str,
        mut rows: impl Iterator<Item = Row>,
    ) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::next_chunk(job, &mut rows))
    }

    pub(super) fn next_chunk(job: &str, rows: &mut impl Iterator<Item = Row>) -> Option<Self> {
        Self::encode(job, rows, CHUNK_BYTES)
    }

    /// The job's name with which `stored` rows begin; `None` if that cannot be a name.
    pub(crate) fn job_of(mut stored: &[u8]) -> Option<&str> {
        let job = std::str::from_utf8(take_bytes(&mut stored)).ok()?;
        job.bytes().all(|byte| byte.is_ascii_graphic()).then_some(job)
    }

    /// The plausible ones of damaged rows. `seen` has the numbers of the tasks that were kept so far.
    pub(crate) fn recover(
        stored: &[u8],
        last_run: RunId,
        seen: &mut HashSet<RunId>,
    ) -> Option<Self> {
        let job = Self::job_of(stored)?;
        let mut rest = stored;
        take_bytes(&mut rest);

        let mut rows = Vec::new();
        while !rest.is_empty() {
            let mut after = rest;
            let row = Row::decode(&mut after).filter(|row| match row {
                _ if !row.is_plausible(last_run) => false,
                Row::Task(run, _) => !job.is_empty() && seen.insert(*run),
                Row::Remembered(..) | Row::Outcome(..) => job.is_empty(),
            });

            rest = if row.is_some() { after } else { &rest[1..] };
            rows.extend(row);
        }
        Self::encode(job, &mut rows.into_iter(), usize::MAX)
    }

    pub(super) fn decode(&self) -> (&str, impl Iterator<Item = Row>) {
        let mut rest = &*self.0;
        let job = std::str::from_utf8(take_bytes(&mut rest)).unwrap_or_default();
        (job, std::iter::from_fn(move || Row::decode(&mut rest)))
    }
}
