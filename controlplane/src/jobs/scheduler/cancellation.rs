//! Cancels all runs of a job, or all runs of its backfills, with one request.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::Scheduler;
use super::missed::is_new;
use super::request_error::UnknownJob;
use crate::jobs::state::{Cause, Change, RunId};
use crate::schedule::JobName;

/// The status message of a run that `backfill --cancel` has ended. The next backfill recognizes
/// such runs by this stored text, and repeats them.
const BACKFILL_CANCELLED: &str = "its backfill was cancelled";

impl Scheduler {
    /// Drops the runs in a period that `backfill --cancel` has ended, so that the next backfill
    /// repeats them.
    pub(super) fn forget_cancelled_backfills(
        &mut self,
        job: &JobName,
        (from, to): (Timestamp, Timestamp),
    ) {
        let graph = self.graphs.get(job).cloned();
        let steps = graph.as_ref().map_or(std::slice::from_ref(job), |graph| &graph.jobs);
        let first_if_cancelled = |id: RunId| {
            let run = self.state.run(id).filter(|run| (from..=to).contains(&run.scheduled))?;
            (run.detail == BACKFILL_CANCELLED).then(|| run.graph(id))
        };
        let ended = steps.iter().flat_map(|step| &self.state.runs_of(step).ended).copied();
        let firsts: BTreeSet<RunId> = ended.filter_map(first_if_cancelled).collect();
        for first in firsts {
            if let Some(graph) = &graph {
                self.forget_graph_run(graph, first);
                continue;
            }
            let runs = self.runs_in_graph(job, first);
            if runs.iter().all(|id| self.state.runs_of(job).ended.contains(id)) {
                runs.into_iter().for_each(|id| self.forget(id));
            }
        }
    }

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
        let graph = self.graphs.get(&job).cloned();
        let steps = graph.as_ref().map_or(std::slice::from_ref(&job), |graph| &graph.jobs);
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
        for (id, first) in &runs {
            if started.contains(first) {
                let reason =
                    if only_backfills { BACKFILL_CANCELLED } else { "cancelled on request" };
                self.stop(*id, reason.into(), now);
            } else {
                // Without a trace in the history, the next backfill starts this instant again.
                self.record(Change::Forget(*id));
            }
        }
        self.has_changed(&job);
        self.ended_jobs.extend(steps.iter().cloned());
        Ok(runs.into_iter().map(|(id, _)| id).collect())
    }
}
