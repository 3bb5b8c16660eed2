//! Finds the jobs that are due, and decides whether their runs start or are dropped.

use std::collections::HashSet;

use documents::job_index::{Jobs, Outline};
use documents::schedule::launch::ON_TIME;
use documents::schedule::spread::spread;
use documents::schedule::{
    ConcurrencyPolicy, Decision, Dropped, JobName, JobSpec, Launches, Schedule,
};
use jiff::{SignedDuration, Timestamp};

use super::missed::waiting_capacity;
use super::model::Model;
use super::timetable::Cursor;
use super::workers::Demand;
use super::{BUDGET, Scheduler, kind};
use crate::schedule_history::{EarlierSchedule, source_of};
use crate::state::{Change, JobRecord, WorkerId};

/// Maximum number of due jobs that [`Scheduler::waiting_for_workers`] reads.
const MAX_COUNTED_JOBS: usize = 1_000;
/// Maximum number of queue entries that it reads. Further ones count as one run each, since reading
/// a million would leave no time to start them.
const MAX_EXAMINED_RUNS: usize = 10_000;

/// Returns the index of a job's timer queue (0 for commands, 1 for HTTP) and the time at which the
/// job may next be due. That is `now` for a job without stored state (`record`). `None` if it will
/// never be due.
pub(crate) fn next_check(
    jobs: &Jobs,
    name: &str,
    record: Option<&JobRecord>,
    now: Timestamp,
) -> Option<(usize, Timestamp)> {
    let outline = jobs.outline(name)?;
    match record {
        Some(job) => next_of(&outline, name, job),
        None => Some((outline.kind, now)),
    }
}

/// Returns the index of a job's timer queue (0 for commands, 1 for HTTP) and its next due time. The
/// caller checks whether it is paused.
fn next_of(outline: &Outline<'_>, name: &str, job: &JobRecord) -> Option<(usize, Timestamp)> {
    let schedule = outline.read(name, job.since).filter(|_| !outline.is_suspended)?;
    let next = schedule.next(&outline.zone, job.decided)?;
    Some((outline.kind, next.saturating_add(outline.delay).unwrap_or(Timestamp::MAX)))
}

/// The time of an `@at` schedule, unless it is after `now`.
pub(crate) fn passed_instant(
    outline: &Outline<'_>,
    name: &str,
    now: Timestamp,
) -> Option<Timestamp> {
    // Most of a million jobs have cron fields, and need no second parse.
    outline.schedule.as_ref().filter(|text| text.contains('@'))?;
    match outline.read(name, now)? {
        Schedule::At(at) if at <= now => Some(at),
        _ => None,
    }
}

/// Logs an error for a job whose document was stored by another version and cannot be parsed.
fn complain(model: &Model, name: &str) {
    if model.jobs.contains(name) {
        tracing::error!("job {name} does not run: this version cannot read its document");
    }
}

impl Scheduler {
    /// Registers a new or edited job. Returns the index of its timer queue (0 for commands, 1 for
    /// HTTP) and when to check next whether it is due.
    pub(super) fn set_job(
        &mut self,
        name: &str,
        before: &Jobs,
        now: Timestamp,
    ) -> Option<(usize, Timestamp)> {
        self.model.known.get_mut().forget(name);
        let Some(outline) = self.model.jobs.outline(name) else {
            complain(&self.model, name);
            return None;
        };
        let expression = fingerprint(&source_of(&outline.zone, outline.schedule.as_deref()));
        let (old, expects_success) = (self.model.state.job(name), outline.expects_success);
        if let Some(job) = old.as_ref().filter(|job| job.expression == expression) {
            let next = next_of(&outline, name, job);
            self.set_success_watch(name, expects_success, now);
            return next;
        }
        // Sub-millisecond precision takes more memory and affects no decision.
        let since = Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now);
        let has_run = |at: Timestamp| {
            let mut runs =
                self.model.state.runs_of(name).all().filter_map(|id| self.model.state.run(id));
            runs.any(|run| run.scheduled == at)
                || old.as_ref().is_some_and(|it| it.done.around(at).is_some())
        };
        let since = match passed_instant(&outline, name, now).filter(|at| !has_run(*at)) {
            Some(at) if now.duration_since(at) <= ON_TIME => {
                at.saturating_sub(SignedDuration::from_millis(1)).unwrap_or(since)
            }
            Some(at) => {
                tracing::warn!("job {name} never runs: {at} has passed");
                since
            }
            None => since,
        };
        let mut new = JobRecord::new(since, expression);
        if let Some(old) = &old {
            // The times that still wait for their jitter are not due yet, and the edit keeps them.
            let undue = since.saturating_sub(outline.delay).unwrap_or(since);
            new.decided = old.decided.clamp(undue.min(since), since);
        }

