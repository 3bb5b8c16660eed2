//! The status of jobs, runs and workers for the API, and the explanations of why a run has not
//! started.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use documents::resources::listed::masked_variables;
use documents::schedule::{Action, ConcurrencyPolicy, Dropped, JobSpec, MissedRuns, Variables};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::missed::is_new;
use super::open_failures::describe_backfill;
use super::parameters::requested_parameters;
use super::run_pages::MAX_LISTED_TASKS;
use super::sensors::missing_run_reason;
use super::task_backup::HELD;
use super::workers::{Offer, kind};
use super::{PipelineStatus, Scheduler, TaskCounts};
use crate::state::{Cause, Ending, JobRecord, Phase, Run, RunId, WorkerId};

/// A backward clock step above this size is reported in a job's status.
pub(super) const SET_BACK: SignedDuration = SignedDuration::from_secs(60);

pub(crate) const NO_SCHEDULER: &str = "no node schedules jobs just now";
/// The reason given when no worker can run commands.
pub(super) const NO_WORKER: &str = "no node runs commands: start one with --worker (`corelane serve --worker`), or add a `corelane worker`";

/// The reason given when no worker can run jobs of this kind.
pub(super) fn no_worker_for(spec: &JobSpec) -> &'static str {
    match spec.action {
        Action::Command(_) => NO_WORKER,
        Action::Http(_) => "no node that sends requests has connected yet",
    }
}

/// The status of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct JobStatus {
    /// The name, such as `backup`, or `ops/backup` in the namespace ops.
    pub name: String,
    /// The schedule; null for a dependent job, and for one that runs only on request.
    pub schedule: Option<String>,
    /// The time zone of the schedule.
    pub time_zone: String,
    /// The jobs in `dependsOn`.
    pub depends_on: Vec<String>,
    /// `Scheduled`, `OnRequest`, `Paused`, `Suspended` or `Finished`.
    pub state: String,
    /// The time of the next run.
    pub next: Option<String>,
    /// Runs that have not ended.
    pub active: usize,
    /// The latest run.
    pub last: Option<RunStatus>,
    /// For a job with items: how many runs of the latest start are in each state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_items: BTreeMap<String, usize>,
    /// Why a run has not started, if known.
    pub reason: Option<String>,
    /// The parameters with their defaults. Values whose names look like secrets are masked.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The numbers of the job's tasks, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<TaskCounts>,
}

/// The status of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct RunStatus {
    /// The number of the run.
    pub run: u64,
    /// The name of the job.
    pub job: String,
    /// The scheduled time, or the time of the request.
    pub scheduled: String,
    /// `schedule`, `request`, `backfill`, `task` or `after N`, the first run of its graph.
    pub cause: String,
    /// `Waiting`, `Running`, `Ending`, `Succeeded`, `Failed`, `TimedOut`, `Cancelled`, `Unknown`, `Skipped` or
    /// `UpstreamFailed`.
    pub state: String,
    /// The number of attempts.
    pub tries: u32,
    /// The start of the first attempt.
    pub started: Option<String>,
    /// The start of the latest attempt, if there were several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_started: Option<String>,
    /// The end of the run.
    pub ended: Option<String>,
    /// The start delay beyond the jitter of the job, in milliseconds.
    pub late_ms: Option<i64>,
    /// The fencing token of the latest attempt.
    pub fencing_token: Option<u64>,
    /// How the latest attempt ended, or why the run has not started.
    pub detail: String,
    /// The worker of the latest attempt; absent on a standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The item, for a job with `withItems`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
    /// The parameters that the request has set. Values whose names look like secrets are masked.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The values that the run passes to its dependents, masked in the same way.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub values: Variables,
    /// For a run of a pipeline's first job: the state of all steps together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipeline: Option<PipelineStatus>,
    /// The `id` of a task that was enqueued with one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// The body of a failed task. Only the role `write` gets it, and only with the parameter `run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
}

