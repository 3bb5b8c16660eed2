//! The life cycle of a run: creation, queueing, cancellation, retries and its end.

use std::time::Duration;

use documents::schedule::{ConcurrencyPolicy, Delivery, JobName, JobSpec};
use jiff::Timestamp;

use super::cancellation::is_graph_cut_short;
use super::fan_out::listed_items;
use super::model::Model;
use super::open_failures::repeats_failure;
use super::pipelines::{PIPELINE_CANCELLED, edit_pipeline};
use super::queue::Turn;
use super::run_room::RunsSize;
use super::{Effect, EndedRun, Scheduler, absent, returning};
use crate::queues::{MAX_RETRY_AFTER, Verdict};
use crate::state::{Cause, Change, Ending, Part, Phase, Run, RunId};

/// The items of a new step of the pipeline `first`, if it has `withItemsFrom`. An error holds
/// the ending and the message of a step that does not run.
fn step_items(
    model: &Model,
    job: &JobName,
    first: RunId,
) -> Result<Option<Vec<String>>, (Ending, String)> {
    let Some((pipeline, known)) = model.pipeline(first).zip(model.known(job)) else {
        return Ok(None);
    };
    let Some(step) = pipeline.graph.step(job) else { return Ok(None) };
    if pipeline.root.is_pipeline_cancelled() && !step.is_clean_up() {
        return Err((Ending::Cancelled, PIPELINE_CANCELLED.into()));
    }
    step.items_from.as_ref().map(|source| listed_items(&pipeline, &known.spec, source)).transpose()
}

impl Scheduler {
    /// Creates the run for a scheduled time, or one run per `withItems` item, and returns the
    /// first. `after` is the start of the schedule period that the run covers ([`Run::after`]).
    pub(super) fn create(
        &mut self,
        job: &JobName,
        scheduled: Timestamp,
        after: Option<Timestamp>,
        cause: Cause,
        now: Timestamp,
    ) -> RunId {
        let first = self.model.state.next_run();
        let spec = self.model.known(job).map(|known| known.spec.clone());
        // Jobs from files, which have no revision, can be edited while the node is stopped.
        if cause == Cause::Backfill || cause == Cause::Schedule && self.model.state.documents() == 0
        {
            spec.iter().for_each(|spec| self.store_schedule(spec));
        }
        let listed = match cause {
            Cause::After(graph) => match step_items(&self.model, job, graph) {
                Ok(items) => items,
                Err(end) => return self.end_without_items(job, (scheduled, cause), end, now),
            },
            _ => None,
        };
        if let Some(items) = &listed
            && let Err(error) = self.admit_runs(job, RunsSize::of_items(items))
        {
            let end = (Ending::Failed, error.to_string());
            return self.end_without_items(job, (scheduled, cause), end, now);
        }

        let replaces =
            spec.as_ref().is_some_and(|spec| spec.policy.concurrency == ConcurrencyPolicy::Replace);
        let mut older: Vec<RunId> = match replaces {
            true => self.model.state.runs_of(job).active.iter().copied().collect(),
            false => Vec::new(),
        };
        let is_first = !matches!(cause, Cause::After(_));
        let open = is_first && self.model.graphs.of_job(job).is_some();
        let items = listed.or_else(|| Some(spec?.items.clone())).unwrap_or_default();
        let parts = (0..).zip(items).map(|(index, item)| Part { first, index, item });
        let mut parts: Vec<Option<Part>> = parts.map(Some).collect();
        if parts.is_empty() {
            parts.push(None);
        }
        for part in parts {
            let (run, job) = (self.model.state.next_run(), job.clone());
            let open = open && run == first;
            self.record(Change::Create { run, job, scheduled, cause, open, part, after });
            self.enqueue(run);
            self.deadlines.watch_deadline(&self.model, run);
        }
        self.split_for_workers(first);
        if open
            && !self.model.has_old_members
            && let Some(graph) = self.model.graphs.keep(&self.model.state, job, first, now)
            && let Some(change) =
                edit_pipeline(&self.model.state, first, |it| it.graph = Some(graph))
        {
            self.record(change);
        }
        // A step of a backfill is for another day, so it neither replaces a run nor is replaced.
        older.retain(|old| {
            !self.model.state.is_backfill(*old) && !self.model.state.is_backfill(first)
        });
        older.retain(|old| self.model.pipeline(*old).is_none_or(|it| !it.has_own_input(job)));
        older.retain(|old| self.model.state.run(*old).is_some_and(|run| run.task.is_none()));
        for old in older {
            self.stop(old, format!("replaced by run {}", first.0), now);
        }
        if !is_first {
            self.stand_in(first, now);
        }
        self.has_changed(job);
        first
    }

