//! Exports how far each schedule has come, and the unfinished runs, for a backup. Decides which of
//! the runs since then a restore starts.
//!
//! ```text
//! Schedules of each page --> the documents and the keys are restored --> Unfinished of each page
//! ```
//!
//! A restore cannot know what has run after the backup. So only a job that may run twice continues
//! from there, and only on request. The other jobs continue from the restore, which names the gap.

use std::collections::{BTreeMap, BTreeSet};

use documents::job_index::Jobs;
use documents::schedule::{ConcurrencyPolicy, Dropped, JobName, Variables};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use super::missed::is_new;
use super::model::Model;
use crate::calls::JobError;
use crate::finished_spans::Span;
use crate::schedule_history::{parse_source, source_of};
use crate::state::{Cause, Change, DroppedRun, Ending, JobRecord, State, instant};
use crate::tasks::memory::NoRoomToRestore;

/// Number of jobs that one page examines. The scheduler does nothing else meanwhile.
const PAGE_JOBS: usize = 2_000;
/// Size of the unfinished runs from which a further page begins, so that each fits into a request.
const PAGE_RUN_BYTES: usize = 2 << 20;
/// The size of an unfinished run without its parameters.
const RUN_BYTES: usize = 128;
/// The memory that restored records and runs take for each byte of their page.
const BYTES_PER_PAGE_BYTE: usize = 2;

/// The status message of a run that was unfinished.
const INTERRUPTED: &str = "it was unfinished during the backup";

/// A job in a page. This is a stored format (docs/internals/storage-format.md).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedJob {
    job: JobName,
    record: JobRecord,
    /// The result of [`source_of`], since the documents are restored later.
    schedule: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    suspended: bool,
    /// Whether the job, or a step of its graph, has `delivery: atMostOnce`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    at_most_once: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unfinished: Vec<SavedRun>,
    /// Whether an earlier page has the job, so that this entry only adds unfinished runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    continued: bool,
}

/// An unfinished run. It stands for all of its items and later steps.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedRun {
    #[serde(with = "instant")]
    scheduled: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none", with = "instant::optional")]
    after: Option<Timestamp>,
    cause: Cause,
    has_started: bool,
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    parameters: Variables,
}

/// A part of the schedules and unfinished runs of all jobs.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ExportedRuns {
    /// A line of JSON for each page. Empty if these jobs have nothing to restore.
    pub page: String,
    /// The job after which the next page begins, if there may be one.
    pub next: Option<String>,
    /// Why the page may be old: it comes from a node's own copy of the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
}

/// A step of restoring the schedules and runs of a backup. Each may be repeated.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum RunRestoreStep {
    /// Sets the time from which each schedule continues. Send it before the documents.
    Schedules {
        /// A line of the export's `page`.
        page: String,
        /// Whether the jobs that may run twice continue from the backup.
        continues: bool,
        /// Whether the documents follow. Otherwise jobs without one are left out.
        expects_documents: bool,
    },
    /// Adds the runs that were unfinished. Send it after the documents.
    Unfinished {
        /// A line of the export's `page`.
        page: String,
    },
}

/// The result of a [`RunRestoreStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredRuns {
    /// The jobs that leave out runs.
    pub skipped: Vec<SkippedRuns>,
    /// The number of unfinished runs that the page has, or for `unfinished` that were added.
    pub unfinished: usize,
}

/// The runs of one job that a restore does not start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SkippedRuns {
    /// The name of the job.
    pub job: String,
    /// The first scheduled time that is skipped, if there is one.
    pub from: Option<String>,
    /// The end of the skipped period.
    pub to: String,
    /// The number of skipped runs that users had requested.
    pub requested: usize,
}

