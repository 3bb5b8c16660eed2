//! Carries the requests of all `corelane worker` processes connected to a node to the scheduler,
//! over three connections.
//!
//! A *link* submits batches of requests on one connection, and collects the responses on another,
//! in any order. The third only lists the workers whose heartbeats are pending, so that a backlog
//! of results costs no lease. If one fails, all pending requests fail, and their workers start new
//! sessions.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use raft::peer::{Peer, rejection_message};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::gateway::BUSY_AFTER;
use crate::job_state::{JobState, LONG, RETRY_DELAY, SchedulerLocation, call, lock};
use crate::protocol::{
    Channel, FLEET_SIZE, Heartbeat, Order, Poll, ProtocolError, RELAY_ALIVE, RELAY_COLLECT,
    RELAY_SUBMIT,
};
use crate::state::WorkerId;

/// How long requests wait for an election before their workers are sent to another node.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
/// How long the scheduler's node holds a long poll for responses to relayed worker requests while
/// none is ready.
const COLLECT_WAIT: Duration = Duration::from_secs(1);
const ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of [`RELAY_ALIVE`], which detects an unreachable scheduler. The calls with batches may
/// take much longer, since a scheduler that is only busy must keep its workers.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a poll for responses after which the scheduler's node forgets another node's relay
/// of worker requests.
const LINK_EXPIRY: Duration = Duration::from_secs(30);
const MAX_BATCH: usize = 1_000;
const MAX_BATCH_BYTES: usize = 4 << 20;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    Heartbeat(Box<Heartbeat>),
    Poll(Poll),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Response {
    Channel(Channel),
    Orders(Vec<Order>),
}

type Outcome = Result<Response, ProtocolError>;
/// The request ID and outcome of a worker request that another node has relayed to the scheduler.
/// The ID is unique per relaying connection.
type Completion = (u64, Outcome);

/// The body of [`RELAY_SUBMIT`]: a batch of worker requests that a node relays to the scheduler.
#[derive(Serialize, Deserialize)]
pub(crate) struct Submit {
    link: u64,
    requests: Vec<(u64, WorkerId, Request)>,
}

/// The body of [`RELAY_COLLECT`]: a long poll for the responses to relayed worker requests.
#[derive(Serialize, Deserialize)]
pub(crate) struct Collect {
    link: u64,
    /// The number of earlier polls for responses in this relay session, by which a lost response is
    /// detected. 0 starts a new session.
    sequence: u64,
}

struct Queued {
    worker: WorkerId,
    request: Request,
    reply: oneshot::Sender<Outcome>,
}

/// The scheduler's state for one other node that relays its workers' requests: the responses that
/// node has yet to collect.
struct InboundLink {
    completions: mpsc::UnboundedSender<Completion>,
    /// The receiver of completed requests; `None` while a poll for responses is using it.
    receiver: Option<mpsc::UnboundedReceiver<Completion>>,
    sequence: u64,
    used: Instant,
}

/// Relays the requests of `corelane worker` processes to the scheduler's node, and serves those
/// that other nodes relay to this one.
#[derive(Default)]
pub(crate) struct Relay {
    /// The queue of worker requests to relay to the scheduler's node. The first request starts the
    /// task that sends them.
    outbound: OnceLock<mpsc::UnboundedSender<Queued>>,
    inbound: Mutex<HashMap<u64, InboundLink>>,
    /// This node's job state, for the tasks that serve worker requests relayed by other nodes.
    state: OnceLock<std::sync::Weak<JobState>>,
    /// The number of workers, as the scheduler's node has last reported it.
    fleet_size: AtomicUsize,
}

impl Relay {
    /// Lets other nodes relay their workers' requests to this node.
    pub(crate) fn enable(&self, state: &Arc<JobState>) {
        self.state.get_or_init(|| Arc::downgrade(state));
    }
}