    /// Cancels an active run.
    pub(super) fn stop(&mut self, id: RunId, reason: String, now: Timestamp) {
        let Some(run) = self.model.state.run(id) else { return };
        match (run.phase, run.token) {
            (Phase::Waiting(_), _) => self.end(id, Ending::Cancelled, reason, now),
            (Phase::Running, Some(token)) if !run.cancelled => {
                let worker = run.worker();
                self.record(Change::Cancel(id, reason));
                self.effects.push(Effect::Stop(worker, token));
            }
            _ => {}
        }
    }

    /// Orders every worker that attempted the run to delete its output.
    pub(super) fn discard(&mut self, id: RunId) {
        let Some(run) = self.model.state.run(id) else { return };
        let mut workers = run.workers.clone();
        workers.sort_unstable();
        workers.dedup();
        self.effects.extend(workers.into_iter().map(|worker| Effect::Discard(worker, id)));
    }

    /// Retries or ends a run whose attempt has ended.
    pub(super) fn over(&mut self, id: RunId, ending: Ending, detail: String, now: Timestamp) {
        // The retry delay counts from now, not from the last `advance`.
        self.clock = self.clock.max(now);
        self.model.uptime.advance(now);
        let verdict = self.judge_task(id, ending, &detail, now);
        let Some(run) = self.model.state.run(id) else { return };
        let failures = run.failures + 1;
        // The run was not cancelled, so a drain has stopped this attempt.
        let ending = match ending {
            Ending::Cancelled if !run.cancelled => Ending::Unknown,
            ending => ending,
        };
        if ending != Ending::Succeeded && !run.cancelled && self.model.state.is_absent(&run.job) {
            return self.record(absent::interrupt_task(id, &run, now));
        }
        // A newer node may have stored a document that this one cannot read.
        let Some(known) = self.model.known(&run.job) else {
            return self.end(id, ending, detail, now);
        };
        let spec = &known.spec;
        let throttled_until = match verdict {
            Verdict::Throttled(pause) => now.saturating_add(pause).ok(),
            _ => None,
        };
        let again = match ending {
            // A success that crossed a cancellation must not make its graph run look complete.
            Ending::Succeeded if !run.cancelled || !is_graph_cut_short(&self.model, id) => None,
            _ if run.cancelled => {
                let reason = run.detail.clone();
                return self.end(id, Ending::Cancelled, reason, now);
            }
            _ if verdict == Verdict::Final => None,
            _ if verdict == Verdict::TooManyLosses => {
                let detail = format!("it has reached maxLostAttempts: {detail}");
                return self.end(id, ending, detail, now);
            }
            _ if throttled_until.is_some() => throttled_until.map(|at| (at, run.failures)),
            Ending::Unknown if spec.delivery == Delivery::AtLeastOnce => {
                let is_suspect = self.workers.has_shared_fate()
                    && returning::is_command_lost_in_crash(spec, &run, &detail);
                let wait = if is_suspect {
                    returning::crash_backoff(&run)
                } else {
                    returning::backoff(&run)
                };
                Some((now.saturating_add(wait).unwrap_or(Timestamp::MAX), run.failures))
            }
            Ending::Failed | Ending::TimedOut if spec.check_interval().is_some() => {
                let wait_for = spec.pipeline.wait_for.as_ref();
                return wait_for.map_or((), |wait_for| self.check_again(id, wait_for, detail, now));
            }
            Ending::Failed | Ending::TimedOut if failures <= spec.retries.limit => {
                let wait = spec.retries.wait_after(failures, &salt(&spec.name, id));
                let requested = self
                    .reported
                    .as_ref()
                    .filter(|_| run.task.is_some())
                    .and_then(|it| it.retry_after);
                let wait = wait.max(requested.unwrap_or_default().min(MAX_RETRY_AFTER));
                Some((now.saturating_add(wait).unwrap_or(Timestamp::MAX), failures))
            }
            _ => None,
        };
        match again {
            Some((at, failures)) => {
                self.counts.retried += 1;
                self.record(Change::Retry { run: id, at, failures, detail });
                // A lost attempt stays a run, since its worker may return.
                if ending == Ending::Unknown || !self.park_task(id) {
                    self.enqueue(id);
                }
            }
            None => self.end(id, ending, detail, now),
        }
    }

