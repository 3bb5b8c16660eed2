//! Queries and requests about jobs, forwarded to the scheduler's node.

use std::collections::BTreeMap;
use std::sync::Arc;

use documents::schedule::launch::ON_TIME;
use documents::schedule::{Action, JobName, JobSpec, Target, unsuitable_setting};
use jiff::Timestamp;
use serde::de::DeserializeOwned;

use super::api::{JobRequest, OutputPart, RunList, Submitted};
use super::calls::{AttemptList, JobError, SchedulerCall};
use super::job_state::JobState;
use super::listing_room::NO_ROOM_STATUS;
use super::protocol::OutputRequest;
use super::queues::api::{TaskFilter, TaskPage, TaskRequest, TaskStatus};
use super::queues::intake::TaskRejection;
use super::scheduler::{
    BackfillPlan, BackfillRange, FoundJobs, JobSearch, JobStatus, PoolStatus, RunFilter, RunStatus,
    WorkerStatus, blocked, passed_instant,
};
use super::service::JobService;
use super::state::RunId;
use super::tasks::NewTask;
use super::tasks::memory::reserve_request;
use super::worker::{self, OUTPUT_PART};

/// The admin port's handle on the jobs of a node.
#[derive(Clone)]
pub struct JobQueries(Arc<JobState>);

impl JobQueries {
    /// Creates a handle for queries to the scheduler of this service.
    pub fn new(jobs: &JobService) -> Self {
        Self(jobs.shared.clone())
    }

    async fn ask<T: DeserializeOwned>(&self, call: SchedulerCall) -> Result<T, JobError> {
        let value = self.0.ask(call).await?;
        serde_json::from_value(value).map_err(|error| JobError::unavailable(error.to_string()))
    }

    /// Like [`Self::ask`], for a call that the scheduler of an earlier release does not know.
    async fn ask_new<T: DeserializeOwned>(&self, call: SchedulerCall) -> Result<T, JobError> {
        self.ask(call).await.map_err(|error| match error.status {
            501 => {
                JobError::unknown("for this request, upgrade the node that schedules jobs".into())
            }
            _ => error,
        })
    }

    /// Why responses may be stale: the cluster has no quorum, so they come from this node's copy of
    /// the job state.
    pub fn staleness(&self) -> Option<String> {
        self.0.staleness()
    }

    /// Lists the runs of one job, or of all jobs.
    pub async fn runs(&self, job: Option<String>) -> Result<Vec<RunStatus>, JobError> {
        self.ask(SchedulerCall::Runs(job)).await
    }

    /// Lists one page of runs.
    pub async fn run_page(&self, filter: RunFilter) -> Result<RunList, JobError> {
        let page: RunList = self.ask(SchedulerCall::RunPage(filter)).await?;
        Ok(RunList { stale: self.staleness(), ..page })
    }

    /// Returns up to `limit` jobs in name order, starting after the job `after`.
    pub async fn job_page(
        &self,
        after: Option<String>,
        limit: usize,
    ) -> Result<Vec<JobStatus>, JobError> {
        self.0.wait_until_started().await?;
        if limit == 0 || self.0.has_none() {
            return Ok(Vec::new());
        }
        self.ask(SchedulerCall::JobsAfter(after, limit)).await
    }

    pub(crate) async fn search(&self, search: JobSearch) -> Result<FoundJobs, JobError> {
        self.0.wait_until_started().await?;
        if self.0.has_none() {
            return Ok(FoundJobs::default());
        }
        self.ask(SchedulerCall::Search(search)).await.map_err(|error| match error.status {
            501 => JobError::unknown(
                "to filter or sort jobs, upgrade the node that schedules them".into(),
            ),
            _ => error,
        })
    }

    /// Lists the pools.
    pub async fn pools(&self) -> Result<Vec<PoolStatus>, JobError> {
        self.ask(SchedulerCall::Pools).await.map_err(|error| match error.status {
            501 => JobError::unknown("pools need a newer version of Corelane on all nodes".into()),
            _ => error,
        })
    }

    /// Lists the workers.
    pub async fn workers(&self) -> Result<Vec<WorkerStatus>, JobError> {
        self.0.wait_until_started().await?;
        if self.0.has_none() {
            let (state, offer) = ("Ready".into(), self.0.options.offer.clone());
            return Ok(vec![WorkerStatus { node: 0, state, running: 0, cpu: 0, memory: 0, offer }]);
        }
        self.ask(SchedulerCall::Workers).await
    }

    /// Returns those of the named jobs that no current worker can run, each with the reason.
    pub async fn without_worker(
        &self,
        names: &[String],
    ) -> Result<Vec<(JobName, String)>, JobError> {
        let (workers, jobs) = (self.workers().await?, self.0.documents().jobs);
        Ok(blocked::without_worker(&workers, names.iter().filter_map(|name| jobs.get(name))))
    }

