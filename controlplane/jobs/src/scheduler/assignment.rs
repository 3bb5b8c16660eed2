//! Handles workers that join and leave, and assigns attempts to them.
//!
//! An attempt that is committed as running stays so until its worker reports it or is lost. Then
//! the job's `delivery` decides whether it is repeated.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;

use documents::schedule::Delivery;
use jiff::{SignedDuration, Timestamp};

use super::attempts::Attempt;
use super::fan_out::check_outputs;
use super::model::Model;
use super::parameters::{allows_masked_outputs, is_passed_on, with_parameters};
use super::queue::{Place, Rank};
use super::sensors::limit_check;
use super::workers::{Demand, RunRequirements, Target};
use super::{Effect, LATE, Launch, Offer, Scheduler, returning};
use crate::protocol::AttemptResult;
use crate::queues::Queues;
use crate::run_result::RunResult;
use crate::secrets::SecretValues;
use crate::state::{Cause, Change, Destination, Ending, FencingToken, Phase, Run, RunId, WorkerId};

/// The state that a worker reports in the first heartbeat of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerHello {
    /// The random session ID of the worker's process.
    pub session: u64,
    /// The worker's capacity and labels.
    pub offer: Offer,
    /// The worker is shutting down, and wants no further attempts.
    pub is_draining: bool,
    /// The attempts that are running, or whose results are not acknowledged.
    pub attempts: HashSet<FencingToken>,
    /// The runs whose output the worker stores.
    pub stored_runs: Vec<RunId>,
    /// The runs of dependency graphs whose shared workspace directory is on the worker.
    pub workspaces: Vec<RunId>,
}

/// The parts of an attempt's result that the end of its run needs.
pub(super) struct Reported {
    pub(super) token: FencingToken,
    pub(super) result: RunResult,
    pub(super) retry_after: Option<Duration>,
    /// The status of the HTTP response.
    pub(super) status: Option<u16>,
}

/// The error for a request that names a worker that the scheduler does not know.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is no worker; `corelane job workers` lists them")]
pub struct UnknownWorker(WorkerId);

/// The token and the worker session of `run`, if it is running on `worker`.
fn running_on(model: &Model, run: RunId, worker: WorkerId) -> Option<(FencingToken, u64)> {
    let run = model.state.run(run)?;
    let is_there = run.phase == Phase::Running && run.worker() == worker;
    run.token.filter(|_| is_there).map(|token| (token, run.session))
}

/// The day that a run is for, which is the same for all steps of a graph. `None` for a task.
fn local_date(model: &Model, id: RunId) -> Option<jiff::civil::Date> {
    let run = model.state.run(id).filter(|run| run.task.is_none())?;
    let root = model.state.run(run.graph(id)).and_then(|root| model.known(&root.job));
    let known = root.or_else(|| model.known(&run.job))?;

    Some(known.spec.zone.to_datetime(run.scheduled).date())
}

pub(super) fn rank(model: &Model, queues: &Queues, id: RunId, run: &Run, priority: i32) -> Rank {
    Rank {
        priority: Reverse(priority),
        is_backfill: model.state.belongs_to_backfill(id, run),
        turn: if run.task.is_some() { queues.turn(&run.job) } else { 0 },
    }
}

impl Scheduler {
    /// Registers a worker that is new, has returned or has restarted.
    pub fn join(&mut self, id: WorkerId, hello: &WorkerHello, now: Timestamp) {
        if self.workers.get(id).is_some() {
            self.lose(id, returning::RESTARTED, now);
        }
        let WorkerHello { session, attempts, .. } = hello;
        self.workers.add(id, *session);
        // Its slots decide which of the attempts that it reports are in spare ones.
        self.workers.set_offer(id, &hello.offer);
        self.workspaces.worker_returned(id);
        for run in self.unconfirmed.remove(&id).unwrap_or_default() {
            let Some((token, same)) =
                running_on(&self.model, run, id).map(|it| (it.0, it.1 == *session))
            else {
                continue;
            };
            match (attempts.contains(&token), same) {
                (true, _) => self.confirm(run, token, id),
                // The same process would know the attempt if it had received the order.
                (false, true) => self.never_began(run, now),
                (false, false) => {
                    self.over(run, Ending::Unknown, returning::ENDED.into(), now);
                }
            }
        }
        self.readopt(id, attempts, now);
        let stale = attempts.iter().filter(|token| self.attempts.get(**token).is_none());
        self.effects.extend(stale.map(|token| Effect::Stop(id, *token)));
        let unknown = hello.stored_runs.iter().filter(|run| !self.model.state.has_run(**run));
        let gone = self.model.state.tasks().exclude(unknown.copied().collect());
        self.effects.extend(gone.into_iter().map(|run| Effect::Discard(id, run)));
        let unused = hello.workspaces.iter().filter(|run| !self.workspaces.is_on(**run, id));
        self.effects.extend(unused.map(|run| Effect::RemoveWorkspace(id, *run)));
        self.update_offer(id, &hello.offer, hello.is_draining);
    }