        let next = next_of(&outline, name, &new);
        self.record(match old.and_then(|old| with_earlier_schedules(new, old, name, before)) {
            Some(record) => Change::Job(name.into(), record),
            None => Change::Schedule { job: name.into(), since, expression },
        });
        self.set_success_watch(name, expects_success, now);
        next
    }

    /// Stores the text of a job's schedule. A scheduler that starts after an edit needs it, since it
    /// never sees the old document.
    pub(super) fn store_schedule(&mut self, spec: &JobSpec) {
        if let Some(mut record) =
            self.model.state.job(&spec.name).filter(|it| it.schedules.source.is_empty())
        {
            record.schedules.source = source_of(&spec.zone, spec.schedule.as_deref());
            self.record(Change::Job(spec.name.clone(), record));
        }
    }

    /// Makes the next [`Scheduler::advance`] check whether a job is due.
    pub(super) fn recheck(&mut self, name: &str) {
        let Some(kind) = self.model.known(name).map(|known| kind(&known.spec)) else { return };
        self.timetables[kind].insert(self.clock, name);
    }

    /// Called when the number of a job's active runs changes. If the job is due but was held back
    /// by those runs, checks again whether it may start.
    pub(super) fn has_changed(&mut self, job: &JobName) {
        if self.held.remove(job) {
            self.recheck(job);
        }
    }

    /// The next time at which a job may be due, ignoring jobs that no worker can run.
    pub(super) fn next_check(&self) -> Option<Timestamp> {
        let open = (0..).zip(&self.timetables).filter(|(kind, _)| self.workers.can(*kind));
        open.filter_map(|(_, timetable)| timetable.first()).min()
    }

    /// Decides, for each due job, whether its runs start or are dropped. Makes at most [`BUDGET`]
    /// decisions, and also returns whether all due jobs were handled.
    pub(super) fn due(&mut self, now: Timestamp) -> (Vec<(JobName, Decision)>, bool) {
        let (mut decisions, mut left) = (Vec::new(), BUDGET);
        // A job may be in a timetable more than once, and its runs are created after all decisions.
        let mut decided: HashSet<JobName> = HashSet::new();
        let can = [0, 1].map(|kind| self.workers.can(kind));
        for kind in [0, 1].into_iter().filter(|kind| can[*kind]) {
            while left > 0
                && let Some(job) = self.timetables[kind].pop(now)
            {
                if decided.contains(&job) {
                    continue;
                }
                let count = decisions.len();
                self.decide(job.clone(), kind, now, &mut left, &mut decisions);
                if count == decisions.len() {
                    left -= 1; // a check without a decision also takes time
                } else {
                    decided.insert(job);
                }
            }
        }
        (decisions, left > 0)
    }

    /// Stops assigning attempts to this node's own worker, when the node is shutting down but is
    /// still the scheduler.
    pub fn drain_own_worker(&mut self, id: WorkerId) {
        self.workers.set_closed(id, true);
        self.workers.draining_node = Some(id);
    }

    /// Whether a due job must not start until after this node's shutdown, because its `Replace`
    /// concurrency policy could cancel a run that the shutdown is waiting for.
    pub(super) fn awaits_restart(&self, spec: &JobSpec, active_runs: u32) -> bool {
        spec.policy.concurrency == ConcurrencyPolicy::Replace
            && active_runs > 0
            && self.workers.suits_draining_node(&Demand::of(spec))
    }

    /// The number of runs that wait only for a worker. While no worker is connected, due jobs get
    /// no run, so up to 1,000 due jobs are counted too. Above 10,000 queued runs it is an estimate.
    #[must_use]
    pub fn waiting_for_workers(&self) -> usize {
        let is_due = |name: &JobName| {
            let job = self.model.state.job(name).filter(|job| !job.paused);
            let next =
                job.and_then(|job| next_check(&self.model.jobs, name, Some(&job), self.clock));
            next.is_some_and(|(_, at)| at <= self.clock)
        };
        let blocked = (0..).zip(&self.timetables).filter(|(kind, _)| !self.workers.can(*kind));
        let due = blocked
            .flat_map(|(_, it)| it.peek(&mut Cursor::default(), self.clock, MAX_COUNTED_JOBS));

        let examined = self.queue.runs().take(MAX_EXAMINED_RUNS);
        let queued = examined.filter(|(at, id)| self.has_place(*id, *at));
        let queued: usize = queued.map(|(_, id)| 1 + self.tasks_waiting_beside(id)).sum();
        let further = self.queue.len().min(self.turns.len()).saturating_sub(MAX_EXAMINED_RUNS);

        queued + further + due.filter(is_due).collect::<HashSet<_>>().len()
    }

    pub(super) fn decide(
        &mut self,
        name: JobName,
        own: usize,
        now: Timestamp,
        left: &mut usize,
        decisions: &mut Vec<(JobName, Decision)>,
    ) {
        let Some(job) = self.model.state.job(&name).filter(|job| !job.paused) else { return };
        // Timetable entries may be early. Check that before the expensive parse of the document.
        if !self.model.known.get_mut().has(&name)
            && let Some((kind, at)) = next_check(&self.model.jobs, &name, Some(&job), now)
            && at > now
        {
            return self.timetables[kind].insert(at, &name);
        }
        let Some(known) = self.model.known(&name) else { return complain(&self.model, &name) };
        if known.spec.suspended {
            return;
        }
        let (spec, Some(schedule)) = (&known.spec, &known.schedule) else { return };
        if kind(spec) != own {
            return self.timetables[kind(spec)].insert(now, &name);
        }
        // A queue with a backlog always has an active task, which would hold the schedule forever.
        let regular = self.model.index.regular_run_count(&self.model.state, &name);
        let active = regular.saturating_sub(self.model.index.task_run_count(&name)) as u32;
        if self.awaits_restart(spec, active) {
            return;
        }
        let mut launches = Launches::resume(job.decided, active);
        let mut room = waiting_capacity(&self.model, &name, spec.policy.missed);
        loop {
            match launches.decide(schedule, &spec.zone, &spec.policy, now) {
                Decision::WaitUntil(at) => {
                    known.set_next_due(at.duration_since(now));
                    return self.timetables[own].insert(at, &name);
                }
                Decision::WaitForEnd => {
                    self.deadlines.watch_due_job(&self.model, &name, now);
                    self.held.insert(name);
                    return;
                }
                Decision::Finished => return,
                // Hold the job until a waiting run has started, since this instant may be too late
                // by then.
                Decision::Start { .. } | Decision::Drop { reason: Dropped::StillActive, .. }
                    if room == 0 =>
                {
                    self.held.insert(name);
                    return;
                }
                decision => {
                    room -= usize::from(matches!(decision, Decision::Start { .. }));
                    decisions.push((name.clone(), decision));
                }
            }
            if *left == 0 {
                return self.timetables[own].insert(now, &name);
            }
            *left -= 1;
        }
    }
}

/// Returns the `new` record of an edited job, extended with the periods that have already run
/// according to `old`, so that backfills skip them. `None` if [`Change::Schedule`] gives the same.
fn with_earlier_schedules(
    new: JobRecord,
    old: JobRecord,
    name: &str,
    before: &Jobs,
) -> Option<JobRecord> {
    let JobRecord { since, expression, paused, dropped, done, mut schedules, .. } = old;
    let of_document = before.outline(name).map(|it| source_of(&it.zone, it.schedule.as_deref()));
    let sources = [Some(std::mem::take(&mut schedules.source)), of_document];
    let source = sources.into_iter().flatten().find(|source| fingerprint(source) == expression);
    if let Some(source) = source.filter(|_| !done.is_empty()) {
        schedules.push(EarlierSchedule { source, since, done });
    }

    let differs = !schedules.is_empty() || new.decided != new.since;
    differs.then_some(JobRecord { paused, dropped, schedules, ..new })
}

/// A checksum of the schedule and time zone, to detect edits.
fn fingerprint(source: &str) -> u32 {
    spread(source, "schedule", 1 << 32) as u32
}