/// Why a [`RunRestoreStep`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum RunRestoreError {
    /// The page is not what an export writes.
    #[error("the runs of the backup are damaged, or from a later release: {0}")]
    Damaged(#[from] serde_json::Error),
    /// The page does not fit. It can be sent again later.
    #[error(transparent)]
    NoRoom(#[from] NoRoomToRestore),
}

impl From<RunRestoreError> for JobError {
    fn from(error: RunRestoreError) -> Self {
        Self { status: 409, message: error.to_string() }
    }
}

/// The pages for a backup that has only documents: each schedule has come as far as `at_ms`.
#[must_use]
pub fn assumed_runs(jobs: Jobs, paused: &BTreeSet<JobName>, at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let mut scheduler = Scheduler::new(State::default(), jobs, 1, at.unwrap_or_default());
    paused.iter().for_each(|job| scheduler.record(Change::Pause(job.clone())));

    let mut pages = String::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let exported = scheduler.export_runs(&after);
        if !exported.page.is_empty() {
            pages.extend([&exported.page, "\n"]);
        }
        next = exported.next;
    }
    pages
}

/// `None` for a job with neither a schedule nor an unfinished run.
fn save_job(model: &Model, name: &str) -> Option<SavedJob> {
    let job = JobName::from(name);
    let outline = model.jobs.outline(name)?;
    let unfinished = unfinished_runs(model, &job);
    if outline.schedule.is_none() && unfinished.is_empty() {
        return None;
    }

    let mut later_steps = model.graphs.steps_of(&job).iter().filter(|step| **step != job);
    let at_most_once = outline.is_at_most_once
        || later_steps.any(|step| model.jobs.outline(step).is_none_or(|it| it.is_at_most_once));

    let mut record = model.state.job(name)?;
    for run in &unfinished {
        if let Some(after) = run.after {
            record.mark_missing(Span { after, until: run.scheduled });
        }
    }

    Some(SavedJob {
        record,
        schedule: source_of(&outline.zone, outline.schedule.as_deref()),
        suspended: outline.is_suspended,
        job: job.clone(),
        at_most_once,
        unfinished,
        continued: false,
    })
}

fn unfinished_runs(model: &Model, job: &JobName) -> Vec<SavedRun> {
    let runs = model.state.runs_of(job);
    // The first step of an unfinished graph may have ended.
    let ended = runs.ended.iter().filter(|_| model.graphs.of_job(job).is_some());

    let mut by_batch = BTreeMap::new();
    for &id in runs.active.iter().chain(ended) {
        let Some(run) = model.state.run(id) else { continue };
        let is_own = run.task.is_none() && !matches!(run.cause, Cause::After(_));
        let is_cancelled = run.cancelled || run.is_pipeline_cancelled();
        if !is_own || is_cancelled || run.ending().is_some() && !run.open {
            continue;
        }

        let first = model.state.run(run.batch(id));
        by_batch.entry(run.batch(id)).or_insert_with(|| SavedRun {
            scheduled: run.scheduled,
            after: run.after,
            cause: run.cause,
            has_started: first.as_ref().is_none_or(|first| !is_new(first)),
            parameters: first.map(|first| first.parameters.clone()).unwrap_or_default(),
        });
    }
    by_batch.into_values().collect()
}

/// Divides jobs into pages. A job with many unfinished runs is on several, each with some of them.
fn paginate(jobs: impl Iterator<Item = SavedJob>) -> Vec<Vec<SavedJob>> {
    let mut pages = Vec::new();
    let mut page = Vec::new();
    let mut bytes = 0;

    for mut job in jobs {
        for run in std::mem::take(&mut job.unfinished) {
            // Equal requests stay together, since a restore counts them.
            let is_new_time = job.unfinished.last().is_none_or(|it| it.scheduled != run.scheduled);
            if bytes >= PAGE_RUN_BYTES && is_new_time {
                if !job.unfinished.is_empty() {
                    let unfinished = std::mem::take(&mut job.unfinished);
                    page.push(SavedJob { unfinished, ..job.clone() });
                    job.continued = true;
                }
                pages.push(std::mem::take(&mut page));
                bytes = 0;
            }

            let parameters = run.parameters.iter().map(|(name, value)| name.len() + value.len());
            bytes += RUN_BYTES + parameters.sum::<usize>();
            job.unfinished.push(run);
        }
        page.push(job);
    }

    pages.extend(Some(page).filter(|page| !page.is_empty()));
    pages
}

