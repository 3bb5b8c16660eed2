//! Cancels all runs of a job, or all runs of its backfills, with one request.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::Scheduler;
use super::history::OldestSuccesses;
use super::missed::is_new;
use super::request_error::UnknownJob;
use crate::state::{Cause, Change, RunId};

/// The status message of a run that `backfill --cancel` has ended. The next backfill recognizes
/// such runs by this stored text, and repeats them.
pub(super) const BACKFILL_CANCELLED: &str = "its backfill was cancelled";

impl Scheduler {
    /// Cancels the active runs of a job and the later steps of their graphs. Returns these runs.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn cancel_all(
        &mut self,
        job: &str,
        only_backfills: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, UnknownJob> {
        let job = self.name(job)?;
        // A graph run that is between two steps has no run to record the cancellation in.
        self.settle(now);
        let steps = self.steps_of(&job).to_vec();
        let mut runs = Vec::new();
        let (mut firsts, mut started) = (BTreeSet::new(), BTreeSet::new());
        for id in steps.iter().flat_map(|step| self.state.runs_of(step).all()) {
            let Some(run) = self.state.run(id) else { continue };
            let first = run.graph(id);
            let cause = self.state.run(first).map_or(run.cause, |first| first.cause);
            let is_own = run.job == job || matches!(run.cause, Cause::After(_));
            if !is_own || only_backfills && cause != Cause::Backfill {
                continue;
            }
            // A job in the middle of a graph leaves the other steps to their trigger rules.
            firsts.extend((run.open && run.job == job).then_some(first));
            started.extend((cause != Cause::Backfill || !is_new(run)).then_some(first));
            runs.extend(run.ending().is_none().then_some((id, first)));
        }
        firsts.into_iter().for_each(|first| self.record(Change::Open(first, false)));
        let mut successes = OldestSuccesses::new();
        for (id, first) in &runs {
            let has_started = started.contains(first);
            if has_started && !only_backfills {
                self.stop(*id, "cancelled on request".into(), now);
            } else if has_started || self.supersedes_success(*id, &mut successes) {
                self.stop(*id, BACKFILL_CANCELLED.into(), now);
            } else {
                // Without a trace in the history, the next backfill starts this instant again.
                self.record(Change::Forget(*id));
            }
        }
        self.has_changed(&job);
        self.ended_jobs.extend(steps);
        Ok(runs.into_iter().map(|(id, _)| id).collect())
    }

    /// Whether [`Self::cancel_all`] has closed the graph run of a run before all its steps started.
    pub(super) fn is_graph_cut_short(&self, id: RunId) -> bool {
        let Some(first) = self.state.run(id).map(|run| run.graph(id)) else { return false };
        let has_no_run = |step| self.runs_in_graph(step, first).is_empty();
        self.state.run(first).is_some_and(|root| !root.open)
            && self.graph_of(id).is_some_and(|graph| graph.jobs.iter().any(has_no_run))
    }
}