impl JobState {
    /// Passes the request of a `corelane worker` process to the scheduler, which may run on another
    /// node.
    pub(super) async fn forward(self: &Arc<Self>, worker: WorkerId, request: Request) -> Outcome {
        if self.is_scheduler() {
            return self.serve_request(worker, request).await;
        }
        let queue = self.relay.outbound.get_or_init(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            tokio::spawn(run_links(self.clone(), receiver));
            sender
        });
        let _queued =
            matches!(request, Request::Heartbeat(_)).then(|| self.queued_heartbeats.add(worker));
        let (reply, outcome) = oneshot::channel();
        let _ = queue.send(Queued { worker, request, reply });
        outcome.await.unwrap_or(Err(ProtocolError::SchedulerChanged))
    }

    /// The number of workers that are connected to the scheduler, as far as this node knows.
    pub(crate) fn fleet_size(&self) -> usize {
        match self.is_scheduler() {
            true => self.metrics().workers,
            false => self.relay.fleet_size.load(Ordering::Relaxed),
        }
    }

    async fn serve_request(&self, worker: WorkerId, request: Request) -> Outcome {
        match request {
            Request::Heartbeat(heartbeat) => {
                // Without a timeout, a relayed heartbeat would outlive its worker's request.
                let response = timeout(BUSY_AFTER, self.heartbeat(worker, heartbeat)).await;
                response.unwrap_or(Err(ProtocolError::Busy)).map(Response::Channel)
            }
            Request::Poll(poll) => self.outboxes.poll(worker, poll).await.map(Response::Orders),
        }
    }

    /// Starts serving a batch of worker requests that another node has relayed.
    pub(crate) fn submit_relayed(&self, submit: Submit) -> Result<(), ProtocolError> {
        let state = self.relay.state.get().and_then(std::sync::Weak::upgrade);
        let state = state.filter(|_| self.is_scheduler()).ok_or(ProtocolError::SchedulerChanged)?;
        let link = lock(&self.relay.inbound).get(&submit.link).map(|it| it.completions.clone());
        let completions = link.ok_or(ProtocolError::ChannelClosed)?;
        for (id, worker, request) in submit.requests {
            let (state, completions) = (state.clone(), completions.clone());
            tokio::spawn(async move {
                let _ = completions.send((id, state.serve_request(worker, request).await));
            });
        }
        Ok(())
    }

    /// Returns the ready responses to worker requests that another node has relayed. Waits briefly
    /// if there are none.
    pub(crate) async fn collect_relayed(
        &self,
        Collect { link, sequence }: Collect,
    ) -> Result<Vec<Completion>, ProtocolError> {
        let mut receiver = {
            let mut links = lock(&self.relay.inbound);
            links.retain(|_, link| link.used.elapsed() < LINK_EXPIRY);
            if !self.is_scheduler() {
                links.clear();
                return Err(ProtocolError::SchedulerChanged);
            }
            if sequence == 0 {
                let (completions, receiver) = mpsc::unbounded_channel();
                let (receiver, used) = (Some(receiver), Instant::now());
                links.insert(link, InboundLink { completions, receiver, sequence, used });
                return Ok(Vec::new());
            }
            let link = links.get_mut(&link).filter(|link| link.sequence + 1 == sequence);
            let link = link.ok_or(ProtocolError::ChannelClosed)?;
            (link.sequence, link.used) = (sequence, Instant::now());
            link.receiver.take().ok_or(ProtocolError::ChannelClosed)?
        };
        let mut next = timeout(COLLECT_WAIT, receiver.recv()).await.ok().flatten();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(completion) = next.take() {
            if let (_, Ok(Response::Orders(orders))) = &completion {
                bytes += orders.iter().map(Order::size).sum::<usize>();
            }
            batch.push(completion);
            if batch.len() < MAX_BATCH && bytes < MAX_BATCH_BYTES {
                next = receiver.try_recv().ok();
            }
        }
        if let Some(link) = lock(&self.relay.inbound).get_mut(&link) {
            link.receiver = Some(receiver);
        }
        Ok(batch)
    }
}

