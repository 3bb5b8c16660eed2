//! `everyNode`: splits a run into one run for each suitable worker.
//!
//! These runs form a batch, like the runs for `withItems`, with each worker's ID as the item.

use documents::schedule::JobSpec;
use jiff::Timestamp;

use super::Scheduler;
use super::returning::is_given_up;
use super::workers::{Demand, RunRequirements, Target, kind};
use crate::state::{Change, Ending, Part, Run, RunId, WorkerId};

impl Scheduler {
    /// Sets whether workers may still be reconnecting after a scheduler failover. Meanwhile,
    /// `everyNode` runs are not expanded into one run per worker.
    pub fn set_awaiting_workers(&mut self, is_awaiting: bool) {
        self.workers.is_incomplete = is_awaiting;
    }

    /// Whether a request to run a job should wait until the workers have reconnected after a
    /// scheduler failover.
    pub(crate) fn awaits_workers(&self, job: &str) -> bool {
        let job = job.strip_prefix("default/").unwrap_or(job);
        let needs_more =
            |spec: &JobSpec| spec.placement.every_node || !self.workers.can(kind(spec));
        self.workers.is_incomplete
            && self.model.known(job).is_some_and(|known| needs_more(&known.spec))
    }

    /// The number of runs that one trigger of a job creates, which is more than one with
    /// `withItems` or `everyNode`.
    pub(super) fn runs_per_instant(&self, spec: &JobSpec) -> usize {
        let workers = || self.workers.suitable(&Demand::of(spec), Target::Any).len();
        if spec.placement.every_node { workers() } else { spec.items.len() }.max(1)
    }

    /// Splits a new `everyNode` run into one run per worker, and returns whether it did. If no
    /// worker accepts attempts, the run waits.
    pub(super) fn split_for_workers(&mut self, first: RunId) -> bool {
        let Some(run) = self.model.state.run(first) else { return false };
        let known = self.model.known(&run.job).filter(|known| known.spec.placement.every_node);
        let need = known.map(|known| RunRequirements::of(&known.spec, &run));
        let Some(need) = need.filter(|it| it.target == Target::Every) else { return false };
        if self.workers.is_incomplete || self.workers.suits_draining_node(&need.demand) {
            return false;
        }
        let suitable = self.workers.suitable(&need.demand, Target::Any).into_iter();
        let workers: Vec<_> = suitable.filter(|(_, it)| !it.is_closed).map(|(id, _)| id).collect();
        let mut whole = run.into_owned();
        for (index, worker) in (0..).zip(&workers) {
            let id = if index == 0 { first } else { self.model.state.next_run() };
            let part = Some(Part { first, index, item: worker.0.to_string() });
            let open = whole.open && id == first;
            self.record(Change::Run(id, Run { part, open, ..whole.clone() }.into()));
            // Only the first part stores these.
            whole.parameters.clear();
            whole.pipeline = None;
            self.enqueue(id);
            if id != first {
                self.deadlines.watch_deadline(&self.model, id);
            }
        }
        !workers.is_empty()
    }

    /// Ends a waiting `everyNode` run if the worker that it is bound to is gone, cordoned or no
    /// longer suitable. Returns whether the run was ended.
    pub(super) fn end_if_stranded(
        &mut self,
        id: RunId,
        (worker, need): (WorkerId, &RunRequirements),
        now: Timestamp,
    ) -> bool {
        let Some(run) = self.model.state.run(id) else { return false };
        let is_cordoned = self.model.state.drained().contains(&worker);
        let is_possible = match self.workers.get(worker) {
            Some(connected) => connected.suits(&need.demand),
            None => self.workers.is_incomplete || self.unconfirmed.contains_key(&worker),
        };
        let (ending, detail) = match run.tries {
            _ if is_possible && !is_cordoned => return false,
            Some(_) if run.failures > 0 => (Ending::Failed, run.detail.clone()),
            // With this detail the attempt still counts if its worker returns.
            Some(_) if is_given_up(&run) => (Ending::Unknown, run.detail.clone()),
            Some(_) => (Ending::Unknown, format!("{worker} is not available to repeat the run")),
            None if is_cordoned => (Ending::Skipped, format!("{worker} is cordoned or drained")),
            None => (Ending::Failed, format!("{worker} was lost before the run began")),
        };
        self.end(id, ending, detail, now);
        true
    }
}
