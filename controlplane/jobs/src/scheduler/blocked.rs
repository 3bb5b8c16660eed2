//! Finds the jobs that cannot start however long they wait, because no worker suits them.

use std::collections::BTreeMap;

use documents::schedule::{JobName, JobSpec};

use super::Scheduler;
use super::fleet::Fleet;
use super::model::Model;
use super::status::{WorkerStatus, no_worker_for};
use super::task_backup::HELD;
use super::workers::{Demand, Target};
use crate::state::WorkerId;

/// Number of upcoming jobs of each kind (commands and HTTP), and of queued runs, that are examined
/// in one search for jobs that no worker can run. Each needs its document parsed.
const MAX_EXAMINED: usize = 50;

impl Fleet {
    /// Explains why no worker would take an attempt of a job, even if all were idle.
    fn obstacle(&self, spec: &JobSpec) -> Option<String> {
        let demand = Demand::of(spec);
        if !self.can(demand.kind) {
            return Some(no_worker_for(spec).into());
        }
        let suitable = self.suitable(&demand, Target::Any);
        suitable.iter().all(|(_, it)| it.is_closed).then(|| self.explain(&demand, Target::Any))
    }
}

fn missing_pool(model: &Model, spec: &JobSpec) -> Option<String> {
    let pool = spec.active.pool.as_ref()?;
    (!model.jobs.context().pools.contains_key(pool)).then(|| format!("there is no JobPool {pool}"))
}

impl Scheduler {
    /// Whether a job is paused, suspended or absent.
    pub(crate) fn is_stopped(&self, job: &str) -> bool {
        self.model.state.job(job).is_some_and(|job| job.paused || job.absent_hours.is_some())
            || self.model.jobs.outline(job).is_some_and(|job| job.is_suspended)
    }

    /// The upcoming and waiting jobs that cannot start, each with the reason.
    pub(crate) fn blocked_jobs(&self) -> BTreeMap<JobName, String> {
        if self.workers.is_incomplete {
            return BTreeMap::new();
        }
        let tables = self.timetables.iter();
        let upcoming =
            tables.flat_map(|it| it.entries().take(MAX_EXAMINED)).map(|(_, job)| job.into());
        let queued =
            self.queue.oldest_runs(MAX_EXAMINED).filter(|(at, id)| self.has_place(*id, *at));
        let waiting = queued.filter_map(|(_, id)| Some(self.model.state.run(id)?.job.clone()));
        let blocked = |name: JobName| {
            let spec = self.model.jobs.get(&name).filter(|_| !self.is_stopped(&name))?;
            Some((name, missing_pool(&self.model, &spec).or_else(|| self.workers.obstacle(&spec))?))
        };
        let held = self.held_queues().filter(|job| self.model.state.tasks().of(job).is_some());
        let held = held.take(MAX_EXAMINED).map(|job| (job.clone(), HELD.to_owned()));

        upcoming.chain(waiting).filter_map(blocked).chain(held).collect()
    }
}

/// Returns the jobs that none of `workers` can run, each with the reason.
pub(crate) fn without_worker(
    workers: &[WorkerStatus],
    jobs: impl Iterator<Item = std::sync::Arc<JobSpec>>,
) -> Vec<(JobName, String)> {
    let mut fleet = Fleet::default();
    for worker in workers {
        fleet.add(WorkerId(worker.node), 0);
        fleet.set_offer(WorkerId(worker.node), &worker.offer);
    }
    let active = jobs.filter(|spec| !spec.suspended);
    active.filter_map(|spec| Some((spec.name.clone(), fleet.obstacle(&spec)?))).collect()
}