/// The status of a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct WorkerStatus {
    /// The number of the worker; 0 for a standalone node.
    pub node: u64,
    /// `Ready`, `Cordoned`, `Drained`, `Ending` or `Silent`.
    pub state: String,
    /// The number of running attempts.
    pub running: u32,
    /// CPU reserved by the running attempts, in thousandths of a processor.
    pub cpu: u32,
    /// Memory reserved by the running attempts, in bytes.
    pub memory: u64,
    /// The capacity and labels of the worker.
    pub offer: Offer,
}

impl Ending {
    /// All outcomes, in declaration order.
    pub const ALL: [Self; 7] = [
        Self::Succeeded,
        Self::Failed,
        Self::TimedOut,
        Self::Cancelled,
        Self::Unknown,
        Self::Skipped,
        Self::UpstreamFailed,
    ];
}

impl Scheduler {
    /// Up to `max` jobs in name order, starting after the job `after`.
    #[must_use]
    pub fn job_list(&self, after: Option<&str>, max: usize, now: Timestamp) -> Vec<JobStatus> {
        let names = self.model.jobs.names_after(after.unwrap_or_default());
        names.filter_map(|name| self.job_status(name, now)).take(max).collect()
    }

    /// The number of jobs that have a document.
    pub(crate) fn job_count(&self) -> usize {
        self.model.jobs.len()
    }

    /// The runs of one job, or of all jobs if `job` is `None`, newest first. Of the tasks that are no
    /// runs at present, only the newest are included.
    #[must_use]
    pub fn run_list(&self, job: Option<&str>) -> Vec<RunStatus> {
        let job = job.map(|job| job.strip_prefix("default/").unwrap_or(job));
        let mut runs: Vec<RunStatus> = match job {
            None => self.model.state.runs().map(|(id, run)| self.run_status(id, &run)).collect(),
            Some(job) => {
                let runs = self.model.state.runs_of(job).all();
                runs.filter_map(|id| Some(self.run_status(id, self.model.state.run(id)?.as_ref())))
                    .collect()
            }
        };
        let tasks = self
            .model
            .state
            .tasks()
            .parked_before(RunId(u64::MAX), |name, _| job.is_none_or(|it| it == &**name));
        runs.extend(tasks.take(MAX_LISTED_TASKS).map(|(id, run)| self.run_status(id, &run)));
        runs.sort_unstable_by_key(|run| Reverse(run.run));
        runs
    }

    /// The status of all workers.
    #[must_use]
    pub fn worker_list(&self) -> Vec<WorkerStatus> {
        let drained = self.model.state.drained();
        let silent = self.unconfirmed.keys().chain(drained);
        // A light worker that is gone may never return. It stays closed if it does.
        let silent = silent.filter(|id| !id.is_light() || self.unconfirmed.contains_key(id));
        let mut ids: Vec<WorkerId> = self.workers.ids().chain(silent.copied()).collect();
        ids.sort_unstable();
        ids.dedup();
        let status = |id: WorkerId| {
            let worker = self.workers.get(id).cloned();
            let state = match &worker {
                None => "Silent",
                Some(worker) if worker.is_silent => "Silent",
                Some(_) if self.model.state.is_cordoned(id) => "Cordoned",
                Some(_) if drained.contains(&id) => "Drained",
                Some(worker) if worker.is_closed => "Ending",
                Some(_) => "Ready",
            };
            let worker = worker.unwrap_or_default();
            WorkerStatus {
                node: id.0,
                state: state.into(),
                running: worker.taken.iter().chain(&worker.spare_taken).sum(),
                cpu: worker.cpu,
                memory: worker.memory,
                offer: worker.offer,
            }
        };
        ids.into_iter().map(status).collect()
    }