    pub(super) fn end(&mut self, id: RunId, ending: Ending, detail: String, now: Timestamp) {
        let Some(job) = self.model.state.run(id).map(|run| run.job.clone()) else { return };
        self.finish(id, ending, detail, now);
        let Some((first, batch)) = self.model.state.run(id).map(|it| (it.graph(id), it.batch(id)))
        else {
            return;
        };
        if self.model.state.run(first).is_some_and(|first| first.open) {
            self.graph_progress.step_ended(first, job.clone());
        }
        if ending.is_failure() && self.park_task(id) {
            return;
        }
        self.has_changed(&job);
        // The follow-up reads all runs of the job, so it waits for the last item of a batch.
        let keeps_turn = || {
            let next = self
                .slots
                .next_in_turn(&self.model, &job)
                .and_then(|id| Some(self.model.state.run(id)?.batch(id)));
            next == Some(batch) && self.model.index.running_batches(&job).next().is_some()
                || self
                    .model
                    .known(&job)
                    .is_some_and(|it| it.spec.policy.concurrency == ConcurrencyPolicy::Allow)
        };
        if self.model.index.tally(&self.model.state, &job, first).active == 0 || !keeps_turn() {
            self.ended_jobs.insert(job);
        }
    }

    /// Follows up on ended runs: starts their dependent jobs, trims the run histories, and queues
    /// the runs that were waiting for them.
    pub(super) fn settle(&mut self, now: Timestamp) {
        self.ended_jobs.extend(self.slots.release_stopped(&self.attempts));
        let trimmed_later = self.follow_graphs(now);
        let jobs = std::mem::take(&mut self.ended_jobs);
        self.release_waiters();
        if !jobs.is_empty() {
            self.release_workspaces();
        }
        let mut trimmed_now = Vec::from_iter(jobs.difference(&trimmed_later));
        trimmed_now.retain(|job| !self.defer_trim(job, now));
        self.trim(trimmed_now);
        for job in &jobs {
            self.give_turn(job);
            if self.model.state.runs_of(job).active.is_empty() {
                self.model.known.get_mut().release(job);
            }
        }
    }

    /// Queues the job's oldest active run, and the runs created with it for other `withItems`
    /// items. Does nothing if the job's concurrency policy is `Allow`, under which runs do not wait
    /// for each other.
    fn give_turn(&mut self, job: &JobName) {
        let policy = self.model.known(job).map(|known| known.spec.policy.concurrency);
        if policy == Some(ConcurrencyPolicy::Allow) {
            return;
        }
        let (active, batch) = (&self.model.state.runs_of(job).active, |id: &RunId| {
            self.model.state.run(*id).map(|run| run.batch(*id))
        });
        let Some(head) = self.slots.next_in_turn(&self.model, job) else { return };
        let next = active.range(head..).take_while(|id| batch(id) == batch(&head)).copied();
        next.collect::<Vec<_>>().into_iter().for_each(|next| self.enqueue(next));
    }