    /// Updates a worker's capacity, labels and draining flag.
    pub fn update_offer(&mut self, id: WorkerId, offer: &Offer, is_draining: bool) {
        self.workers.set_closed(id, is_draining || self.model.state.drained().contains(&id));
        self.workers.set_offer(id, offer);
        self.workspaces.remember_volumes(&offer.volumes);
    }

    /// Bounds the attempts that a worker has been assigned and has not received yet. Otherwise a
    /// backlog would go to the first workers that connect, and be lost with them.
    pub fn limit_orders(&mut self, id: WorkerId, max_in_flight: u32) {
        self.workers.limit_orders(id, max_in_flight);
    }

    /// Records that a worker has received this many further attempts.
    pub fn orders_received(&mut self, id: WorkerId, count: u32) {
        self.workers.orders_received(id, count);
    }

    /// Stops or resumes assigning attempts to a worker that is silent, but not given up yet.
    pub fn set_silent(&mut self, id: WorkerId, is_silent: bool) {
        self.workers.set_silent(id, is_silent);
    }

    /// Whether runs wait that [`Self::orders_received`] may let start.
    pub(crate) fn awaits_receipts(&self) -> bool {
        self.workers.has_full_window() && self.queue.lowest_priority().is_some()
    }

    /// Marks a worker that is silent or has exited as lost. Its runs may restart elsewhere.
    pub fn lose(&mut self, id: WorkerId, reason: &str, now: Timestamp) {
        self.workers.remove(id);
        self.workspaces.await_restart(id, now);
        let mut runs = self.attempts.remove_on(id);
        runs.extend(self.unconfirmed.remove(&id).unwrap_or_default());
        runs.sort_unstable();
        for run in runs {
            if let Some((token, _)) = running_on(&self.model, run, id) {
                self.given_up.insert(token, run, &self.model.state);
                self.over(run, Ending::Unknown, reason.to_owned(), now);
            }
        }
    }

    /// Workers that had running attempts when this scheduler became the leader, and that have not
    /// connected to it yet.
    pub fn expected(&self) -> impl Iterator<Item = WorkerId> {
        self.unconfirmed.keys().copied()
    }

    /// The number of connected workers.
    #[must_use]
    pub fn reachable(&self) -> usize {
        self.workers.ids().len()
    }