    pub(super) fn job_status(&self, name: &str, now: Timestamp) -> Option<JobStatus> {
        let (known, job, runs) =
            (self.model.read(name)?, self.model.state.job(name)?, self.model.state.runs_of(name));
        let spec = &known.spec;
        let next = known.schedule.and_then(|it| it.next(&spec.zone, job.decided.max(now)));
        let next = next.map(|at| at.saturating_add(spec.policy.delay).unwrap_or(at));
        let is_due = spec.schedule.is_some();
        let state = match () {
            () if job.paused => "Paused",
            () if spec.suspended => "Suspended",
            () if !is_due && spec.depends_on.is_empty() => "OnRequest",
            () if is_due && next.is_none() => "Finished",
            () => "Scheduled",
        };
        let last = runs.all().max().and_then(|id| Some((id, self.model.state.run(id)?)));
        let mut last_items = BTreeMap::new();
        if let Some((id, run)) = last.as_ref().filter(|(_, run)| run.part.is_some()) {
            let all = runs.all().filter_map(|other| Some((other, self.model.state.run(other)?)));
            for (_, item) in all.filter(|(other, it)| it.batch(*other) == run.batch(*id)) {
                *last_items.entry(state_name(&item)).or_default() += 1;
            }
        }
        Some(JobStatus {
            name: name.to_owned(),
            schedule: spec.schedule.clone(),
            time_zone: spec.zone.iana_name().unwrap_or("UTC").to_owned(),
            depends_on: spec.depends_on.iter().map(|on| on.to_string()).collect(),
            state: state.into(),
            next: next.filter(|_| state == "Scheduled").map(|at| at.to_string()),
            active: runs.active.len() + self.tasks_behind_head(name),
            last: last.map(|(id, run)| self.run_status(id, &run)),
            last_items,
            reason: self.reason(spec, &job).or_else(|| describe_backfill(&self.model, &spec.name)),
            parameters: masked_variables(&spec.parameters),
            tasks: self
                .model
                .state
                .tasks()
                .of(name)
                .map(|it| TaskCounts::of(name, it, &self.model.index)),
        })
    }

