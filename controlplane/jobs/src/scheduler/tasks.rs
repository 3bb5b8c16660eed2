//! Adds, starts, repeats and deletes tasks. Between their start and their end they are ordinary runs.

use documents::schedule::{JobName, QueuePolicy};
use jiff::Timestamp;

use super::model::Model;
use super::parameters::check_parameters;
use super::returning::lost_attempts;
use super::{Effect, RequestError, Scheduler, UnknownJob};
use crate::queues::{AttemptEnd, Verdict};
use crate::state::{Change, Ending, Phase, Run, RunId};
use crate::tasks::{Admission, JobTasks, MAX_RUNS_PER_CHANGE, NewTask, TaskChange, TaskError};

/// Whether a due task has a higher priority than the head of its queue, which has not started yet.
fn is_outranked(model: &Model, tasks: &JobTasks, head: RunId, now: Timestamp) -> bool {
    let Some(next) = tasks.next(now).filter(|next| next.priority > 0 && next.due <= now) else {
        return false;
    };

    tasks.details(head).is_some_and(|head| head.priority < next.priority)
        && model.state.run(head).is_some_and(|run| run.tries.is_none())
}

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
        self.free_expired_ids(&job, tasks, now);
        let target = (&*known.spec, self.model.graphs.of_job(&job).is_some());
        let Admission { runs, rows, added } = Admission::new(
            self.model.state.tasks(),
            target,
            tasks,
            self.model.state.next_run(),
            now,
        )?;
        if let Some(rows) = rows {
            self.memory_limits.admit(self.model.state.tasks().usage(), added, &job)?;
            self.disk_room.admit(self.model.state.tasks().usage(), added)?;
            self.commit_room.admit_tasks(added.bytes)?;
            if !self.model.state.tasks().of(&job).is_some_and(JobTasks::has_unfinished) {
                self.queues.clear_health(&job);
            }
            self.record(Change::Task(TaskChange::Add { rows }));
            self.queues.wake(&job, now);
        }
        Ok(runs)
    }

    /// Repeats all failed tasks of a job, ends the backoff of those that wait for a retry, and returns
    /// both.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn retry_tasks(&mut self, job: &str, now: Timestamp) -> Result<Vec<RunId>, UnknownJob> {
        let job = self.model.name(job)?;
        let mut runs = self.model.state.tasks().failed_of(&job);
        if let Some(tasks) = self.model.state.tasks().of(&job) {
            runs.extend(tasks.in_backoff(now));
        }

        for runs in runs.chunks(MAX_RUNS_PER_CHANGE) {
            self.record(Change::Task(TaskChange::Repeat(job.clone(), runs.into(), now)));
        }
        self.release_queue(&job);
        self.queues.end_overload(&job);
        self.queues.resume(&job, now);
        Ok(runs)
    }

    /// Makes a failed or waiting task due now, with all its retries.
    pub(crate) fn retry_task(
        &mut self,
        job: &JobName,
        id: RunId,
        now: Timestamp,
    ) -> Result<(), RequestError> {
        match self.model.state.run(id).map(|run| run.phase) {
            Some(Phase::Running) => return Err(TaskError::Running(id).into()),
            Some(Phase::Waiting(at)) if at <= now => return Ok(()),
            Some(Phase::Waiting(_)) => _ = self.park_task(id),
            Some(Phase::Ended(..)) | None => {}
        }
        if self.model.state.tasks().parked_of(job, id).is_none() {
            return Err(TaskError::Deleted(id).into());
        }

        self.record(Change::Task(TaskChange::Repeat(job.clone(), vec![id], now)));
        self.queues.resume(job, now);
        Ok(())
    }

    /// Lets a new task have the ID of one that was deleted.
    pub(crate) fn free_task_id(&mut self, job: JobName, id: String) {
        self.record(Change::Task(TaskChange::FreeId(job, id)));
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

    /// Gives each queue with a due task a head.
    pub(super) fn start_tasks(&mut self, now: Timestamp) {
        while let Some(job) = self.queues.pop_due(now) {
            if self.model.state.is_absent(&job) {
                continue;
            }
            let is_paused = self.model.state.job(&job).is_none_or(|record| record.paused);
            let is_closed = is_paused || self.is_queue_held(&job);
            let open = self.model.known(&job).filter(|known| !known.spec.suspended && !is_closed);

            while let Some(tasks) = self.model.state.tasks().of(&job) {
                let head = self.model.index.ready_task(&job, now);
                if let Some(head) = head.filter(|id| is_outranked(&self.model, tasks, *id, now)) {
                    self.park_task(head);
                    continue;
                }

                let needs_head = head.is_none() && !self.is_at_overload_limit(&job);
                let policy = open.as_ref().filter(|_| needs_head).map(|it| &it.spec.queue);
                let next = policy.and_then(|it| self.queues.next_head(&job, tasks, it, now));
                let Some(id) = next else { break };

                self.record(Change::Task(TaskChange::Start(job.clone(), id)));
                self.enqueue(id);
                self.deadlines.watch_deadline(&self.model, id);
            }

            if let Some(known) = open {
                self.watch_backlog(&known.spec);
            }
        }
    }

    /// Whether a job that has overloaded its handler must wait for the end of an attempt.
    pub(super) fn is_at_overload_limit(&self, job: &str) -> bool {
        let limit = self.model.known(job).and_then(|it| self.queues.overload_limit(&it.spec));
        limit.is_some_and(|limit| self.model.index.running_count(job) >= limit)
    }

    /// Lets the queue of a task judge the end of its attempt.
    pub(super) fn judge_task(
        &mut self,
        id: RunId,
        ending: Ending,
        cause: &str,
        now: Timestamp,
    ) -> Verdict {
        let run = self.model.state.run(id).filter(|run| run.task.is_some() && !run.cancelled);
        let Some(run) = run else { return Verdict::Ordinary };
        let Some(known) = self.model.known(&run.job) else { return Verdict::Ordinary };

        let start = run.tries.map_or(now, |tries| tries.latest);
        let token = run.token;
        let running = self.model.index.running_count(&run.job);

        let mut losses = lost_attempts(&run);
        if ending == Ending::Unknown && known.spec.queue != QueuePolicy::default() {
            let counted = Run { losses: run.losses.saturating_add(1), ..run.into_owned() };
            losses = counted.losses.into();
            self.record(Change::Run(id, counted.into()));
        }

        let status = self.reported.as_ref().and_then(|reported| reported.status);
        let retry_after = self.reported.as_ref().and_then(|reported| reported.retry_after);
        let end = AttemptEnd {
            run: id,
            token,
            ending,
            cause,
            status,
            retry_after,
            losses,
            start,
            running,
        };
        let verdict = self.queues.judge(&known.spec, &end, now);
        if ending != Ending::Succeeded {
            self.set_demoted(id, matches!(verdict, Verdict::Throttled(_)));
        }

        // The head has passed the pacer before this failure, which may have paused the queue.
        if ending == Ending::Failed
            && known.spec.queue.interval.is_some()
            && let Some(head) = self.model.index.ready_task(&known.spec.name, now)
            && self.model.state.run(head).is_some_and(|run| run.losses == 0)
        {
            self.park_task(head);
        }
        verdict
    }

    /// Takes the priority from a task until the end of its next attempt, or gives it back.
    fn set_demoted(&mut self, id: RunId, is_demoted: bool) {
        let state = &self.model.state;
        let Some(run) = state.run(id).filter(|run| run.is_demoted != is_demoted) else { return };
        let task = state.tasks().of(&run.job).and_then(|tasks| tasks.details(id));

        if task.is_some_and(|task| task.priority > 0) {
            self.record(Change::Run(id, Run { is_demoted, ..run.into_owned() }.into()));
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
        self.queues.wake(&job, self.clock);
        self.has_changed(&job);
        self.ended_jobs.insert(job);
        true
    }

    /// The number of tasks that are lost with each of these jobs, whether or not the scheduler has
    /// deleted it yet. Jobs without tasks are left out.
    #[must_use]
    pub fn tasks_to_lose(&self, jobs: Vec<String>) -> Vec<(String, usize)> {
        let count = |job: &str| match self.model.jobs.contains(job) {
            true => Some(self.model.state.tasks().of(job)?.usage().tasks),
            false => self.queues.deleted_counts.get(job).copied(),
        };
        jobs.into_iter().filter_map(|job| count(&job).map(|count| (job, count))).collect()
    }
}
