//! The queues of tasks, one for each job: whose turn it is, how fast tasks start, and whether they
//! get through. They only read the replicated state; the scheduler records what they decide.
//!
//! Only the head of a queue waits as a run, for limits and workers like any other. When it starts,
//! the next task takes its place behind the heads of the other queues.

pub(crate) mod api;
mod health;
pub(crate) mod intake;
mod overload;
mod pacer;
mod queue;
mod streak;
mod throttling;

use std::collections::BTreeMap;

use documents::job_index::Jobs;
use documents::schedule::{JobName, JobSpec, QueuePolicy};
use jiff::Timestamp;

pub use self::queue::AttemptCounts;
use self::queue::Queue;
pub(crate) use self::queue::{AttemptEnd, MAX_RETRY_AFTER, Verdict};
use self::streak::Streak;
use crate::FastMap;
use crate::job_timers::JobTimers;
use crate::state::{RunId, State};
use crate::tasks::JobTasks;

#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// The queues that have started a task.
    by_job: FastMap<JobName, Queue>,
    /// The number of attempts that all queues have started.
    starts: u64,
    /// When to look at the tasks of each job next.
    timers: JobTimers,
    /// The number of steps that this pass of the scheduler may still take.
    budget: usize,
    /// The number of tasks that each job lost in the latest change of the documents.
    pub(crate) deleted_counts: BTreeMap<JobName, usize>,
}

impl Queues {
    /// Looks at all jobs again, after a takeover or a change of their pauses or documents.
    pub(crate) fn reset(&mut self, state: &State, now: Timestamp) {
        self.by_job.retain(|job, _| state.job(job).is_some());

        // A new scheduler continues the pace of the last one.
        for (_, run) in state.unpacked_runs().filter(|(_, run)| run.task.is_some()) {
            if let Some(tries) = run.tries {
                self.queue(&run.job).pacer.observe_start(tries.latest);
            }
        }

        self.timers = JobTimers::default();
        for (job, _) in state.tasks().jobs() {
            self.wake(job, now);
        }
    }

    fn queue(&mut self, job: &JobName) -> &mut Queue {
        self.by_job.entry(job.clone()).or_default()
    }

    /// Whether a job is known to have started tasks.
    pub(crate) fn contains(&self, job: &str) -> bool {
        self.by_job.contains_key(job)
    }

    pub(crate) fn wake(&mut self, job: &JobName, now: Timestamp) {
        self.timers.insert(now, job);
    }

    pub(crate) fn next_wakeup(&self) -> Option<Timestamp> {
        self.timers.first()
    }

    pub(crate) fn begin_pass(&mut self, budget: usize) {
        self.budget = budget;
    }

    pub(crate) fn has_budget(&self) -> bool {
        self.budget > 0
    }

    /// A job whose tasks need [`Self::next_head`].
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<JobName> {
        self.has_budget().then(|| self.timers.pop_due(now)).flatten()
    }

    /// The task that becomes the head of a job's queue now. If one does so later, sets the job's timer.
    pub(crate) fn next_head(
        &mut self,
        job: &JobName,
        tasks: &JobTasks,
        policy: &QueuePolicy,
        now: Timestamp,
    ) -> Option<RunId> {
        let task = tasks.next(now)?;
        let paced = policy.interval.map(|it| self.queue(job).pacer.next_start(it, now));

        let start = task.due.max(paced.unwrap_or(Timestamp::MIN));
        if start > now || !self.has_budget() {
            self.timers.insert(start, job);
            return None;
        }

        self.budget -= 1;
        Some(task.run)
    }

    /// The place of a job's tasks among those of the same priority. The queue that has waited
    /// longest since its last start has the lowest number.
    pub(crate) fn turn(&self, job: &str) -> u64 {
        self.by_job.get(job).map_or(0, |queue| queue.turn)
    }

