//! Users' requests to start, repeat, backfill, pause and cancel runs.

use documents::schedule::{JobName, Outcome, Variables, instant};
use jiff::civil::DateTime;
use jiff::{SignedDuration, Timestamp};

use super::open_failures::is_open_failure;
use super::pipeline_run::RunsToRepeat;
use super::request_error::{RequestError, UnknownJob};
use super::workers::kind;
use super::{RunStatus, Scheduler};
use crate::disk_budget::DiskLimits;
use crate::state::{Change, Ending, Phase, RunId};
use crate::submissions::Submission;

impl Scheduler {
    /// Starts a run now, regardless of the schedule, or one per item of the job. Returns the first.
    ///
    /// # Errors
    /// When the job or its pool does not exist, or no worker can run it.
    pub fn run(&mut self, job: &str, now: Timestamp) -> Result<RunId, RequestError> {
        self.run_with(job, &Variables::new(), now)
    }

    /// Repeats a failed run, or ends the backoff of a task. In a graph, repeats all failed steps
    /// and then their dependents. Returns a restarted run, `id` itself if possible.
    ///
    /// # Errors
    /// When the run is unknown or active, nothing has failed, or a later step is running.
    pub fn run_again(&mut self, id: RunId, now: Timestamp) -> Result<RunId, RequestError> {
        let run = self.model.state.run_or_task(id).ok_or(RequestError::UnknownRun(id))?;
        let (first, job) = (run.graph(id), run.job.clone());
        let is_in_backoff = matches!(run.phase, Phase::Waiting(_)) && run.tries.is_some();
        if run.task.is_some() && (is_in_backoff || run.ending().is_some()) {
            return self.retry_task(&job, id, now).map(|()| id);
        }
        let ending = run.ending().ok_or(RequestError::StillActive(id))?;
        let is_removed = self.workspaces.is_workspace_removed(&self.model, first);
        let RunsToRepeat { mut failed, mut later } =
            self.model.pipeline(first).map(|it| it.runs_to_repeat(is_removed)).unwrap_or_default();
        let is_alone = ending.outcome() == Outcome::Failed
            && !failed.iter().chain(&later).any(|other| *other == id);
        if is_alone {
            (failed, later) = (vec![id], Vec::new());
        }
        let same = failed.iter().find(|other| **other == id);
        let Some(start) = same.or(failed.first()).copied() else {
            return Err(match ending {
                Ending::Succeeded => RequestError::Succeeded { run: id, job },
                _ => RequestError::NoFailedStep { run: id, job },
            });
        };
        // Its result would be taken for that of the repetition.
        let mut later_runs = later.iter().filter_map(|id| Some((*id, self.model.state.run(*id)?)));
        if let Some((run, step)) = later_runs.find(|(_, run)| run.phase == Phase::Running) {
            return Err(RequestError::LaterStepRuns { run, job: step.job.clone() });
        }
        if !is_alone {
            self.record(Change::Open(first, true));
        }
        for id in later {
            // Other runs may have waited for this one.
            let waiting = self.model.state.run(id).filter(|run| run.ending().is_none());
            self.ended_jobs.extend(waiting.map(|run| run.job.clone()));
            self.forget(id);
        }
        for id in failed {
            if is_open_failure(&self.model, id) {
                self.mark_repetition(id);
            }
            let detail = "asked for once more".into();
            self.record(Change::Retry { run: id, at: now, failures: 0, detail });
            let job = self.model.state.run(id).map(|run| run.job.clone());
            job.iter().for_each(|job| self.has_changed(job));
            self.enqueue(id);
        }
        Ok(start)
    }

    /// The canonical name of an existing job.
    pub(crate) fn job_name(&self, job: &str) -> Result<JobName, UnknownJob> {
        self.model.name(job)
    }

    /// The IDs from `first` to the newest: the runs that the current request has created.
    pub(crate) fn runs_since(&self, first: RunId) -> Vec<RunId> {
        (first.0..self.model.state.next_run().0).map(RunId).collect()
    }

