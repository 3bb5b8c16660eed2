//! What people ask of a scheduler. Refusals say what to do.

use std::collections::HashSet;

use jiff::civil::DateTime;
use jiff::{SignedDuration, Timestamp};

use super::graphs::Again;
use super::workers::kind;
use super::{RunStatus, Scheduler};
use crate::jobs::state::{Cause, Change, Ending, RunId};
use crate::jobs::submissions::Submission;
use crate::schedule::{ConcurrencyPolicy, JobName, JobSpec, Outcome, instant};
use crate::suggest::hint;

/// Runs that one backfill may ask for.
const MOST_BACKFILLED: usize = 10_000;
/// Names that a suggestion looks at.
const MOST_COMPARED: usize = 100_000;

/// A request names a job that does not exist.
#[derive(Debug, thiserror::Error)]
#[error("there is no job '{}'{hint}", name.escape_debug())]
pub struct UnknownJob {
    name: String,
    hint: String,
}

impl From<UnknownJob> for String {
    fn from(error: UnknownJob) -> Self {
        error.to_string()
    }
}

impl Scheduler {
    /// Starts a run now, whatever the schedule says; one for each item of the job. Returns the first.
    ///
    /// # Errors
    /// Why not.
    pub fn run(&mut self, job: &str, now: Timestamp) -> Result<RunId, String> {
        let name = self.name(job)?;
        self.ensure_place(&name)?;
        let run = self.create(&name, now, None, Cause::Request, now);
        Ok(run)
    }

    /// Starts a run that has failed once more. In a graph: all steps that have failed, and then those after them.
    /// Returns a run that starts, this one if it is among them.
    ///
    /// # Errors
    /// Why not.
    pub fn run_again(&mut self, id: RunId, now: Timestamp) -> Result<RunId, String> {
        let run = self.state.run(id).ok_or_else(|| no_run(id))?;
        let (first, job) = (run.graph(id), run.job.clone());
        let ending = run.ending().ok_or_else(|| format!("run {} has not ended", id.0))?;
        let Again { mut failed, mut later } = self.again(first);
        let is_alone = ending.outcome() == Outcome::Failed
            && !failed.iter().chain(&later).any(|other| *other == id);
        if is_alone {
            (failed, later) = (vec![id], Vec::new());
        }
        let same = failed.iter().find(|other| **other == id);
        let Some(start) = same.or(failed.first()).copied() else {
            let what = match ending {
                Ending::Succeeded => "has succeeded",
                _ => "was left out, and no failed run of its graph is in the history",
            };
            return Err(format!("run {} {what}; `corelane job run {job}` starts another", id.0));
        };
        if !is_alone {
            self.record(Change::Open(first, true));
        }
        for id in later {
            self.discard(id);
            self.record(Change::Forget(id));
        }
        for id in failed {
            let detail = "asked for once more".into();
            self.record(Change::Retry { run: id, at: now, failures: 0, detail });
            let job = self.state.run(id).map(|run| run.job.clone());
            job.iter().for_each(|job| self.has_changed(job));
            self.enqueue(id);
        }
        Ok(start)
    }

    /// Starts the runs of a range that there are none of: `from` and `to` included.
    ///
    /// # Errors
    /// Why not.
    pub fn backfill(
        &mut self,
        job: &str,
        (from, to): (Timestamp, Timestamp),
        now: Timestamp,
    ) -> Result<Vec<RunId>, String> {
        let name = self.name(job)?;
        self.ensure_place(&name)?;
        let known = self.known(&name).ok_or_else(|| format!("there is no job {name}"))?;
        let (spec, schedule) = (&known.spec, known.schedule);
        let schedule = schedule.ok_or_else(|| match spec.depends_on.is_empty() {
            true => format!("{name} has no schedule; `corelane job run {name}` starts it"),
            false => format!(
                "{name} has no schedule: it follows others, and runs with the first of them"
            ),
        })?;
        // The range may be from before there was the job.
        let schedule = schedule.since_before(from);
        if spec.policy.concurrency == ConcurrencyPolicy::Replace {
            return Err(format!(
                "{name} has concurrencyPolicy: Replace: each run would end the last"
            ));
        }
        if to > now {
            return Err(format!("expected a range in the past, not until {to}"));
        }
        if from > to {
            return Err(format!("expected a range that ends after it begins, not {from} to {to}"));
        }
        self.forget_cancelled_backfills(&name, (from, to));
        let there = self.state.runs_of(&name).all().filter_map(|run| self.state.run(run));
        let there: HashSet<Timestamp> = there.map(|run| run.scheduled).collect();
        let done = self.state.job(&name).map(|job| job.done).unwrap_or_default();
        let most = MOST_BACKFILLED / self.runs_per_instant(spec);
        let mut last = from.saturating_sub(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MIN);
        let mut due = Vec::new();
        while let Some(at) = schedule.next(&spec.zone, last).filter(|at| *at <= to) {
            // All at once: there may be millions.
            if let Some(span) = done.around(at) {
                last = span.until;
                continue;
            }
            if !there.contains(&at) {
                due.push((last, at));
            }
            if due.len() > most {
                return Err(format!("more than {MOST_BACKFILLED} runs: choose a shorter range"));
            }
            last = at;
        }
        let first = self.state.next_run();
        for (last, at) in due {
            self.create(&name, at, Some(last), Cause::Backfill, now);
        }
        Ok(self.runs_since(first))
    }