/// Keeps connections to the current scheduler's node open, and relays the queued worker requests
/// over them.
async fn run_links(state: Arc<JobState>, mut queue: mpsc::UnboundedReceiver<Queued>) {
    let mut last_contact = Instant::now();
    loop {
        let lead = state.lead();
        if let Some(lead) = &lead
            && let Some(peers) = state.peer(lead).zip(state.peer(lead))
            && let Some(peer) = state.peer(lead)
        {
            tokio::select! {
                Err(error) = run_link(peers, &mut queue, &mut last_contact) => {
                    tracing::debug!(%error, "the relay for workers has lost the scheduler");
                }
                Err(error) = report_alive(peer, &state) => {
                    tracing::debug!(%error, "the relay for workers cannot reach the scheduler");
                }
                () = state.lead_changed(lead) => {}
            }
        }
        let is_here = lead == Some(SchedulerLocation::Here);
        if is_here {
            last_contact = Instant::now();
        }
        if is_here || last_contact.elapsed() > ELECTION_WAIT {
            let error =
                if is_here { ProtocolError::SchedulerChanged } else { ProtocolError::NoScheduler };
            while let Ok(queued) = queue.try_recv() {
                let _ = queued.reply.send(Err(error.clone()));
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Reports to the scheduler's node whose heartbeats wait in this relay, until that node is unreachable.
/// Also fetches the number of workers.
async fn report_alive(mut peer: Peer, state: &JobState) -> io::Result<Infallible> {
    loop {
        let queued = state.queued_heartbeats.workers();
        let fleet_size = async {
            call::<()>(&mut peer, RELAY_ALIVE, &queued, ALIVE_TIMEOUT).await?;
            call(&mut peer, FLEET_SIZE, &(), ALIVE_TIMEOUT).await
        };

        match fleet_size.await {
            Ok(workers) => state.relay.fleet_size.store(workers, Ordering::Relaxed),
            // Older releases reject the calls, which shows that they are reachable, too.
            Err(error) if rejection_message(&error).is_some() => {}
            Err(error) => return Err(error),
        }
        sleep(ALIVE_INTERVAL).await;
    }
}

async fn run_link(
    (mut submits, mut collects): (Peer, Peer),
    queue: &mut mpsc::UnboundedReceiver<Queued>,
    last_contact: &mut Instant,
) -> io::Result<Infallible> {
    let link = net::runtime::random();
    let pending: Mutex<HashMap<u64, oneshot::Sender<Outcome>>> = Mutex::default();
    let mut collect = async |sequence| -> io::Result<()> {
        let request = Collect { link, sequence };
        let batch: Vec<Completion> = call(&mut collects, RELAY_COLLECT, &request, LONG).await?;
        *last_contact = Instant::now();
        for (id, outcome) in batch {
            if let Some(reply) = lock(&pending).remove(&id) {
                let _ = reply.send(outcome);
            }
        }
        Ok(())
    };
    collect(0).await?;
    let collect_all = async {
        let mut sequence = 0;
        loop {
            sequence += 1;
            collect(sequence).await?;
        }
    };
    let submit_all = async {
        let (mut batch, mut id) = (Vec::new(), 0);
        while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
            let mut requests = Vec::with_capacity(batch.len());
            for queued in batch.drain(..).filter(|queued| !queued.reply.is_closed()) {
                id += 1;
                lock(&pending).insert(id, queued.reply);
                requests.push((id, queued.worker, queued.request));
            }
            call::<()>(&mut submits, RELAY_SUBMIT, &Submit { link, requests }, LONG).await?;
        }
        Err(io::ErrorKind::BrokenPipe.into())
    };
    tokio::select! {
        error = collect_all => error,
        error = submit_all => error,
    }
}
