//! The due times that a follower precomputes in case it becomes the scheduler.
//!
//! Computing them for a million jobs takes seconds, during which no run would start.

use std::ops::Deref;

use documents::job_index::Jobs;
use documents::resources::JobDifference;
use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

use super::held_schedules::is_ahead;
use super::timetable::Timetable;
use super::{BACK, next_check};
use crate::job_state::Documents;
use crate::state::{JobRecord, State};

/// How long after a job's due time a Raft follower waits before it recomputes the job's next due
/// time. By then the leader has normally committed the start or skip of the run.
const DECIDED: SignedDuration = SignedDuration::from_secs(2);
/// Number of jobs that are read at a time while the replicated job state is locked.
const STEP: usize = 250;
/// Number of due jobs that a follower may re-read each time it updates its precomputed due times,
/// in addition to one per newly created run. Paused jobs stay due, so without a limit each update
/// would read them all.
const EXTRA_READS: usize = 2_000;
const MAX_READS: usize = 200_000;

/// A follower's copy of the jobs and their due times, precomputed so that it can take over as
/// scheduler quickly.
#[derive(Clone, Debug, Default)]
pub(crate) struct Standby {
    pub(crate) jobs: Jobs,
    /// The revision of the configuration that has these jobs.
    pub(crate) revision: u64,
    /// The jobs' due times, as [`crate::Scheduler`] keeps them. An entry may be too early,
    /// but never too late.
    pub(crate) timetables: [Timetable; 2],
    /// The ID that the next job run will get, as of this follower's last update from the committed
    /// state.
    next_run: u64,
    /// For each queue of due times (commands and HTTP jobs), the number of due jobs that the
    /// follower's next update may re-read.
    read_budgets: [usize; 2],
    /// The latest time that this follower's clock has shown.
    latest: Timestamp,
}

/// Like [`next_check`], but a held schedule stays due, since a user can release it at any time.
fn earliest_check(
    jobs: &Jobs,
    name: &str,
    record: Option<JobRecord>,
    now: Timestamp,
) -> Option<(usize, Timestamp)> {
    next_check(jobs, name, record.filter(|record| !is_ahead(record, now)).as_ref(), now)
}

impl Standby {
    /// Starts over if the clock was set back. Entries that were made while it was ahead would be
    /// too late by the same amount.
    fn follow_clock(&mut self, now: Timestamp) {
        if self.latest.duration_since(now) > BACK {
            *self = Self::default();
        }
        self.latest = self.latest.max(now);
    }

    /// Updates the precomputed due times for new and edited jobs.
    pub(crate) fn follow_documents(&mut self, new: Documents, state: &State, now: Timestamp) {
        self.follow_clock(now);
        let Documents { jobs, revision } = new;
        let mut checks = [Vec::new(), Vec::new()];
        jobs.compare(&self.jobs, |name, difference| {
            let next = match difference {
                JobDifference::Changed => earliest_check(&jobs, name, state.job(name), now),
                JobDifference::Removed => None,
            };
            next.into_iter().for_each(|(kind, at)| checks[kind].push((at, name)));
        });
        let tables = self.timetables.iter_mut().zip(checks);
        tables.for_each(|(table, checks)| table.insert_all(checks));
        (self.jobs, self.revision) = (jobs, revision);
    }