    /// All runs from this number on: those that a request has made.
    pub(in crate::jobs) fn runs_since(&self, first: RunId) -> Vec<RunId> {
        (first.0..self.state.next_run().0).map(RunId).collect()
    }

    /// Has nothing of a job be due until it is resumed, or resumes it.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn pause(&mut self, job: &str, paused: bool) -> Result<(), String> {
        let name = self.name(job)?;
        if self.state.job(&name).is_some_and(|job| job.paused != paused) {
            let change = if paused { Change::Pause } else { Change::Resume };
            self.record(change(name.clone()));
            self.look_at(&name);
            self.look_again();
        }
        Ok(())
    }

    /// Remembers the response to a request with an idempotency key.
    pub(in crate::jobs) fn remember(&mut self, submission: Submission) {
        self.record(Change::Submission(submission));
    }

    /// Ends a run.
    ///
    /// # Errors
    /// Why not.
    pub fn cancel(&mut self, id: RunId, now: Timestamp) -> Result<(), String> {
        let run = self.state.run(id).ok_or_else(|| no_run(id))?;
        if let Some(ending) = run.ending() {
            return Err(format!("run {} has ended already: {ending:?}", id.0));
        }
        self.stop(id, "cancelled on request".into(), now);
        Ok(())
    }

    /// An instant as somebody writes it for a job: a time without an offset is that of its zone.
    ///
    /// # Errors
    /// What was expected.
    pub fn instant(&self, job: &str, text: &str) -> Result<Timestamp, String> {
        let name = self.name(job)?;
        let known = self.known(&name);
        known.and_then(|known| instant(text.trim(), &known.spec.zone)).ok_or_else(|| {
            let shown = text.escape_debug();
            format!("expected an instant, as in 2027-01-01T00:00:00Z, not '{shown}'")
        })
    }

    /// The end of a range: a day without a time is all of it, as far as it has come.
    ///
    /// # Errors
    /// What was expected.
    pub fn last_instant(&self, job: &str, text: &str, now: Timestamp) -> Result<Timestamp, String> {
        let begin = self.instant(job, text)?;
        let is_day = text.trim().bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        if begin > now || !is_day {
            return Ok(begin);
        }
        let tomorrow = text.trim().parse::<DateTime>().and_then(|day| day.tomorrow());
        let next = self.instant(job, &tomorrow.map_err(|error| error.to_string())?.to_string())?;
        Ok(next.saturating_sub(SignedDuration::from_nanos(1)).unwrap_or(next).min(now))
    }

    /// The runs of one job, the newest first.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn runs_of(&self, job: &str) -> Result<Vec<RunStatus>, String> {
        Ok(self.run_list(Some(&self.name(job)?)))
    }

    /// The name of a job that there is.
    pub(super) fn name(&self, job: &str) -> Result<JobName, UnknownJob> {
        let job = job.strip_prefix("default/").unwrap_or(job);
        if self.jobs.contains(job) {
            return Ok(job.into());
        }
        let names = self.jobs.names().take(MOST_COMPARED);
        Err(UnknownJob { name: job.into(), hint: hint(job, names) })
    }

    fn ensure_place(&self, job: &JobName) -> Result<(), String> {
        let has_none = |spec: &JobSpec| !self.workers.can(kind(spec));
        let is_missing = |pool: &&JobName| !self.jobs.context().pools.contains_key(*pool);
        let known = self.known(job);
        if let Some(pool) =
            known.as_ref().and_then(|it| it.spec.active.pool.as_ref()).filter(is_missing)
        {
            return Err(format!("{job} needs the JobPool {pool}, which does not exist"));
        }
        match known {
            Some(known) if has_none(&known.spec) => {
                Err(format!("{job} is a command, and {}", super::reasons::NO_WORKER))
            }
            _ => Ok(()),
        }
    }
}

fn no_run(id: RunId) -> String {
    format!("there is no run {}; `corelane job runs` lists them", id.0)
}
