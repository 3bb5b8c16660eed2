//! How finished tasks have ended.
//!
//! Outcomes are derived from changes that all releases with tasks apply, and no decision reads
//! them. A node of an earlier release therefore stays consistent without them.

use documents::schedule::JobName;
use documents::shared_map::SharedMap;

use super::task::{Millis, timestamp};
use crate::state::{Cause, Ending, Phase, Run, RunId};

/// Maximum number of outcomes of tasks without an ID.
const MAX_WITHOUT_ID: usize = if cfg!(test) { 10 } else { 100_000 };

/// What remains of a task that has succeeded or was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) job: JobName,
    pub(crate) ending: Ending,
    pub(crate) attempts: u32,
    /// Whether the task had an ID, with which the outcome is forgotten.
    pub(crate) has_id: bool,
    pub(super) due: Millis,
    pub(super) ended: Millis,
}

impl Outcome {
    /// The outcome in the form of a run, without its attempts.
    pub(crate) fn as_run(&self) -> Run {
        Run {
            phase: Phase::Ended(self.ending, timestamp(self.ended)),
            detail: "only its outcome is kept".into(),
            task: Some("".into()),
            ..Run::new(self.job.clone(), timestamp(self.due), Cause::Request)
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcomes {
    by_run: SharedMap<RunId, Outcome>,
    /// The tasks without an ID, by the time of their end.
    without_id: SharedMap<(Millis, RunId), ()>,
}

impl Outcomes {
    pub(super) fn get(&self, run: RunId) -> Option<&Outcome> {
        self.by_run.get(&run)
    }

    pub(super) fn len(&self) -> usize {
        self.by_run.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(RunId, Outcome)> {
        self.by_run.iter()
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = (RunId, Outcome)> {
        self.by_run.into_entries()
    }

    pub(super) fn insert(&mut self, run: RunId, outcome: Outcome) {
        if !outcome.has_id {
            self.without_id.insert((outcome.ended, run), ());
        }
        self.by_run.insert(run, outcome);

        if self.without_id.len() > MAX_WITHOUT_ID {
            self.forget_oldest_without_id();
        }
    }

    pub(super) fn remove(&mut self, run: RunId) {
        if let Some(outcome) = self.by_run.remove(&run).filter(|outcome| !outcome.has_id) {
            self.without_id.remove(&(outcome.ended, run));
        }
    }

    /// The earliest end of a task without an ID.
    pub(super) fn oldest_without_id(&self) -> Option<Millis> {
        self.without_id.first().map(|((ended, _), ())| *ended)
    }

    pub(super) fn forget_oldest_without_id(&mut self) {
        if let Some(&((_, run), ())) = self.without_id.first() {
            self.remove(run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_without_an_id_displace_only_each_other() {
        let mut outcomes = Outcomes::default();
        for number in 1..=12 {
            let outcome = Outcome {
                job: "mail".into(),
                ending: Ending::Succeeded,
                attempts: 1,
                has_id: number == 1,
                due: 0,
                ended: number,
            };
            outcomes.insert(RunId(number), outcome);
        }

        let is_kept = [1, 2, 3].map(|number| outcomes.get(RunId(number)).is_some());
        assert_eq!(is_kept, [true, false, true]);
    }
}
