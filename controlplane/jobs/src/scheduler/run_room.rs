//! Asks for room before a request or the list of a step adds runs.
//!
//! Scheduled runs do not ask: the documents bound their number.

use std::ops::Add;

use base::room::STEP_BYTES;
use documents::schedule::{JobName, Variables};

use super::Scheduler;
use super::fan_out::OutputsTooLarge;
use super::model::Model;
use crate::TASK_MEMORY;

/// The memory of a waiting run besides its item and its parameters.
const RUN_BYTES: usize = 320;
/// The copies of an item or a value that stay: in the run, and in the list or the log.
const DATA_COPIES: usize = 2;
/// A pipeline or job with fewer unfinished runs can always add a few, so that a full node still runs its clean-up.
const FEW_RUNS: usize = 16;

/// New runs do not fit into the memory of the scheduler's node or of another member.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a node has no memory left for more runs of {0}; `corelane status --budgets` shows its use"
)]
pub struct NoRoomForRuns(JobName);

/// The estimated size of runs, or of their values, that are about to be stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunsSize {
    bytes: usize,
}

impl RunsSize {
    /// The runs of `count` starts of a job, each with all its `withItems`.
    pub(super) fn of_starts(model: &Model, job: &JobName, count: usize) -> Self {
        let start_bytes =
            model.known(job).map_or(0, |known| Self::of_items(&known.spec.items).bytes);

        Self { bytes: count * start_bytes.max(RUN_BYTES) }
    }

    /// One run for each item.
    pub(super) fn of_items(items: &[String]) -> Self {
        Self { bytes: items.iter().map(|item| RUN_BYTES + DATA_COPIES * item.len()).sum() }
    }

    /// The parameters or the outputs of a run.
    pub(super) fn of_values(values: &Variables) -> Self {
        let data_bytes: usize = values.iter().map(|(name, value)| name.len() + value.len()).sum();

        Self { bytes: DATA_COPIES * data_bytes }
    }
}

impl Add for RunsSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes }
    }
}

impl Scheduler {
    /// Checks that each member has room for more runs of `job`, and reserves that of their commit.
    pub(super) fn admit_runs(
        &mut self,
        job: &JobName,
        size: RunsSize,
    ) -> Result<(), NoRoomForRuns> {
        if size.bytes == 0 {
            return Ok(());
        }
        if size.bytes < STEP_BYTES && unfinished_runs(&self.model, job) < FEW_RUNS {
            return Ok(());
        }

        if self.try_reserve(size) { Ok(()) } else { Err(NoRoomForRuns(job.clone())) }
    }

    /// Like [`Self::admit_runs`], for the outputs of an attempt. Only lists can be long enough to ask.
    pub(super) fn admit_outputs(&mut self, outputs: &Variables) -> Result<(), OutputsTooLarge> {
        let size = RunsSize::of_values(outputs);
        if size.bytes <= DATA_COPIES * STEP_BYTES {
            return Ok(());
        }

        if self.try_reserve(size) { Ok(()) } else { Err(OutputsTooLarge::NoRoom) }
    }

    fn try_reserve(&mut self, size: RunsSize) -> bool {
        if !self.memory_limits.have_room(size.bytes) {
            TASK_MEMORY.count_refusal(None, self.memory_limits.member_without_room(size.bytes));
            return false;
        }

        self.commit_room.admit(size.bytes).is_ok()
    }
}

/// The unfinished runs of a job and of the steps after it.
fn unfinished_runs(model: &Model, job: &JobName) -> usize {
    let steps = model.graphs.steps_of(job);

    steps.iter().map(|step| model.state.runs_of(step).active.len()).sum()
}
