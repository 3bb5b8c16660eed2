//! How the worker of a node reaches the scheduler: directly, or through the leader's peer port.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use raft::peer::Peer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, oneshot};
use tokio::time::sleep;

use super::job_state::{JobState, LONG, RETRY_DELAY, SchedulerLocation, call};
use super::outbox::POLL_WAIT;
use super::protocol::{
    Channel, HEARTBEAT, Heartbeat, MAX_UNCONFIRMED, Order, POLL, Poll, ProtocolError,
};
use super::scheduler::Offer;
use super::scheduler_thread::Input;
use super::state::WorkerId;
use super::tasks::memory::MemberMemory;
use super::worker::Transport;

impl JobState {
    /// Passes a heartbeat to the scheduler on this node, and waits for the commit.
    pub(super) async fn heartbeat(
        &self,
        worker: WorkerId,
        mut heartbeat: Box<Heartbeat>,
    ) -> Result<Channel, ProtocolError> {
        // A response renews leases, which a leader without a majority must not do.
        if self.member.get().is_some_and(|member| member.group.leaderless_for() > MAX_UNCONFIRMED) {
            return Err(ProtocolError::NoQuorum);
        }
        heartbeat.output.drain(..).for_each(|chunk| self.outboxes.deliver_output(worker, chunk));
        let queued = self.queued_heartbeats.add(worker);
        let permit = self.heartbeat_permits.clone().acquire_owned().await;
        let permit = permit.map_err(|_| ProtocolError::SchedulerChanged)?;
        let (reply, response) = oneshot::channel();
        if !self.notify(Input::Heartbeat {
            worker,
            heartbeat,
            reply,
            _permit: permit,
            _queued: queued,
        }) {
            return Err(ProtocolError::SchedulerChanged);
        }
        response.await.map_err(|_| ProtocolError::SchedulerChanged)?
    }

    /// Returns once a node other than `lead` is the scheduler. An election alone does not count,
    /// since the old leader may win it.
    pub(super) async fn lead_changed(&self, lead: &SchedulerLocation) {
        while self.lead().is_none_or(|current| current == *lead) {
            sleep(2 * RETRY_DELAY).await;
        }
    }
}

/// The transport of a node's own worker.
pub(super) struct NodeTransport {
    shared: Arc<JobState>,
    /// The location of the scheduler that the worker's current session is with.
    lead: RefCell<SchedulerLocation>,
    /// The connection to the scheduler for heartbeats; `None` while this node is the scheduler.
    heartbeats: Mutex<Option<Peer>>,
    polls: Mutex<Option<Peer>>,
}

impl NodeTransport {
    pub(super) fn new(shared: Arc<JobState>) -> Self {
        let (heartbeats, polls) = Default::default();
        Self { shared, lead: RefCell::new(SchedulerLocation::Here), heartbeats, polls }
    }
}

async fn call_leader<R: DeserializeOwned>(
    peer: &mut Peer,
    number: u8,
    request: &impl Serialize,
) -> Result<R, ProtocolError> {
    let limit = if number == POLL { POLL_WAIT + LONG } else { LONG };
    Ok(call(peer, number, request, limit).await?)
}

impl Transport for NodeTransport {
    const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
    const IS_LIGHT: bool = false;

    fn offer(&self) -> Offer {
        let offer = self.shared.options.offer.clone();
        let has_slots = self.shared.has_slots.load(std::sync::atomic::Ordering::Relaxed);

        if has_slots { offer } else { Offer { commands: 0, requests: 0, ..offer } }
    }

    fn timeout(&self) -> Duration {
        self.shared.options.worker_timeout
    }

    fn is_draining(&self) -> bool {
        self.shared.is_ending()
    }

    fn is_clustered(&self) -> bool {
        self.shared.member.get().is_some()
    }

    async fn connect(&self) -> Result<(), ProtocolError> {
        let lead = self.shared.lead().ok_or(ProtocolError::NoScheduler)?;
        *self.heartbeats.lock().await = self.shared.peer(&lead);
        *self.polls.lock().await = self.shared.peer(&lead);
        self.lead.replace(lead);
        Ok(())
    }

    async fn scheduler_changed(&self) {
        let lead = self.lead.borrow().clone();
        self.shared.lead_changed(&lead).await;
    }

    async fn limits_outdated(&self) {
        crate::TASK_MEMORY.offer_outdated().await;
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Channel, ProtocolError> {
        let offer = crate::TASK_MEMORY.report_offer();
        let memory = offer.map(|offer| {
            let tasks = self.shared.task_usage().memory() as u64;
            MemberMemory { tasks, offer }
        });
        let heartbeat = Heartbeat { disk_limit: self.shared.disk.limit(), memory, ..heartbeat };

        match &mut *self.heartbeats.lock().await {
            Some(peer) => call_leader(peer, HEARTBEAT, &heartbeat).await,
            None => self.shared.heartbeat(self.shared.worker(), heartbeat.into()).await,
        }
    }

    async fn poll(&self, poll: Poll) -> Result<Vec<Order>, ProtocolError> {
        match &mut *self.polls.lock().await {
            Some(peer) => call_leader(peer, POLL, &poll).await,
            None => self.shared.outboxes.poll(self.shared.worker(), poll).await,
        }
    }

    async fn pause_after(&self, error: &ProtocolError) {
        sleep(match error {
            ProtocolError::Removed => Self::HEARTBEAT_INTERVAL,
            ProtocolError::DuplicateWorker => Self::HEARTBEAT_INTERVAL / 2,
            _ => RETRY_DELAY,
        })
        .await;
    }
}