    /// The number of tasks that are lost with each of these jobs, which were just deleted or would be.
    pub async fn tasks_to_lose(
        &self,
        names: Vec<String>,
    ) -> Result<Vec<(String, usize)>, JobError> {
        self.ask(SchedulerCall::TasksToLose(names)).await
    }

    /// Returns those of the named jobs whose `@at` has passed too long ago to run, each with that time.
    pub fn expired(&self, names: &[String]) -> Vec<(String, Timestamp)> {
        let (jobs, now) = (self.0.documents().jobs, Timestamp::now());
        let passed =
            |name: &String| Some((name.clone(), passed_instant(&jobs.outline(name)?, name, now)?));
        names
            .iter()
            .filter_map(passed)
            .filter(|(_, at)| now.duration_since(*at) > ON_TIME)
            .collect()
    }

    /// Applies a request, and returns the runs that it affects.
    pub async fn act(
        &self,
        request: JobRequest,
        idempotency_key: Option<String>,
    ) -> Result<Vec<RunId>, JobError> {
        match idempotency_key {
            Some(key) => self.ask(SchedulerCall::ActOnce(key, request)).await,
            None => self.ask(SchedulerCall::Act(request)).await,
        }
    }

    /// Like [`Self::act`], and also names the duplicates among the tasks of the request. A scheduler
    /// of an earlier release rejects it with status 501.
    pub async fn submit(
        &self,
        request: JobRequest,
        idempotency_key: Option<String>,
    ) -> Result<Submitted, JobError> {
        self.ask_new(SchedulerCall::Submit(idempotency_key, request)).await
    }

    /// Adds tasks that do not depend on each other, and returns the result of each once they are
    /// committed. After an error, they may or may not exist.
    pub async fn enqueue_each(
        &self,
        job: String,
        tasks: Vec<NewTask>,
    ) -> Result<Vec<Result<RunId, TaskRejection>>, JobError> {
        let count = tasks.len();
        let refuse_all = || Ok(vec![Err(TaskRejection::Full); count]);

        let Some(_reservation) = reserve_request(tasks.iter().map(NewTask::size).sum()) else {
            return refuse_all();
        };

        match self.ask_new(SchedulerCall::EnqueueEach(job, tasks.into())).await {
            Err(error) if error.status == NO_ROOM_STATUS => refuse_all(),
            results => results,
        }
    }

    /// Lists one page of a job's tasks.
    pub async fn task_page(&self, filter: TaskFilter) -> Result<TaskPage, JobError> {
        let page: TaskPage = self.ask_new(SchedulerCall::Tasks(filter)).await?;
        Ok(TaskPage { stale: self.staleness(), ..page })
    }

    /// Reads, retries or deletes one task.
    pub async fn task(&self, request: TaskRequest) -> Result<TaskStatus, JobError> {
        let task: TaskStatus = self.ask_new(SchedulerCall::Task(request)).await?;
        Ok(TaskStatus { stale: self.staleness(), ..task })
    }

    /// Describes what a backfill would do.
    pub async fn plan_backfill(&self, range: BackfillRange) -> Result<BackfillPlan, JobError> {
        self.ask_new(SchedulerCall::PlanBackfill(range)).await
    }

    /// Returns the queues that take no more tasks because of the named jobs, each with the setting
    /// that prevents it.
    pub async fn closed_queues(
        &self,
        names: &[String],
    ) -> Result<BTreeMap<String, &'static str>, JobError> {
        let jobs = self.0.documents().jobs;
        let upstream = |spec: &Arc<JobSpec>| jobs.get(spec.depends_on.first()?);

        let mut closed = BTreeMap::new();
        for spec in names.iter().filter_map(|name| jobs.get(name)) {
            for (depth, spec) in std::iter::successors(Some(spec), upstream).enumerate() {
                let setting = unsuitable_setting(&spec, depth > 0);
                closed.extend(setting.map(|setting| (spec.name.to_string(), setting)));
            }
        }