    pub(super) fn finish(&mut self, run: RunId, ending: Ending, detail: String, at: Timestamp) {
        self.counts.ended[ending as usize] += 1;
        if let Some(ended) = self.model.state.run(run) {
            let (job, batch) = (ended.job.clone(), ended.batch(run));
            let stays_open =
                ended.task.is_some() || self.model.state.belongs_to_backfill(run, &ended);
            self.waiters.wake(&job);
            self.ended_runs.0.push(EndedRun {
                job,
                run,
                batch,
                ending,
                detail: detail.clone(),
                stays_open,
            });
        }
        if ending == Ending::Cancelled && repeats_failure(&self.model, run) {
            self.mark_repetition(run);
        }
        let reported = self.take_result(run);
        let result = self.stored_result(run, &reported);
        self.record(Change::End { run, ending, at, detail, result });
        if ending == Ending::Succeeded {
            self.close_failures_before(run);
        }
        self.alert_ending(run, &reported.output, at);
    }

    /// Rebuilds the queues, concurrency counts and deadlines of all waiting runs.
    pub(super) fn requeue_waiting(&mut self) {
        (self.later, self.queue, self.turns, self.waiters) = Default::default();
        self.release_workspaces();
        self.slots.recount_slots(&self.model);
        self.queues.reset(&self.model.state, self.clock);
        self.deadlines.reset_deadlines(&self.model, &self.held, self.clock);
        self.graph_progress.review(&self.model.state);
        let waiting = self
            .model
            .state
            .unpacked_runs()
            .filter(|(_, run)| matches!(run.phase, Phase::Waiting(_)));
        let waiting: Vec<RunId> = waiting.map(|(id, _)| id).collect();
        waiting.into_iter().for_each(|run| self.enqueue(run));
    }

    /// Queues a waiting run, unless it is blocked by anything other than its start time or a free
    /// worker.
    pub(super) fn enqueue(&mut self, id: RunId) {
        let Some(run) = self.model.state.run(id) else { return };
        let (Phase::Waiting(at), Some(job)) = (run.phase, self.model.state.job(&run.job)) else {
            return;
        };
        let Some(known) = self.model.known(&run.job) else { return };
        let (spec, has_turn) = (&known.spec, self.slots.has_turn(&self.model, id, &run));
        let is_held = run.obeys_pauses() && (job.paused || spec.suspended);
        if has_turn && !is_held {
            // A clock that was set back must not extend the delay.
            let longest = longest_wait(spec, id, &run);
            if self.hold_for_other_schedules(id, spec) {
                return;
            }
            let latest = self.clock.saturating_add(longest).unwrap_or(Timestamp::MAX);
            let turn = Turn { place: at.min(latest), since: self.clock };
            self.later.insert((self.turns.entry(id).or_insert(turn).place, id));
        }
    }
}

/// The longest wait that the scheduler chooses for the next attempt of a run, unless a response asks
/// for more.
pub(super) fn longest_wait(spec: &JobSpec, id: RunId, run: &Run) -> Duration {
    let retry = match run.failures {
        0 => Duration::ZERO,
        failures => spec.retries.wait_after(failures, &salt(&spec.name, id)),
    };
    // A new scheduler does not know yet whether any worker shares the fate of its commands.
    let backoff = match returning::is_command_lost_in_crash(spec, run, &run.detail) {
        true => returning::crash_backoff(run),
        false => returning::backoff(run),
    };
    let check = spec.check_interval().unwrap_or_default();

    retry.max(backoff).max(check).max(Duration::from_secs(1))
}

/// The seed for a run's retry jitter, which spreads the retries of runs that fail together.
fn salt(job: &str, run: RunId) -> String {
    format!("{job}#{}", run.0)
}