    /// Pauses or resumes a job's schedule.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn pause(&mut self, job: &str, paused: bool) -> Result<(), RequestError> {
        let name = self.model.name(job)?;
        if self.model.state.job(&name).is_some_and(|job| job.paused != paused) {
            let change = if paused { Change::Pause } else { Change::Resume };
            self.record(change(name.clone()));
            self.recheck(&name);
            self.requeue_waiting();
        }
        Ok(())
    }

    /// Drops the state of an absent job, with its tasks.
    ///
    /// # Errors
    /// When the job is not absent.
    pub fn forget_job(&mut self, job: &str) -> Result<(), RequestError> {
        let job = job.strip_prefix("default/").unwrap_or(job);
        if !self.model.state.is_absent(job) {
            return Err(RequestError::NotAbsent(self.model.name(job)?));
        }

        self.drop_absent(job.into());
        Ok(())
    }

    /// Remembers the response to a request with an idempotency key.
    pub(crate) fn remember(&mut self, submission: Submission) {
        // The key ages by the period in which it was used.
        self.model.uptime.advance(submission.at);
        self.store_uptime_if_due();

        self.record(Change::Submission(submission));
    }

    /// Stores the limits of the members' disks, if they have changed.
    pub(crate) fn store_disk_limits(&mut self, limits: &DiskLimits) {
        self.record_some(limits.change_from(self.model.state.disk_limits()));
    }

    /// Cancels a run, or deletes a waiting or failed task.
    ///
    /// # Errors
    /// When the run is unknown or has ended.
    pub fn cancel(&mut self, id: RunId, now: Timestamp) -> Result<(), RequestError> {
        if self.model.state.run(id).is_none()
            && let Some(task) = self.model.state.tasks().parked(id)
        {
            self.delete_tasks(&task.job, &[id], now);
            return Ok(());
        }
        let run = self.model.state.run(id).ok_or(RequestError::UnknownRun(id))?;
        if let Some(ending) = run.ending() {
            return Err(RequestError::AlreadyEnded { run: id, ending });
        }
        self.stop(id, "cancelled on request".into(), now);
        Ok(())
    }

    /// Parses a time. A time without an offset is in the job's time zone.
    ///
    /// # Errors When the job does not exist, or the text is not a valid time.
    pub fn instant(&self, job: &str, text: &str) -> Result<Timestamp, RequestError> {
        let name = self.model.name(job)?;
        let known = self.model.known(&name);
        known
            .and_then(|known| instant(text.trim(), &known.spec.zone))
            .ok_or_else(|| RequestError::InvalidInstant(text.into()))
    }

    /// Parses the end of a range. A date without a time means the end of that day, but not later than `now`.
    ///
    /// # Errors When the job does not exist, or the text is not a valid time.
    pub fn last_instant(
        &self,
        job: &str,
        text: &str,
        now: Timestamp,
    ) -> Result<Timestamp, RequestError> {
        let begin = self.instant(job, text)?;
        let is_day = text.trim().bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        if begin > now || !is_day {
            return Ok(begin);
        }
        let tomorrow = text.trim().parse::<DateTime>().and_then(|day| day.tomorrow());
        let tomorrow = tomorrow.map_err(|_| RequestError::InvalidInstant(text.into()))?;
        let next = self.instant(job, &tomorrow.to_string())?;
        Ok(next.saturating_sub(SignedDuration::from_nanos(1)).unwrap_or(next).min(now))
    }

    /// The runs of one job, the newest first.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn runs_of(&self, job: &str) -> Result<Vec<RunStatus>, UnknownJob> {
        Ok(self.run_list(Some(&self.model.name(job)?)))
    }

    /// Checks that the job's pool exists, and that a worker can run the job.
    pub(super) fn ensure_place(&self, job: &JobName) -> Result<(), RequestError> {
        self.model.ensure_pool(job)?;
        match self.model.known(job) {
            Some(known) if !self.workers.can(kind(&known.spec)) => {
                Err(RequestError::NoWorker(job.clone()))
            }
            _ => Ok(()),
        }
    }
}