impl SavedJob {
    /// The unfinished runs that `state` neither has nor has had.
    fn missing_runs(&self, state: &State) -> Vec<&SavedRun> {
        if self.unfinished.is_empty() {
            return Vec::new();
        }

        // Requests that arrive together can be equal, so each run of `state` stands for only one.
        let mut requests = BTreeMap::<_, usize>::new();
        for id in state.runs_of(&self.job).all() {
            if let Some(run) = state.run(id).filter(|run| run.batch(id) == id) {
                *requests.entry((run.scheduled, run.parameters.clone())).or_default() += 1;
            }
        }

        let record = state.job(&self.job);
        let is_missing = |run: &&SavedRun| {
            if run.after.is_some() {
                return record.as_ref().is_none_or(|it| it.done.around(run.scheduled).is_none());
            }

            let count = requests.entry((run.scheduled, run.parameters.clone())).or_default();
            let is_missing = *count == 0;
            *count = count.saturating_sub(1);
            is_missing
        };
        self.unfinished.iter().filter(is_missing).collect()
    }

    /// The first scheduled time that the backup has not decided, unless it is after `until`.
    fn first_undecided(&self, until: Timestamp) -> Option<Timestamp> {
        if self.record.paused || self.suspended {
            return None;
        }

        let (schedule, zone) = parse_source(&self.schedule, &self.job, self.record.since)?;
        schedule.next(&zone, self.record.decided).filter(|at| *at <= until)
    }

    /// The gap that an earlier restore has left in the record `own`, unless it was filled since.
    fn remaining_gap(&self, own: &JobRecord) -> Option<SkippedRuns> {
        let end = own.dropped.filter(|dropped| dropped.reason == Dropped::TooLate)?.at;
        let missed = self.first_undecided(end).filter(|at| own.done.around(*at).is_none());
        skipped_runs(&self.job, &[], missed, end)
    }
}

/// Names the unfinished runs `lost`, and the scheduled times from `missed` to `end`.
fn skipped_runs(
    job: &str,
    lost: &[&SavedRun],
    missed: Option<Timestamp>,
    end: Timestamp,
) -> Option<SkippedRuns> {
    let scheduled = lost.iter().filter(|run| run.cause != Cause::Request);
    let from = scheduled.map(|run| run.scheduled).chain(missed).min();
    let requested = lost.iter().filter(|run| run.cause == Cause::Request).count();

    (from.is_some() || requested > 0).then(|| SkippedRuns {
        job: job.into(),
        from: from.map(|at| at.to_string()),
        to: format!("{end:.0}"),
        requested,
    })
}

impl Scheduler {
    /// The pages of the next jobs after the job `after`.
    #[must_use]
    pub fn export_runs(&self, after: &str) -> ExportedRuns {
        let names: Vec<&str> = self.model.jobs.names_after(after).take(PAGE_JOBS).collect();
        let pages = paginate(names.iter().filter_map(|name| save_job(&self.model, name)));

        // Cannot fail: all keys are strings.
        let lines = Vec::from_iter(pages.iter().filter_map(|it| serde_json::to_string(it).ok()));
        let next = names.get(PAGE_JOBS - 1).map(|last| (*last).to_owned());
        ExportedRuns { page: lines.join("\n"), next, stale: None }
    }

    /// Carries out a step of restoring the schedules and runs of a backup.
    ///
    /// # Errors
    /// When the page does not decode, or does not fit into a member's memory.
    pub fn restore_runs(
        &mut self,
        step: &RunRestoreStep,
        now: Timestamp,
    ) -> Result<RestoredRuns, RunRestoreError> {
        let (RunRestoreStep::Schedules { page, .. } | RunRestoreStep::Unfinished { page }) = step;
        let used = self.model.state.tasks().usage();
        let added = BYTES_PER_PAGE_BYTE * page.len();
        self.memory_limits.admit_restore(used, added)?;
        self.commit_room.admit(added).map_err(|_| NoRoomToRestore::Scheduler)?;

        let mut restored = RestoredRuns::default();
        for saved in serde_json::from_str::<Vec<SavedJob>>(page)? {
            match *step {
                RunRestoreStep::Schedules { continues, expects_documents, .. } => {
                    restored.unfinished += saved.unfinished.len();
                    if expects_documents || self.model.jobs.contains(&saved.job) {
                        restored.skipped.extend(self.restore_schedule(saved, continues, now));
                    }
                }
                RunRestoreStep::Unfinished { .. } => {
                    let mut lost = Vec::new();
                    for run in saved.missing_runs(&self.model.state) {
                        match self.restore_run(&saved, run, now) {
                            true => restored.unfinished += 1,
                            false => lost.push(run),
                        }
                    }
                    restored.skipped.extend(skipped_runs(&saved.job, &lost, None, now));
                }
            }
        }
        Ok(restored)
    }