    fn no_worker_reason(&self, spec: &JobSpec) -> &'static str {
        if self.is_copy { NO_SCHEDULER } else { no_worker_for(spec) }
    }

    /// Explains why the job's runs do not start, or why the latest one was dropped.
    pub(super) fn reason(&self, spec: &JobSpec, job: &JobRecord) -> Option<String> {
        let (name, runs) = (&spec.name, self.model.state.runs_of(&spec.name));
        if !self.workers.can(kind(spec)) {
            return Some(self.no_worker_reason(spec).into());
        }
        if job.paused {
            return Some(format!("paused; `corelane job resume {name}` continues it"));
        }
        if spec.suspended {
            return Some("its document says suspend: true; change it to false".into());
        }
        let waiting = runs.active.iter().filter_map(|id| Some((*id, self.model.state.run(*id)?)));
        let mut waiting = waiting.filter(|(_, run)| matches!(run.phase, Phase::Waiting(_)));
        if let Some((id, run)) = waiting.next() {
            let later = match spec.policy.missed {
                _ if !self.held.contains(name) || run.cause != Cause::Schedule || !is_new(&run) => {
                    ""
                }
                MissedRuns::All => "; those due since start after it (missedRuns: all)",
                MissedRuns::Latest | MissedRuns::Skip => {
                    "; once there is a place, only the latest due run starts (missedRuns)"
                }
            };
            return Some(format!("run {} waits: {}{later}", id.0, self.waiting_reason(id, &run)));
        }
        if let Some(active) = runs.active.first().filter(|_| self.held.contains(name)) {
            let reason = "is active (concurrencyPolicy: Forbid)";
            return Some(format!("a run is due and waits: run {} {reason}", active.0));
        }
        if spec.schedule.is_some() && self.awaits_restart(spec, runs.active.len() as u32) {
            let reason = "the scheduling node is draining (concurrencyPolicy: Replace)";
            return Some(format!("the active run is not replaced while {reason}"));
        }
        if spec.schedule.is_some() && super::held_schedules::is_ahead(job, self.clock) {
            let at = whole_seconds(job.decided);
            return Some(format!(
                "the clock was set back: what was due until {at} has had its turn already"
            ));
        }
        let upstream = spec.depends_on.iter().filter_map(|on| {
            let active = self.model.state.runs_of(on).active.first()?;
            Some(format!("run {} of {on} has not ended", active.0))
        });
        if let Some(reason) = upstream.into_iter().next() {
            return Some(reason);
        }
        let started = runs.all().filter_map(|id| self.model.state.run(id));
        let latest = started.map(|run| run.scheduled).max();
        let dropped = job.dropped.filter(|dropped| latest.is_none_or(|run| run < dropped.at))?;
        let at = whole_seconds(dropped.at);
        Some(match dropped.reason {
            // A restore stores this reason too, since earlier releases know no other one.
            Dropped::TooLate if spec.policy.longest_wait().is_none() => {
                format!(
                    "runs due before {at} were left out, as by a restore; `job backfill` starts them"
                )
            }
            Dropped::TooLate => format!(
                "runs due before {at} were left out: it was too late for them (missedRuns, \
                 startingDeadlineSeconds)"
            ),
            Dropped::Superseded => format!(
                "runs due before {at} were left out: only the latest one starts (missedRuns: latest)"
            ),
            Dropped::StillActive => format!(
                "the run due at {at} was left out: another one was active (concurrencyPolicy: Forbid)"
            ),
        })
    }

    pub(super) fn waiting_reason(&self, id: RunId, run: &Run) -> String {
        let Some((known, job)) = self.model.known(&run.job).zip(self.model.state.job(&run.job))
        else {
            return "its job is not in the configuration".into();
        };
        let spec = &known.spec;
        let batch = |id: RunId| self.model.state.run(id).map(|run| run.batch(id));
        let running = self.model.index.running_batches(&run.job).next();
        let mut ahead = self.slots.next_in_turn(&self.model, &run.job).into_iter().chain(running);
        let first = ahead.find(|other| batch(*other).or(Some(*other)) != batch(id));
        if let Some(first) = first
            && spec.policy.concurrency != ConcurrencyPolicy::Allow
        {
            let policy = spec.policy.concurrency;
            return format!("run {} is active (concurrencyPolicy: {policy:?})", first.0);
        }
        if let Some(stopping) =
            self.slots.stopping_run(&run.job).filter(|_| !self.slots.has_turn(&self.model, id, run))
        {
            return format!("run {} of the deleted job has not ended yet", stopping.0);
        }
        if run.obeys_pauses() && (job.paused || spec.suspended) {
            return "the job is paused or suspended".into();
        }
        if let Some(reason) = missing_run_reason(&self.model, run, spec)
            .or_else(|| self.workspaces.restart_reason(&self.model, id))
        {
            return reason;
        }
        if !self.workers.can(kind(spec)) {
            return self.no_worker_reason(spec).into();
        }
        match run.phase {
            Phase::Waiting(at) if at > self.clock && spec.check_interval().is_some() => {
                format!("the next check comes at {} (waitFor): {}", whole_seconds(at), run.detail)
            }
            Phase::Waiting(at) if at > self.clock && run.failures == 0 && run.tries.is_some() => {
                format!("it is repeated at {}: {}", whole_seconds(at), run.detail)
            }
            Phase::Waiting(at) if at > self.clock && run.failures > 0 => {
                let at = whole_seconds(at);
                let attempt = run.tries.map_or(0, |tries| tries.count) + 1;
                format!("try {attempt} comes at {at}: {}", run.detail)
            }
            Phase::Waiting(at) if at > self.clock && run.task.is_some() => {
                format!("it is due at {}", whole_seconds(at))
            }
            _ if run.task.is_some() && self.is_queue_held(&run.job) => HELD.into(),
            _ => {
                let pause = self.queues.paused_until(&run.job, self.clock);
                if let Some(end) = pause.filter(|_| run.task.is_some()) {
                    let end = whole_seconds(end);
                    return format!(
                        "the handler has throttled the queue until {end}; `job retry` ends that"
                    );
                }

                if run.task.is_some() && self.is_at_overload_limit(&run.job) {
                    return "the queue is limited, since it has overloaded its handler".into();
                }

                let is_paced = run.task.is_some() && spec.queue.interval.is_some();
                let reason = self.workers.why_full(
                    &self.workspaces.need(&self.model, id, run, spec),
                    spec.placement.priority,
                );
                self.slots
                    .no_slot_reason(&self.model, id, run)
                    .or(reason)
                    .or_else(|| is_paced.then(|| "it waits for its turn (queue.rate)".into()))
                    .unwrap_or_else(|| "it starts now".into())
            }
        }
    }

    pub(super) fn run_status(&self, id: RunId, run: &Run) -> RunStatus {
        let (ended, detail) = match run.phase {
            Phase::Waiting(_) => (None, self.waiting_reason(id, run)),
            Phase::Running if run.cancelled => (None, run.detail.clone()),
            Phase::Running => (None, String::new()),
            Phase::Ended(_, at) => (Some(at), run.detail.clone()),
        };
        let cause = match run.cause {
            _ if run.task.is_some() => "task".into(),
            Cause::Schedule => "schedule".into(),
            Cause::Request => "request".into(),
            Cause::Backfill => "backfill".into(),
            Cause::After(first) => format!("after {}", first.0),
        };
        let late = run.tries.filter(|_| run.cause == Cause::Schedule);
        let late = late.map(|tries| {
            let delay = self.model.jobs.outline(&run.job).map(|job| job.delay).unwrap_or_default();
            tries
                .first
                .duration_since(run.scheduled)
                .saturating_sub(delay)
                .max(SignedDuration::ZERO)
        });
        let latest = run.tries.filter(|tries| tries.count > 1);
        RunStatus {
            run: id.0,
            job: run.job.to_string(),
            scheduled: run.scheduled.to_string(),
            cause,
            state: state_name(run),
            tries: run.tries.map_or(0, |tries| tries.count),
            started: run.tries.map(|tries| tries.first.to_string()),
            latest_started: latest.map(|tries| tries.latest.to_string()),
            ended: ended.map(|at| at.to_string()),
            late_ms: late.map(|late| i64::try_from(late.as_millis()).unwrap_or(i64::MAX)),
            fencing_token: run.token.map(|token| token.0),
            detail,
            node: Some(run.worker().0).filter(|node| *node > 0),
            item: run.part.as_ref().map(|part| part.item.clone()),
            parameters: masked_variables(requested_parameters(&self.model, id, run)),
            values: run.result.as_ref().map(|it| masked_variables(&it.values)).unwrap_or_default(),
            pipeline: self
                .model
                .pipeline(id)
                .filter(|it| it.root.job == run.job)
                .map(|it| it.status()),
            task: run.task.as_deref().filter(|id| !id.is_empty()).map(Into::into),
            body: None,
        }
    }
}

/// The name of a run's state, for [`RunStatus::state`].
pub(super) fn state_name(run: &Run) -> String {
    match run.phase {
        Phase::Waiting(_) => "Waiting".into(),
        Phase::Running if run.cancelled => "Ending".into(),
        Phase::Running => "Running".into(),
        Phase::Ended(ending, _) => format!("{ending:?}"),
    }
}

/// Rounds up to a whole second, so that "before this time" stays true in messages.
fn whole_seconds(at: Timestamp) -> Timestamp {
    let second = at.as_second() + i64::from(at.subsec_nanosecond() > 0);
    Timestamp::from_second(second).unwrap_or(at)
}