    /// Whether there are workers for both commands and HTTP requests.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        self.workers.can(0) && self.workers.can(1)
    }

    /// Records an attempt's result from `worker`. Ignores the result if the attempt is not running
    /// on that worker.
    pub fn report_result(&mut self, worker: WorkerId, mut result: AttemptResult, now: Timestamp) {
        let attempt = self.attempts.get(result.token).filter(|attempt| attempt.worker == worker);
        let Some(run) = attempt.map(|attempt| attempt.run) else { return };
        if result.is_declined {
            if let Some(attempt) = self.attempts.remove(result.token) {
                self.workers.give_back(worker, &attempt.demand);
            }
            return self.never_began(run, now);
        }
        if result.ending == Ending::Succeeded
            && !allows_masked_outputs(&self.model, run)
            && let Some(key) =
                result.masked_outputs.iter().find(|key| is_passed_on(&self.model, run, key))
        {
            result.ending = Ending::Failed;
            result.detail = format!(
                "{key} in CORELANE_OUTPUT contains the value of a Secret, and dependent jobs would get it masked; \
                 move that value from the Secret to env, or leave it out of {key}, or set \
                 spec.allowMaskedOutputs: true on this job to pass it on with ***"
            );
        }
        let checked = check_outputs(&self.model, run, &result.outputs)
            .and_then(|()| self.admit_outputs(&result.outputs));
        if let Err(error) = checked {
            result.outputs.clear();
            if result.ending == Ending::Succeeded {
                (result.ending, result.detail) = (Ending::Failed, error.to_string());
            }
        }
        let produced = RunResult {
            values: result.outputs,
            output: result.output_tail,
            omitted: result.tail_offset,
        };
        self.reported = Some(Reported {
            token: result.token,
            result: produced,
            retry_after: result.retry_after,
            status: result.status,
        });
        self.report(result.token, result.ending, result.detail, now);
        self.reported = None;
    }

    /// Removes an exiting worker that has reported all its attempts. Attempts that are still
    /// assigned to the worker never reached it, and are requeued.
    pub fn leave(&mut self, worker: WorkerId, now: Timestamp) {
        let mut runs = self.attempts.remove_on(worker);
        runs.sort_unstable();
        runs.into_iter().for_each(|run| self.never_began(run, now));
        self.lose(worker, "its worker has left", now);
    }

    /// Records the end of an attempt. [`Ending::Unknown`] means that its outcome is lost.
    pub fn report(&mut self, token: FencingToken, ending: Ending, detail: String, now: Timestamp) {
        let Some(Attempt { run, worker, demand }) = self.attempts.remove(token) else { return };
        self.workers.give_back(worker, &demand);
        self.over(run, ending, detail, now);
    }

    /// Starts no further attempts on a worker, and lets its running ones finish.
    ///
    /// # Errors
    /// When there is no such worker.
    pub fn cordon(&mut self, id: WorkerId) -> Result<(), UnknownWorker> {
        self.check_worker(id)?;
        if !self.model.state.is_cordoned(id) {
            self.record(Change::Cordon(id));
        }
        self.workers.set_closed(id, true);
        Ok(())
    }

    fn check_worker(&self, id: WorkerId) -> Result<(), UnknownWorker> {
        let is_known = self.workers.get(id).is_some() || self.model.state.drained().contains(&id);
        is_known.then_some(()).ok_or(UnknownWorker(id))
    }

    /// Drains a worker, moving its `atLeastOnce` runs to others, or lets it accept attempts again.
    ///
    /// # Errors
    /// When there is no such worker.
    pub fn drain(&mut self, id: WorkerId, is_drained: bool) -> Result<(), UnknownWorker> {
        self.check_worker(id)?;
        if self.model.state.drained().contains(&id) != is_drained
            || self.model.state.is_cordoned(id)
        {
            self.record(Change::Drain(id, is_drained));
        }
        self.workers.set_closed(id, is_drained);
        let moves = |run: RunId| {
            let known = self.model.state.run(run).and_then(|run| self.model.known(&run.job));
            known.is_some_and(|it| it.spec.delivery == Delivery::AtLeastOnce)
        };
        let moved = self.attempts.on(id).filter(|(_, run)| is_drained && moves(*run));
        let stops: Vec<_> = moved.map(|(token, _)| Effect::Stop(id, token)).collect();
        self.effects.extend(stops);
        Ok(())
    }

    /// Starts tracking a running attempt that its worker has reported, and counts it against that
    /// worker's capacity. Stops the attempt if the run was cancelled meanwhile.
    pub(super) fn confirm(&mut self, id: RunId, token: FencingToken, worker: WorkerId) {
        let Some(run) = self.model.state.run(id) else { return };
        let Some(known) = self.model.known(&run.job) else { return };
        let mut demand = Demand { needs_tasks: run.task.is_some(), ..Demand::of(&known.spec) };
        demand.is_spare = self.workers.get(worker).is_some_and(|it| !it.has_free_slot(&demand));
        self.workers.take(worker, &demand);
        if run.cancelled {
            self.effects.push(Effect::Stop(worker, token));
        }
        self.attempts.insert(token, Attempt { run: id, worker, demand });
    }

    /// Requeues a run whose start instruction never reached its worker. This does not count as a
    /// failure.
    fn never_began(&mut self, id: RunId, now: Timestamp) {
        let Some(run) = self.model.state.run(id) else { return };
        if run.cancelled {
            let reason = run.detail.clone();
            return self.end(id, Ending::Cancelled, reason, now);
        }
        let failures = run.failures;
        let detail =
            "it was not begun before another node took over, or its worker left or stalled".into();
        self.record(Change::Retry { run: id, at: now, failures, detail });
        self.enqueue(id);
    }

    /// Queues the runs and tasks whose time has come for a worker.
    fn queue_due(&mut self, now: Timestamp) {
        self.start_tasks(now);
        while let Some((at, id)) = self.later.first().copied().filter(|(at, _)| *at <= now) {
            self.later.pop_first();
            let run = self.model.state.run(id).filter(|_| self.has_place(id, at));
            if let Some((known, run)) = run.and_then(|run| Some((self.model.known(&run.job)?, run)))
            {
                let rank = rank(&self.model, &self.queues, id, &run, known.spec.placement.priority);
                self.queue.insert(
                    self.workspaces.need(&self.model, id, &run, &known.spec),
                    rank,
                    at,
                    id,
                );
            }
        }
    }

    /// Starts the queued runs for which a worker has capacity.
    pub(super) fn launch_ready(&mut self, now: Timestamp) {
        while self.launch_queued(now) {}
    }

    /// Returns whether further runs were queued meanwhile, which may have other requirements.
    fn launch_queued(&mut self, now: Timestamp) -> bool {
        self.queue_due(now);
        self.workers.release_reservations();
        // Capacity only shrinks in this loop, so a need without a worker is not tried again.
        let (mut heads, lowest) = (self.queue.heads(), self.queue.lowest_priority());
        let (mut reserved, mut has_more) = (HashSet::new(), false);
        while let Some(Reverse(((rank, since, run), need))) = heads.pop() {
            let priority = rank.priority.0;
            if !self.has_place(run, since)
                || self.dispatch(run, &need, priority, now)
                || self.dispatch_to_spare_slot((rank, since, run), &need, now)
            {
                self.queue.remove(&need, (rank, since, run));
                // The next task of the same job goes before runs of a lower priority.
                if self.queues.has_budget() && self.queues.next_wakeup().is_some_and(|at| at <= now)
                {
                    self.queue_due(now);
                    has_more = true;
                }
                heads.extend(self.queue.head(&need).map(|next| Reverse((next, need))));
            } else if Some(priority) > lowest && reserved.insert((need.demand.clone(), need.target))
            {
                // This reads all suitable workers, and only affects runs of lower priority.
                self.workers.reserve(&need, priority, run);
            }
        }
        has_more
    }

    /// Tries to give a run to a worker, and returns whether the run leaves its queue.
    fn dispatch(
        &mut self,
        run: RunId,
        need: &RunRequirements,
        priority: i32,
        now: Timestamp,
    ) -> bool {
        if let Some(worker) = self.workers.place(need, priority) {
            self.launch(run, (worker, need), now);
            return true;
        }
        if self.end_if_volumes_refused(run, need, now) {
            return true;
        }
        match need.target {
            Target::Any => false,
            Target::Every => self.split_for_workers(run),
            Target::Only(worker) => (self.end_if_workspace_lost(run, now))
                .unwrap_or_else(|| self.end_if_stranded(run, (worker, need), now)),
        }
    }

    /// Like [`Self::dispatch`], with the slots that tasks cannot take from other jobs. A run whose job
    /// has had its share of them moves to a queue of that job.
    fn dispatch_to_spare_slot(
        &mut self,
        place: Place,
        need: &RunRequirements,
        now: Timestamp,
    ) -> bool {
        let (rank, since, run) = place;
        let mut spare = need.clone();
        spare.demand.is_spare = true;

        let Some(worker) = self.workers.place(&spare, rank.priority.0) else { return false };
        let Some(job) = self.model.state.run(run).map(|it| it.job.clone()) else { return false };
        if self.workers.has_spare_share(&spare, self.model.index.running_count(&job)) {
            self.launch(run, (worker, &spare), now);
            return true;
        }

        if need.over_share.is_some() {
            return false;
        }
        let own_queue = RunRequirements { over_share: Some(job), ..need.clone() };
        self.queue.insert(own_queue, rank, since, run);
        true
    }

    /// Whether the scheduler queue entry with timestamp `at` is still valid for this run.
    /// Requeueing a run leaves its old entry behind as a stale one.
    pub(super) fn has_place(&self, id: RunId, at: Timestamp) -> bool {
        self.turns.get(&id).is_some_and(|turn| turn.place == at)
    }

    /// Whether a queued run may still start. Since it was queued, it may have been cancelled, or a
    /// rerun of an older run may now have to go first.
    pub(super) fn may_start(&self, id: RunId) -> bool {
        self.model
            .state
            .run(id)
            .filter(|run| matches!(run.phase, Phase::Waiting(_)))
            .is_some_and(|run| self.slots.has_turn(&self.model, id, &run))
    }

    fn launch(&mut self, id: RunId, (worker, need): (WorkerId, &RunRequirements), now: Timestamp) {
        if !self.may_start(id) || self.slots.park_without_slot(&self.model, &self.queues, id) {
            // The run now waits for another run to end.
            self.turns.remove(&id);
            return;
        }
        // A later run may take the turn, but not the worker of one part.
        let is_usable = |timely: &RunId| *timely == id || need.target == Target::Any;
        let Some(id) = self.in_time(id, now).filter(is_usable) else { return };
        if self.end_if_workspace_is_new(id, now) {
            return;
        }
        if !self.claim_workspace(id, worker) {
            // Another item or step has chosen the worker since this run was queued.
            return self.enqueue(id);
        }
        let Some(run) = self.model.state.run(id) else { return };
        let Some(spec) = self.model.known(&run.job).map(|known| known.spec.clone()) else { return };
        let (token, scheduled) = (self.model.state.next_token(), run.scheduled);
        let (attempt, part) = (run.tries.map_or(0, |tries| tries.count) + 1, run.part.clone());
        if attempt == 1 && run.cause == Cause::Schedule && run.wait.is_none() {
            let delay = now.duration_since(scheduled).saturating_sub(spec.policy.delay);
            self.counts.late += u64::from(delay > LATE);
            self.counts.lateness.add(delay.max(SignedDuration::ZERO));
        }
        if run.task.is_some() {
            self.queues.started(&spec, now);
        }
        self.counts.started += 1;
        let session = self.workers.get(worker).map_or(0, |worker| worker.session);
        let to = Destination { worker, session };
        self.record(Change::Launch { run: id, token, at: now, to });
        let Demand { needs_tasks, is_spare, .. } = need.demand;
        let demand = Demand { needs_tasks, is_spare, ..Demand::of(&spec) };
        self.workers.take(worker, &demand);
        self.attempts.insert(token, Attempt { run: id, worker, demand });
        // Further instants may have come due while this run waited.
        self.has_changed(&spec.name);
        let spec = match self.model.graphs.of_run(&self.model.state, id) {
            Some(graph) => graph.step_spec(spec),
            None => spec,
        };
        let spec = with_parameters(&self.model, &mut self.inputs_cache, id, spec);
        let spec = limit_check(&self.model, id, spec, now);
        let step = self.step_context(id, &spec).map_err(|error| error.to_string());
        let secrets =
            SecretValues::resolve(&spec, self.model.jobs.context()).map_err(|it| it.to_string());
        match secrets.and_then(|secrets| Ok((secrets, step?))) {
            Ok((secrets, step)) => {
                let task = self.model.state.tasks().input(&spec.name, id);
                let date = local_date(&self.model, id);
                let launch = Launch {
                    run: id,
                    attempt,
                    token,
                    scheduled,
                    date,
                    part,
                    spec,
                    secrets,
                    step,
                    task,
                };
                self.workers.order_sent(worker);
                self.effects.push(Effect::Launch(worker, launch));
            }
            Err(error) => self.report(token, Ending::Failed, error, now),
        }
    }
}
