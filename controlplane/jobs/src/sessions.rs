//! The scheduler's side of heartbeats: it opens worker sessions, takes results, and expires silent
//! workers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use net::instance_guard::{InstanceGuard, Verdict};

use super::FastMap;
use super::job_state::JobState;
use super::leases::{LeaseChanges, Leases};
use super::protocol::{Channel, Heartbeat, ProtocolError};
use super::scheduler::{Scheduler, WorkerHello};
use super::state::WorkerId;

const LOG_TARGET: &str = "controlplane::jobs::conductor";

/// Maximum gap between two ticks of the clock that times the workers' leases. A longer gap means
/// that the scheduler thread was stalled, and only this much of it counts against the leases.
const MAX_TICK: Duration = Duration::from_millis(1_100);
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// Upper bound on how long a new scheduler waits for workers if none is returning (normally
/// `--worker-timeout`), since user requests wait too.
const MAX_RECONNECT_TIME: Duration = Duration::from_secs(15);
/// How long a cordoned `corelane worker` process may be absent before its cordon is removed.
const CORDON_EXPIRY: Duration = Duration::from_secs(7 * 86_400);
const CORDON_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum number of workers expiring together that are logged individually.
const MAX_LOGGED: usize = 10;
/// Maximum number of attempts that are assigned to a `corelane worker` process and that it has not
/// received yet.
const MAX_LIGHT_ORDERS: u32 = 64;
/// The same for the worker of a node, of which there are few.
const MAX_NODE_ORDERS: u32 = 4_096;

/// The sessions of all workers with one scheduler.
pub(super) struct Sessions {
    shared: Arc<JobState>,
    epoch: u64,
    leases: Leases,
    instances: FastMap<WorkerId, InstanceGuard>,
    /// How long this scheduler has been running, excluding stalls. Worker leases are timed by it,
    /// so that a stall of the scheduler does not expire them.
    uptime: Duration,
    last_tick: Instant,
    next_expiry: Duration,
    /// The time since which each cordoned or drained `corelane worker` process is known to be
    /// absent.
    absent: FastMap<WorkerId, Duration>,
    next_cordon_check: Duration,
}

impl Sessions {
    /// Grants a full lease to each worker that has running attempts.
    pub(super) fn new(scheduler: &mut Scheduler, shared: Arc<JobState>, epoch: u64) -> Self {
        // The first scheduler of a cluster inherits no workers.
        scheduler.set_awaiting_workers(epoch > 1);
        let mut leases = Leases::new(shared.options.worker_outage_factor);
        for worker in scheduler.expected() {
            leases.inherit(worker, shared.options.worker_timeout);
        }
        Self {
            shared,
            epoch,
            leases,
            instances: FastMap::default(),
            uptime: Duration::ZERO,
            last_tick: Instant::now(),
            next_expiry: Duration::ZERO,
            absent: FastMap::default(),
            next_cordon_check: CORDON_CHECK_INTERVAL,
        }
    }

    /// Advances the clock that times the workers' leases. Call this before each batch of
    /// heartbeats.
    pub(super) fn tick(&mut self) {
        let now = Instant::now();
        self.uptime += (now - std::mem::replace(&mut self.last_tick, now)).min(MAX_TICK);
    }

    /// Applies a worker's heartbeat, and returns the ID of the worker's instruction stream.
    pub(super) fn receive(
        &mut self,
        scheduler: &mut Scheduler,
        worker: WorkerId,
        heartbeat: Heartbeat,
        now: Timestamp,
    ) -> Result<Channel, ProtocolError> {
        let epoch = heartbeat.epoch.unwrap_or(self.epoch);
        if epoch < self.epoch {
            return Err(ProtocolError::WrongEpoch(self.epoch));
        }
        // A later epoch is that of a successor, or of the cluster that a recovery has replaced. Only
        // in the second case does the commit succeed, without which the worker gets no response.
        if epoch > self.epoch && heartbeat.channel.is_none() {
            scheduler.require_commit();
        }

        self.check_instance(scheduler, worker, &heartbeat)?;
        let known = self.shared.outboxes.channel(worker, heartbeat.session);
        let channel = match (known, heartbeat.channel) {
            (Some(known), None) => known,
            (Some(known), Some(channel)) if known == channel => known,
            // An order may be in flight, so only a new channel makes the list of attempts reliable.
            (_, Some(_)) => return Err(ProtocolError::ChannelClosed),
            (None, None) => self.open(scheduler, worker, &heartbeat, now),
        };
        let timeout = heartbeat.timeout.unwrap_or(self.shared.options.worker_timeout);
        if self.leases.renew(worker, timeout, heartbeat.offer.commands > 0, self.uptime) {
            scheduler.set_silent(worker, false);
        }
        scheduler.update_offer(worker, &heartbeat.offer, heartbeat.is_draining);
        for result in heartbeat.results {
            scheduler.report_result(worker, result, now);
        }
        if heartbeat.is_leaving {
            self.close(worker);
            scheduler.leave(worker, now);
        }
        Ok(channel)
    }

    /// The number of silent workers that keep their runs only because of an outage.
    pub(super) fn silent_workers(&self) -> usize {
        self.leases.silent_workers()
    }

