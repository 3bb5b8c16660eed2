//! Adds, starts, repeats and deletes tasks. Between their start and their end they are ordinary runs.

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

use super::parameters::check_parameters;
use super::task_queue::{MAX_QUEUED, TaskStep};
use super::task_status::task_health;
use super::{Effect, RequestError, Scheduler, TaskMetrics, UnknownJob};
use crate::results::JobHealth;
use crate::state::{Change, RunId};
use crate::tasks::{Admission, MAX_RUNS_PER_CHANGE, NewTask, TaskChange, Usage};

/// How long expired IDs may stay in memory, so that one change forgets many.
pub(super) const ID_EXPIRY_DELAY: SignedDuration = SignedDuration::from_mins(1);

impl Scheduler {
    /// Adds all of the tasks or none, and returns their numbers. A known ID gets the number of its
    /// first task.
    ///
    /// # Errors
    /// When the job takes no tasks, a task is invalid, or a limit is reached.
    pub fn enqueue_tasks(
        &mut self,
        job: &str,
        tasks: &[NewTask],
        now: Timestamp,
    ) -> Result<Vec<RunId>, RequestError> {
        let job = self.model.name(job)?;
        let known = self
            .model
            .known(&job)
            .ok_or_else(|| UnknownJob { name: job.to_string(), hint: String::new() })?;
        tasks.iter().try_for_each(|task| check_parameters(&self.model, &job, &task.parameters))?;
        self.expire_task_ids(now, SignedDuration::ZERO);
        let target = (&*known.spec, self.model.graphs.of_job(&job).is_some());
        let Admission { runs, rows } = Admission::new(
            self.model.state.tasks(),
            target,
            tasks,
            self.model.state.next_run(),
            now,
        )?;
        if let Some(rows) = rows {
            self.record(Change::Task(TaskChange::Add { rows }));
            self.task_queue.wake(&job, now);
        }
        Ok(runs)
    }

    /// Repeats all failed tasks of a job, and returns them.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn retry_tasks(&mut self, job: &str, now: Timestamp) -> Result<Vec<RunId>, UnknownJob> {
        let job = self.model.name(job)?;
        let runs = self.model.state.tasks().failed_of(&job);
        for runs in runs.chunks(MAX_RUNS_PER_CHANGE) {
            self.record(Change::Task(TaskChange::Repeat(job.clone(), runs.into(), now)));
        }
        self.task_queue.wake(&job, now);
        Ok(runs)
    }

    /// Deletes all failed tasks of a job, and returns them.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn purge_tasks(&mut self, job: &str, now: Timestamp) -> Result<Vec<RunId>, UnknownJob> {
        let job = self.model.name(job)?;
        let runs = self.model.state.tasks().failed_of(&job);
        self.delete_tasks(&job, &runs, now);
        Ok(runs)
    }

    /// Deletes tasks that are no runs, with their output.
    pub(super) fn delete_tasks(&mut self, job: &JobName, runs: &[RunId], now: Timestamp) {
        for &id in runs {
            let mut workers = self
                .model
                .state
                .tasks()
                .parked_of(job, id)
                .map(|it| it.workers)
                .unwrap_or_default();
            workers.dedup();
            self.effects.extend(workers.into_iter().map(|worker| Effect::Discard(worker, id)));
        }
        for runs in runs.chunks(MAX_RUNS_PER_CHANGE) {
            self.record(Change::Task(TaskChange::Delete(job.clone(), runs.into(), now)));
        }
    }

    /// Makes due tasks runs, as far as their jobs have room in the queue.
    pub(super) fn start_tasks(&mut self, now: Timestamp) {
        while let Some(job) = self.task_queue.pop_due(now) {
            if self.model.state.is_absent(&job) {
                continue; // not even its failed tasks expire
            }
            let is_open = self.model.known(&job).is_some_and(|known| !known.spec.suspended)
                && self.model.state.job(&job).is_some_and(|record| !record.paused);
            while let Some(tasks) = self.model.state.tasks().of(&job) {
                let has_room = is_open
                    && self.model.index.ready_task_count(&job, now, MAX_QUEUED) < MAX_QUEUED;
                match self.task_queue.next_step(&job, tasks, has_room, now) {
                    Some(TaskStep::Start(id)) => {
                        self.record(Change::Task(TaskChange::Start(job.clone(), id)));
                        self.enqueue(id);
                        self.deadlines.watch_deadline(&self.model, id);
                    }
                    Some(TaskStep::Expire(runs)) => self.delete_tasks(&job, &runs, now),
                    None => break,
                }
            }
        }
    }

    /// Moves the run of a task back into the table, and returns whether the run is that of a task.
    pub(super) fn park_task(&mut self, id: RunId) -> bool {
        let Some(job) =
            self.model.state.run(id).filter(|it| it.task.is_some()).map(|it| it.job.clone())
        else {
            return false;
        };
        self.record(Change::Task(TaskChange::Park(id)));
        self.task_queue.wake(&job, self.clock);
        self.has_changed(&job);
        self.ended_jobs.insert(job);
        true
    }

    /// Forgets the IDs whose retention has ended, if the oldest has been expired for `delay`.
    pub(super) fn expire_task_ids(&mut self, now: Timestamp, delay: SignedDuration) {
        if self
            .model
            .state
            .tasks()
            .next_id_expiry()
            .is_some_and(|at| now.duration_since(at) >= delay)
        {
            self.record(Change::Task(TaskChange::ExpireIds(now)));
        }
    }

    /// The number of tasks that are lost with each of these jobs, whether or not the scheduler has
    /// deleted it yet. Jobs without tasks are left out.
    #[must_use]
    pub fn tasks_to_lose(&self, jobs: Vec<String>) -> Vec<(String, usize)> {
        let count = |job: &str| match self.model.jobs.contains(job) {
            true => Some(self.model.state.tasks().of(job)?.usage().tasks),
            false => self.task_queue.deleted_counts.get(job).copied(),
        };
        jobs.into_iter().filter_map(|job| count(&job).map(|count| (job, count))).collect()
    }

    /// The numbers and the age of all tasks.
    #[must_use]
    pub fn task_metrics(&self) -> TaskMetrics {
        TaskMetrics::new(&self.model.state, &self.model.index, self.clock)
    }

    /// The jobs that have failed tasks, or are near a limit of their tasks.
    #[must_use]
    pub fn task_health(&self) -> JobHealth {
        task_health(&self.model.state, |job| Some(Usage::max_of(&self.model.known(job)?.spec)))
    }
}