    /// Notes that an attempt of a task has started, which ends the turn of its queue.
    pub(crate) fn started(&mut self, spec: &JobSpec, now: Timestamp) {
        self.starts += 1;
        let turn = self.starts;

        let queue = self.queue(&spec.name);
        queue.turn = turn;
        queue.pacer.count_start(spec.queue.interval.unwrap_or_default(), now);
    }

    /// Notes the end of a task's attempt, and applies the queue's policy to it.
    pub(crate) fn judge(
        &mut self,
        spec: &JobSpec,
        end: &AttemptEnd<'_>,
        now: Timestamp,
    ) -> Verdict {
        // Before the judgement, which may end the limit that the tasks wait for.
        self.attempt_ended(&spec.name, now);
        self.queue(&spec.name).judge(spec, end, now)
    }

    /// The limit on the running attempts of a job that has overloaded its handler.
    pub(crate) fn overload_limit(&self, spec: &JobSpec) -> Option<usize> {
        self.by_job.get(&spec.name)?.overload.limit().filter(|_| spec.active.max_runs.is_none())
    }

    /// Describes the [limit](Self::overload_limit) of a job with this many running attempts.
    pub(crate) fn overload_problem(
        &self,
        job: &str,
        running: usize,
        now: Timestamp,
    ) -> Option<String> {
        self.by_job.get(job)?.overload.problem(running, now)
    }

    /// Ends the [limit](Self::overload_limit) of a job.
    pub(crate) fn end_overload(&mut self, job: &str) {
        if let Some(queue) = self.by_job.get_mut(job) {
            queue.overload = Default::default();
        }
    }

    /// Looks at a job's tasks if they may have waited for the end of an attempt.
    pub(crate) fn attempt_ended(&mut self, job: &JobName, now: Timestamp) {
        if self.by_job.get(job).is_some_and(|queue| queue.overload.limit().is_some()) {
            self.wake(job, now);
        }
    }

    /// `None` for a job that is not known to have started tasks.
    pub(crate) fn attempt_counts(&self, job: &str) -> Option<AttemptCounts> {
        self.by_job.get(job).map(|queue| queue.attempts)
    }

    /// The jobs that are known to have started tasks.
    pub(crate) fn names(&self) -> impl Iterator<Item = &JobName> {
        self.by_job.keys()
    }

    /// The end of the pause that a handler has asked for, if one is under way.
    pub(crate) fn paused_until(&self, job: &str, now: Timestamp) -> Option<Timestamp> {
        self.by_job.get(job)?.pacer.paused_until().filter(|end| *end > now)
    }

    /// Ends the pause that a handler has asked for, and looks at the job's tasks.
    pub(crate) fn resume(&mut self, job: &JobName, now: Timestamp) {
        if let Some(queue) = self.by_job.get_mut(job) {
            queue.pacer.end_pause(now);
        }
        self.wake(job, now);
    }

    /// Derives the failed attempts since each job's last success from its unfinished tasks.
    pub(crate) fn restore_health(&mut self, state: &State, jobs: &Jobs) {
        for (job, tasks) in state.tasks().jobs() {
            let spec = jobs.get(job).filter(|spec| spec.check_interval().is_none());
            let streak = spec.and_then(|spec| streak::recount(state, &spec, tasks));

            if let Some(Streak { failures, latest_cause }) = streak {
                self.queue(job).health.restore(failures, latest_cause);
            }
        }
    }

    /// Forgets the failures, the overload and the throttling of a queue that has run empty.
    pub(crate) fn clear_health(&mut self, job: &str) {
        if let Some(queue) = self.by_job.get_mut(job) {
            queue.health = Default::default();
            queue.overload = Default::default();
            queue.throttling = Default::default();
        }
    }

    /// Why the unfinished tasks of a job do not get through, if that is so.
    pub(crate) fn problem(&self, job: &str, state: &State) -> Option<String> {
        self.by_job.get(job)?.health.problem(state)
    }
}