    /// Updates this follower's precomputed due times for the jobs that the leader has started. The
    /// work per call is limited in proportion to the number of new runs.
    pub(crate) fn follow_runs<S: Deref<Target = State>>(
        &mut self,
        lock_state: impl Fn() -> S,
        now: Timestamp,
    ) {
        self.follow_clock(now);
        let before = std::mem::replace(&mut self.next_run, lock_state().next_run().0);
        let earned = self.next_run.saturating_sub(before) as usize + EXTRA_READS;
        let due = now.saturating_sub(DECIDED).unwrap_or(now);
        for (kind, budget) in self.read_budgets.iter_mut().enumerate() {
            *budget = (*budget + earned).min(MAX_READS);
            let jobs = std::iter::from_fn(|| self.timetables[kind].pop(due)).take(*budget);
            let mut jobs: Vec<JobName> = jobs.collect();
            *budget -= jobs.len();
            // Both tables of jobs are sorted by name, and reading them in order misses fewer caches.
            jobs.sort_unstable();
            let mut checks = [Vec::new(), Vec::new()];
            for step in jobs.chunks(STEP) {
                let state = lock_state();
                let records: Vec<_> = step.iter().map(|job| state.job(job)).collect();
                // Unlock during the lookups: the mutex is unfair, and Raft would starve.
                drop(state);
                for (job, record) in step.iter().zip(records) {
                    // A job that is paused or not started yet is due for the next scheduler.
                    if let Some((kind, at)) = earliest_check(&self.jobs, job, record, now) {
                        checks[kind].push((at.max(now), &**job));
                    }
                }
            }
            let tables = self.timetables.iter_mut().zip(checks);
            tables.for_each(|(table, checks)| table.insert_all(checks));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change as JobChange, Effect, Ending, Offer, Scheduler, WorkerHello, WorkerId};
    use documents::Compiler;
    use documents::configuration::plan::plan_apply;
    use documents::configuration::{Change, ConfigState};
    use documents::resources::SourceText;

    fn apply(state: &mut ConfigState, text: String) -> Documents {
        let sources = [SourceText { name: "a.yaml".into(), text }];
        let plan = plan_apply(&Compiler::default(), state, &sources).expect("right documents");
        let (by, from, what) = (String::new(), String::new(), String::new());
        let (base, documents) = (state.revision(), plan.changes);
        state.write(Change { base, id: 0, at_ms: 0, by, from, what, documents }).expect("the next");
        Documents { jobs: state.documents().jobs().clone().into(), revision: state.revision() }
    }

    fn job(n: usize, schedule: &str) -> String {
        let more =
            ["", "", "timeZone: Asia/Tokyo, ", "jitter: 5m, ", "concurrencyPolicy: Forbid, "];
        let action = ["command: {argv: [a]}", "http: {url: 'http://10.0.0.7/'}"][n % 2];
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: j{n}}}\n\
             spec: {{schedule: '{schedule}', {}{action}}}\n",
            more[n % 5]
        )
    }

    fn join(scheduler: &mut Scheduler, now: Timestamp) {
        let offer = Offer { commands: 100, requests: 100, ..Offer::default() };
        scheduler.join(WorkerId(1), &WorkerHello { offer, ..WorkerHello::default() }, now);
    }

    /// Advances the scheduler to `now`, and completes nine in ten of the new attempts. Returns the
    /// changes.
    fn minute(
        scheduler: &mut Scheduler,
        now: Timestamp,
        rng: &mut fastrand::Rng,
    ) -> Vec<JobChange> {
        let mut all = Vec::new();
        while !scheduler.advance(now) {}
        let (changes, effects) = scheduler.take();
        all.extend(changes);
        for effect in effects {
            if let Effect::Launch(_, launch) = effect
                && rng.u8(..10) > 0
            {
                scheduler.report(launch.token, Ending::Succeeded, String::new(), now);
            }
        }
        all.extend(scheduler.take().0);
        all
    }

    #[test]
    #[ignore = "all: slow"]
    fn a_burst_of_runs_is_followed_as_soon_as_it_is_decided() {
        const JOBS: usize = 5 * EXTRA_READS;
        let start: Timestamp = "2027-01-01T00:00:00Z".parse().expect("an instant");
        let text = (0..JOBS).map(|n| job(n, "@every 1h")).collect();
        let documents = apply(&mut ConfigState::default(), text);
        let mut leader = Scheduler::new(State::default(), documents.jobs.clone(), 1, start);
        let mut standby = Standby::default();
        standby.follow_documents(documents, leader.state(), start);
        join(&mut leader, start);
        let due = start + SignedDuration::from_hours(1);
        while !leader.advance(due) {}
        let now = due + DECIDED;
        standby.follow_runs(|| leader.state(), due);
        standby.follow_runs(|| leader.state(), now);
        assert!(standby.timetables.iter().all(|table| table.first() > Some(due)));
    }

    #[test]
    fn a_follower_whose_clock_was_ahead_starts_runs_on_time() {
        let start: Timestamp = "2027-01-01T00:00:00Z".parse().expect("an instant");
        let documents = apply(&mut ConfigState::default(), job(0, "* * * * *"));
        let leader = Scheduler::new(State::default(), documents.jobs.clone(), 1, start);
        let mut standby = Standby::default();
        standby.follow_documents(documents.clone(), leader.state(), start);
        standby.follow_runs(|| leader.state(), start + SignedDuration::from_hours(1));
        standby.follow_documents(documents, leader.state(), start);
        let mut next = Scheduler::take_over(leader.state().clone(), standby, start);
        join(&mut next, start);
        next.advance(start + SignedDuration::from_mins(1));
        assert_eq!(next.running(), 1);
    }

    #[test]
    fn a_follower_starts_the_runs_of_a_released_schedule() {
        let start: Timestamp = "2027-01-01T00:00:00Z".parse().expect("an instant");
        let documents = apply(&mut ConfigState::default(), job(0, "* * * * *"));
        let ahead = start + SignedDuration::from_hours(9_600);
        let mut leader = Scheduler::new(State::default(), documents.jobs.clone(), 1, ahead);

        let mut standby = Standby::default();
        standby.follow_documents(documents, leader.state(), start);
        leader.release(&crate::ReleaseRequest::default(), start).expect("no job is named");

        let mut next = Scheduler::take_over(leader.state().clone(), standby, start);
        join(&mut next, start);
        next.advance(start + SignedDuration::from_mins(1));
        assert_eq!(next.running(), 1);
    }

    /// A scheduler that takes over with precomputed due times makes the same decisions as one that
    /// reads all jobs.
    #[test]
    #[ignore = "all: slow"]
    fn a_standby_takeover_makes_the_same_decisions() {
        let schedules = ["* * * * *", "*/7 * * * *", "H H * * *", "@every 90s", "0 0 30 2 *"];
        for seed in 0..6 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let mut now: Timestamp = "2027-01-01T00:00:00Z".parse().expect("an instant");
            let (mut configuration, mut agreed) = (ConfigState::default(), State::default());
            let all = (0..50).map(|n| job(n, schedules[n % 5]));
            let documents = apply(&mut configuration, all.collect());
            let (mut ready, revision) = (Standby::default(), documents.revision);
            ready.follow_documents(documents.clone(), &agreed, now);
            let mut leader = Scheduler::new(State::default(), documents.jobs, revision, now);
            join(&mut leader, now);
            for _ in 0..rng.usize(1..300) {
                now = now.saturating_add(SignedDuration::from_mins(1)).expect("a time");
                if rng.u8(..20) == 0 {
                    let text = job(rng.usize(..60), schedules[rng.usize(..5)]);
                    let documents = apply(&mut configuration, text);
                    ready.follow_documents(documents.clone(), &agreed, now);
                    leader.set_jobs(documents.jobs, documents.revision, now);
                }
                if rng.u8(..10) == 0 {
                    let name = format!("j{}", rng.usize(..50));
                    leader.pause(&name, rng.bool()).expect("there is one");
                }
                let changes = minute(&mut leader, now, rng);
                changes.into_iter().for_each(|change| agreed.apply(change));
                ready.follow_runs(|| &agreed, now);
            }
            let (jobs, revision) = (ready.jobs.clone(), ready.revision);
            let mut anew = Scheduler::new(agreed.clone(), jobs, revision, now);
            let mut next = Scheduler::take_over(agreed, ready, now);
            [&mut anew, &mut next].into_iter().for_each(|scheduler| join(scheduler, now));
            for _ in 0..200 {
                let same = fastrand::Rng::with_seed(seed);
                assert_eq!(
                    minute(&mut next, now, &mut same.clone()),
                    minute(&mut anew, now, &mut same.clone()),
                    "seed {seed} at {now}"
                );
                assert_eq!(next.state(), anew.state());
                now = now.saturating_add(SignedDuration::from_mins(1)).expect("a time");
            }
        }
    }
}