    fn restore_schedule(
        &mut self,
        saved: SavedJob,
        may_continue: bool,
        now: Timestamp,
    ) -> Option<SkippedRuns> {
        if saved.continued {
            let lost = Vec::from_iter(saved.unfinished.iter().filter(|_| !may_continue));
            return skipped_runs(&saved.job, &lost, None, now);
        }

        let state = &self.model.state;
        let has_document = self.model.jobs.contains(&saved.job);
        // An absent job without runs is the leftover of a restore that has failed.
        let has_history = has_document || state.runs_of(&saved.job).all().next().is_some();
        let own = state.job(&saved.job).filter(|_| has_history);

        // This cluster knows better if it has followed the schedule itself, or has another one.
        if let Some(own) = &own {
            if own.expression != saved.record.expression {
                return None;
            }
            if own.since <= saved.record.decided {
                return saved.remaining_gap(own);
            }
        }

        // A node with `--config` has followed the schedule since its start.
        let gap_end = own.as_ref().map_or(now, |own| own.since);
        let continues = may_continue && !saved.at_most_once;
        let missed = saved.first_undecided(gap_end).filter(|_| !continues);

        let SavedJob { job, mut record, unfinished, .. } = saved;
        if !continues {
            record.decided = record.decided.max(own.as_ref().map_or(now, |own| own.decided));
        }
        if missed.is_some() {
            record.dropped =
                Some(DroppedRun { at: gap_end, reason: Dropped::TooLate, starved: None });
        }
        if let Some(own) = own {
            record.paused |= own.paused;
            own.done.0.into_iter().for_each(|span| record.done.add(span));
        }

        record.absent_hours = (!has_document).then_some(0);
        self.record(Change::Job(job.clone(), record));
        if has_document {
            // The parsed schedule of `@every` counts from the record's `since`.
            self.model.known.get_mut().forget(&job);
            self.recheck(&job);
        } else {
            self.pending_restore.expect_documents(now);
        }

        let lost = Vec::from_iter(unfinished.iter().filter(|_| !may_continue));
        skipped_runs(&job, &lost, missed, gap_end)
    }

    /// Adds an unfinished run, unless its job is missing or has replaced it. Returns whether it did.
    fn restore_run(&mut self, saved: &SavedJob, run: &SavedRun, now: Timestamp) -> bool {
        let SavedRun { scheduled, after, cause, .. } = *run;
        let job = &saved.job;
        let state = &self.model.state;
        let Some((known, _)) = self.model.known(job).zip(state.job(job)) else { return false };

        let is_replaced = known.spec.policy.concurrency == ConcurrencyPolicy::Replace
            && !state.runs_of(job).active.is_empty();
        if is_replaced || matches!(cause, Cause::After(_)) {
            return false;
        }

        let first = state.next_run();
        if saved.at_most_once {
            let job = job.clone();
            let create = Change::Create {
                run: first,
                job,
                scheduled,
                cause,
                open: false,
                part: None,
                after,
            };
            self.record(create);
        } else {
            self.create(job, scheduled, after, cause, now);
        }
        if !run.parameters.is_empty() {
            self.record(Change::Parameters(first, run.parameters.clone()));
        }

        if saved.at_most_once {
            self.end(first, Ending::Unknown, INTERRUPTED.into(), now);
        } else if run.has_started {
            // As after a restart, `missedRuns` does not apply to a run that has started.
            self.record(Change::Retry {
                run: first,
                at: now,
                failures: 0,
                detail: INTERRUPTED.into(),
            });
        }
        true
    }
}