        if !closed.is_empty() {
            let candidates = closed.keys().cloned().collect();
            let queues: Vec<String> = self.ask(SchedulerCall::WithQueue(candidates)).await?;
            closed.retain(|job, _| queues.contains(job));
        }
        Ok(closed)
    }

    /// Returns those of the named jobs whose requests use the node's own routes, each with its host.
    pub fn routed_hosts(&self, names: &[String]) -> Vec<(String, String)> {
        let jobs = self.0.documents().jobs;
        let routed = |name: &String| match &jobs.get(name)?.action {
            Action::Http(http) if matches!(http.url.target, Target::OwnPort(_)) => {
                Some((name.clone(), http.url.host().to_ascii_lowercase()))
            }
            _ => None,
        };
        names.iter().filter_map(routed).collect()
    }

    /// The job with this name, or an error that suggests a similar name.
    pub async fn one_job(&self, name: &str) -> Result<Vec<JobStatus>, JobError> {
        let name = name.strip_prefix("default/").unwrap_or(name);
        let mut jobs: Vec<JobStatus> =
            match self.ask(SchedulerCall::JobsAfter(Some(just_before(name)), 1)).await {
                Err(JobError { status: 501, .. }) => self.ask(SchedulerCall::Jobs).await,
                jobs => jobs,
            }?;
        jobs.retain(|job| job.name == name);
        if jobs.is_empty() {
            self.ask::<Vec<RunStatus>>(SchedulerCall::Runs(Some(name.into()))).await?;
        }
        Ok(jobs)
    }

    /// Returns all jobs at once, from a scheduler whose release has no pages.
    pub async fn unpaged_jobs(&self) -> Result<Vec<JobStatus>, JobError> {
        self.ask(SchedulerCall::Jobs).await
    }

    /// Reads a part of an attempt's output, starting at the offset `from`.
    pub async fn output_part(
        &self,
        run: RunId,
        attempt: Option<u32>,
        from: u64,
    ) -> Result<OutputPart, JobError> {
        // Query the state first: if the run has ended, the read below sees all its output.
        let attempts: AttemptList = self.ask(SchedulerCall::Attempts(run)).await?;
        let attempt = attempt.unwrap_or(attempts.count);
        let is_over = attempt < attempts.count || attempts.is_over;
        let read = async |from| match attempts.workers.get(&attempt) {
            Some(worker) => self.0.output(*worker, OutputRequest { run, attempt, from }).await,
            None => Ok(Vec::new()),
        };
        let stored =
            attempts.output_tail.as_ref().filter(|_| attempt == attempts.count && from == 0);
        // A cut is marked as in a worker's file, so that no client takes the end for the whole.
        let only_tail = |(tail, left_out): &(String, Option<u64>), reason: String| {
            let note =
                left_out.map(|bytes| format!("[corelane: {bytes} bytes are left out here]\n"));
            let (text, only_tail) = (note.unwrap_or_default() + tail, left_out.and(Some(reason)));
            OutputPart {
                attempt,
                next: text.len() as u64,
                text,
                is_whole: true,
                left_out: *left_out,
                only_tail,
            }
        };
        let mut bytes = match (read(from).await, stored) {
            (Err(error), Some(tail)) => return Ok(only_tail(tail, error.message)),
            (Ok(bytes), Some(tail)) if bytes.is_empty() => {
                return Ok(only_tail(tail, "its worker no longer has the output".into()));
            }
            (bytes, _) => bytes?,
        };
        let is_last = (bytes.len() as u64) < OUTPUT_PART;
        let is_whole = is_last && is_over;
        if !is_whole {
            bytes.truncate(complete_length(&bytes));
        }
        let (next, text) = (from + bytes.len() as u64, String::from_utf8_lossy(&bytes));
        let left_out = match worker::note_place(next).filter(|_| is_whole) {
            Some(place) => worker::left_out(&read(place).await?),
            None => None,
        };
        Ok(OutputPart {
            attempt,
            text: text.into_owned(),
            next,
            is_whole,
            left_out,
            only_tail: None,
        })
    }

    /// A warning for the user if a request succeeds without the intended effect: resuming a job
    /// whose document still has `suspend: true`.
    pub fn note(&self, request: &JobRequest) -> Option<String> {
        let JobRequest::Resume(name) = request else { return None };
        let name = name.strip_prefix("default/").unwrap_or(name);
        let is_suspended = self.0.documents().jobs.get(name).is_some_and(|job| job.suspended);
        is_suspended.then(|| {
            format!("{name} stays suspended: change `suspend: true` in its document to false")
        })
    }
}

/// Returns the length of `bytes` without a trailing incomplete UTF-8 character, which the next
/// chunk reads again. Invalid bytes before the end count as complete.
fn complete_length(bytes: &[u8]) -> usize {
    let rest = bytes.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    let is_incomplete = std::str::from_utf8(rest).is_err_and(|error| error.error_len().is_none());
    bytes.len() - if is_incomplete { rest.len() } else { 0 }
}

/// Returns a paging cursor that sorts after all job names below `name`, but before `name` itself.
/// Relies on job names having no character above `z`.
fn just_before(name: &str) -> String {
    let mut letters = name.chars();
    let last = letters.next_back().and_then(|last| char::from_u32(u32::from(last).wrapping_sub(1)));
    letters.chain(last).chain(['~']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_survive_any_split_of_the_output() {
        let output = ["ä€".as_bytes(), b"\xff caf\xe9 ", "ö€😀".as_bytes(), b"\x80"].concat();
        for written in 0..=output.len() {
            let (first, second) = output.split_at(complete_length(&output[..written]));
            let text = String::from_utf8_lossy(first) + String::from_utf8_lossy(second);
            assert_eq!(text, String::from_utf8_lossy(&output), "after {written} bytes");
        }
        assert_eq!(complete_length(&output), output.len(), "invalid bytes are not held back");
    }
}
