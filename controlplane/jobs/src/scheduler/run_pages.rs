//! Pages of the list of runs. One page takes bounded time, whatever the number of runs.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Scheduler;
use super::request_error::UnknownJob;
use super::status::state_name;
use crate::api::RunList;
use crate::state::{Run, RunId};

/// Maximum number of runs that are compared with the filter for one page.
const MAX_SCANNED: usize = 100_000;
/// A task that is no run counts as this many, since it must be unpacked.
const TASK_WEIGHT: usize = 5;
/// Maximum number of tasks that are no runs in a list without pages.
pub(crate) const MAX_LISTED_TASKS: usize = 10_000;

/// Selects the runs that a page lists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunFilter {
    /// Selects only runs of this job.
    pub job: Option<String>,
    /// Selects only the run with this number.
    pub run: Option<u64>,
    /// Selects all steps of the graph run that contains the run with this number.
    pub graph: Option<u64>,
    /// Selects only runs in this state.
    pub state: Option<String>,
    /// Selects only runs with a lower number.
    pub before: Option<u64>,
    /// The maximum number of runs on the page.
    pub limit: usize,
}

impl Scheduler {
    /// The newest runs that match. `next` is set if older ones may match, too.
    pub(crate) fn run_page(&self, filter: &RunFilter) -> Result<RunList, UnknownJob> {
        let job = filter.job.as_deref().map(|job| self.model.name(job)).transpose()?;
        let graph = filter
            .graph
            .map(RunId)
            .map(|id| self.model.state.run(id).map_or(id, |run| run.graph(id)));
        let start = filter.run.map(RunId).or(graph).unwrap_or(RunId(0));
        let end = [filter.before, filter.run.map(|run| run.saturating_add(1))];
        let range = start..RunId(end.into_iter().flatten().min().unwrap_or(u64::MAX)).max(start);
        let candidates: Box<dyn Iterator<Item = (RunId, Cow<'_, Run>)>> = match &job {
            None => Box::new(self.model.state.runs_in(range.clone()).rev()),
            Some(job) => {
                let mut ids: Vec<_> =
                    self.model.state.runs_of(job).all().filter(|id| range.contains(id)).collect();
                ids.sort_unstable();
                Box::new(
                    ids.into_iter().rev().filter_map(|id| Some((id, self.model.state.run(id)?))),
                )
            }
        };
        let state = filter.state.as_deref().map(str::to_ascii_lowercase);
        // A task is never a step.
        let end = graph.map_or(range.end, |first| range.end.min(RunId(first.0.saturating_add(1))));
        let tasks = self.model.state.tasks().parked_before(end, |name, tasks| {
            let has_state = match state.as_deref() {
                None => true,
                Some("waiting") => tasks.waiting_count() > 0,
                Some(state) => {
                    ["failed", "timedout", "unknown"].contains(&state) && tasks.failed_count() > 0
                }
            };
            has_state && job.as_ref().is_none_or(|job| job == name)
        });
        let tasks = tasks.take_while(|(id, _)| *id >= start);
        let (mut runs, mut tasks) = (candidates.peekable(), tasks.peekable());
        let newest = std::iter::from_fn(|| {
            let task = tasks.next_if(|(task, _)| runs.peek().is_none_or(|(run, _)| task > run));
            let task = task.map(|(id, run)| (id, Cow::Owned(run), TASK_WEIGHT));
            task.or_else(|| runs.next().map(|(id, run)| (id, run, 1)))
        });
        let (mut page, mut scanned) = (RunList::default(), 0);
        for (id, run, weight) in newest {
            if page.runs.len() >= filter.limit || scanned >= MAX_SCANNED {
                page.next = Some(id.0 + 1);
                break;
            }
            scanned += weight;
            if graph.is_none_or(|first| run.graph(id) == first)
                && state.as_ref().is_none_or(|state| state.eq_ignore_ascii_case(&state_name(&run)))
            {
                page.runs.push(self.run_status(id, &run));
            }
        }

        if page.runs.is_empty() && graph.is_none() {
            let run = filter.run.map(RunId).filter(|id| range.contains(id));
            let outcome = run.and_then(|id| self.outcome_status(id)).filter(|outcome| {
                job.as_deref().is_none_or(|job| job == outcome.job)
                    && state.as_ref().is_none_or(|state| state.eq_ignore_ascii_case(&outcome.state))
            });
            page.runs.extend(outcome);
        }
        Ok(page)
    }
}