    fn open(
        &mut self,
        scheduler: &mut Scheduler,
        worker: WorkerId,
        heartbeat: &Heartbeat,
        now: Timestamp,
    ) -> Channel {
        let channel = Channel { epoch: self.epoch, number: net::runtime::random() };
        self.shared.outboxes.open(worker, heartbeat.session, channel);
        let finished = heartbeat.results.iter().map(|result| result.token);
        let hello = WorkerHello {
            session: heartbeat.session,
            offer: heartbeat.offer.clone(),
            is_draining: heartbeat.is_draining,
            attempts: heartbeat.attempts.iter().copied().chain(finished).collect(),
            stored_runs: heartbeat.stored_runs.clone(),
            workspaces: heartbeat.workspaces.clone(),
        };
        scheduler.join(worker, &hello, now);
        scheduler.limit_orders(
            worker,
            if worker.is_light() { MAX_LIGHT_ORDERS } else { MAX_NODE_ORDERS },
        );
        channel
    }

    fn close(&mut self, worker: WorkerId) {
        self.leases.remove(worker);
        self.instances.remove(&worker);
        self.shared.outboxes.close(worker);
    }

    /// Rejects a second process with the ID of a worker that may still be alive.
    fn check_instance(
        &mut self,
        scheduler: &mut Scheduler,
        worker: WorkerId,
        heartbeat: &Heartbeat,
    ) -> Result<(), ProtocolError> {
        let (session, now) = (heartbeat.session, Instant::now());
        let guard =
            self.instances.entry(worker).or_insert_with(|| InstanceGuard::new(session, now));
        match guard.check(session, now) {
            Verdict::Accepted => {
                if heartbeat.is_draining {
                    self.instances.remove(&worker); // its successor need not wait
                }
                return Ok(());
            }
            // The old process gets no assignments until its next heartbeat shows that it is alive.
            Verdict::Undecided => scheduler.update_offer(worker, &heartbeat.offer, true),
            Verdict::Duplicate => {}
        }
        Err(ProtocolError::DuplicateWorker)
    }

    /// Declares workers lost whose leases have expired.
    pub(super) fn expire(&mut self, scheduler: &mut Scheduler, now: Timestamp) {
        if self.uptime < self.next_expiry {
            return;
        }
        self.next_expiry = self.uptime + EXPIRY_INTERVAL;
        let uptime = self.uptime;
        let timeout = self.shared.options.worker_timeout.min(MAX_RECONNECT_TIME);
        if uptime >= timeout && !self.leases.are_workers_returning(timeout, uptime) {
            scheduler.set_awaiting_workers(false);
        }
        if uptime >= self.next_cordon_check {
            self.expire_cordons(scheduler);
        }
        let waiting = self.shared.queued_heartbeats.take_waiting();
        let is_queued = |worker| waiting.contains(&worker);
        let LeaseChanges { extended, expired } = self.leases.check(uptime, is_queued);
        if !extended.is_empty() {
            let count = extended.len();
            tracing::warn!(target: LOG_TARGET, "most workers are silent: {count} more keep their runs for now (--worker-outage-factor)");
        }
        extended.into_iter().for_each(|worker| scheduler.set_silent(worker, true));
        for (worker, length) in expired.iter().take(MAX_LOGGED) {
            let seconds = length.as_secs();
            tracing::warn!(target: LOG_TARGET, "{worker} runs no jobs: it is silent for {seconds} s");
        }
        if expired.len() > MAX_LOGGED {
            tracing::warn!(target: LOG_TARGET, "{} more workers are silent", expired.len() - MAX_LOGGED);
        }
        for (worker, _) in expired {
            self.close(worker);
            scheduler.give_up(worker, now);
        }
    }

    /// Forgets the cordons of `corelane worker` processes that stay absent, which would otherwise
    /// pile up in the state.
    fn expire_cordons(&mut self, scheduler: &mut Scheduler) {
        self.next_cordon_check = self.uptime + CORDON_CHECK_INTERVAL;
        let closed = scheduler.state().drained().iter();
        let absent = closed.filter(|id| id.is_light() && !self.leases.contains(**id));
        let since = |id: &WorkerId| (*id, self.absent.get(id).copied().unwrap_or(self.uptime));
        self.absent = absent.map(since).collect();
        for (worker, since) in &self.absent {
            if self.uptime - *since >= CORDON_EXPIRY {
                let _ = scheduler.drain(*worker, false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ServiceOptions, State};

    #[test]
    fn a_worker_with_a_later_epoch_gets_its_session_only_with_a_commit() {
        let now = Timestamp::UNIX_EPOCH;
        let mut scheduler = Scheduler::new(State::default(), Vec::new(), 0, now);
        let shared = JobState::new(ServiceOptions::for_tests());
        let mut sessions = Sessions::new(&mut scheduler, shared.into(), 2);
        scheduler.take();

        for (epoch, is_accepted, commits) in [(1, false, false), (2, true, false), (3, true, true)]
        {
            let heartbeat = Heartbeat { epoch: Some(epoch), session: 1, ..Heartbeat::default() };
            let channel = sessions.receive(&mut scheduler, WorkerId(epoch), heartbeat, now);

            assert_eq!(channel.is_ok(), is_accepted, "{epoch}");
            assert_eq!(!scheduler.take().0.is_empty(), commits, "{epoch}");
        }
    }
}
