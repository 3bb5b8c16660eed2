//! The limit service's thread, and the handle through which the rest of the node uses the service.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;

use shards::limit::Policies;
use shards::limit::managed::{Caller, Coordinator, Output};
use shards::link::MemberId;
use shards::time::{Nanos, Now};

use super::delegation::{Delegate, Delegated, Delegation};
use super::file::QuotaFile;
use super::handover::{Handover, Predecessor};
use super::links::{LinkEvent, Links};
use super::port::{Command, LimitPort, PortState, Requests, Responses};
use crate::channel::ring::{Receiver, Sender, ring};
use crate::driver::{Wait, Waker};
use crate::peer::{IncomingLink, PeerDirectory};
use crate::publish::{Publisher, Subscriber};

/// Capacity of each ring between a shard and the limit service, in batches or commands.
const RING_CAPACITY: usize = 1_024;
/// Maximum number of incoming connections from other nodes that may be queued for the limit
/// service's thread.
const WAITING_LINKS: usize = 256;
const UPGRADE_STEP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// How long the rate limit thread waits for its operations on other nodes to complete before it
/// closes its connections to them.
const QUIESCE_TIMEOUT: Nanos = Nanos(250 * Nanos::MILLISECOND.0);

/// Provides the limit service with the rate limits of the active configuration.
pub trait PolicySource: Send {
    /// The limits that apply now.
    fn policies(&self) -> Arc<Policies>;
}

/// The settings of the limit service, the thread that decides cluster-wide and durable rate limits.
pub struct LimitServiceSetup {
    /// The number of shards.
    pub shards: usize,
    /// Maximum number of buckets (`--limit-buckets`).
    pub max_buckets: u32,
    /// The source of the active configuration's limits.
    pub config: Box<dyn PolicySource>,
    /// The members of the cluster.
    pub directory: Publisher<PeerDirectory>,
    /// Where quotas are saved; `None` without a data directory.
    pub data_dir: Option<PathBuf>,
    /// Whether the node was a member of a cluster before this start.
    pub is_rejoining: bool,
}

/// A step of a hot upgrade that the rate limit thread carries out: handing its quota usage to the
/// new process, or inheriting it from the old one.
enum UpgradeStep {
    Detach(Handover),
    Inherit(Arc<File>),
}

#[derive(Default)]
struct Shared {
    is_closing: AtomicBool,
    /// The next upgrade step for the service's thread, and the channel that reports its completion.
    upgrade_step: Mutex<Option<(UpgradeStep, mpsc::Sender<()>)>>,
    round_trip_ns: AtomicU64,
    delegation: Arc<Delegation>,
}

/// The handle to a node's limit service, the thread that decides cluster-wide and durable rate
/// limits. Shards never take its locks.
pub struct LimitService {
    shared: Arc<Shared>,
    waker: Waker,
    incoming: mpsc::SyncSender<IncomingLink>,
    commands: Mutex<Vec<Sender<Command>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl LimitService {
    /// Loads the saved quotas and starts the thread. Returns a port for each shard.
    ///
    /// # Errors
    /// If the quota file cannot be read, or the thread cannot start.
    pub fn start(setup: LimitServiceSetup) -> io::Result<(Self, Vec<LimitPort>)> {
        let (mut lanes, mut ends, mut commands) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..setup.shards {
            let (requests, responses) = (ring(RING_CAPACITY), ring(RING_CAPACITY));
            let (command_sender, command_receiver) = ring(RING_CAPACITY);
            lanes.push(Lane {
                requests: requests.1,
                responses: responses.0,
                unsent: None,
                waker: None,
            });
            ends.push((requests.0, responses.1, command_receiver));
            commands.push(command_sender);
        }
        let shared = Arc::<Shared>::default();
        let (incoming, links) = mpsc::sync_channel(WAITING_LINKS);
        let (started, outcome) = mpsc::channel();
        let own = shared.clone();
        let run = move || match Worker::new(setup, lanes, links, own) {
            Ok(worker) => {
                let _ = started.send(Ok(worker.links.waker()));
                worker.run();
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name("limits".into()).spawn(run)?;
        let waker: Waker = outcome.recv().map_err(io::Error::other)??;
        let port = |(requests, responses, commands)| {
            let (service, state) = (waker.clone(), PortState::default());
            LimitPort { requests, responses, commands, service, state }
        };
        let ports = ends.into_iter().map(port).collect();
        let (commands, thread) = (Mutex::new(commands), Mutex::new(Some(thread)));
        Ok((Self { shared, waker, incoming, commands, thread }, ports))
    }

    /// Accepts a connection from another node's limit service, or closes it if too many are already
    /// queued.
    pub fn accept(&self, link: IncomingLink) {
        if self.incoming.try_send(link).is_ok() {
            self.waker.wake();
        }
    }

    /// Returns the [`Delegate`] through which a sidecar forwards rate limits with `scope: cluster`
    /// to a node. From now on, their operations go to it.
    pub fn delegate(&self) -> Delegate {
        self.shared.delegation.begin(self.waker.clone())
    }

    /// Queues an admin API command for `shard`, or drops it if the queue is full. The caller must
    /// wake the shard.
    pub fn send(&self, shard: usize, command: Command) {
        let mut commands = self.commands.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = commands.get_mut(shard) {
            let _ = queue.push(Box::new(command));
        }
    }

    /// The longest measured round-trip time to another node. It is measured only while rate limits
    /// with `scope: cluster` are configured.
    pub fn round_trip(&self) -> Nanos {
        Nanos(self.shared.round_trip_ns.load(Ordering::Relaxed))
    }

    /// Saves the quotas, and hands the quota file and the node's cluster role over to the new
    /// process of an upgrade.
    ///
    /// Afterwards, other cluster members decide this process's `scope: cluster` limits. Its usage
    /// of all other quotas is written to the memory file `handover`, which the new process passes
    /// to [`Self::inherit`].
    pub fn detach(&self, handover: Arc<File>) {
        self.perform(UpgradeStep::Detach(Handover::new(handover)));
    }

    /// Adds the rate limit usage that the old process of an upgrade has counted since its
    /// [`Self::detach`], and keeps adding new usage until that process exits.
    pub fn inherit(&self, handover: Arc<File>) {
        self.perform(UpgradeStep::Inherit(handover));
    }

    fn perform(&self, step: UpgradeStep) {
        let (done, performed) = mpsc::channel();
        *self.shared.upgrade_step.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((step, done));
        self.waker.wake();
        let _ = performed.recv_timeout(UPGRADE_STEP_TIMEOUT);
    }

    /// Saves the quotas and ends the thread.
    pub fn close(&self) {
        self.shared.is_closing.store(true, Ordering::Release);
        self.waker.wake();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        let _ = thread.map(JoinHandle::join); // a panic has been reported already
    }
}

fn warn_of_loss(error: &io::Error) {
    tracing::warn!(%error, "the usage of quotas during the upgrade is lost");
}

/// The limit service's end of the message rings to and from one shard.
struct Lane {
    requests: Receiver<Requests>,
    responses: Sender<Responses>,
    unsent: Option<Box<Responses>>,
    waker: Option<Waker>,
}

struct Worker {
    /// The coordinator of cluster-wide limits. Each operation is tagged with its shard's index and
    /// its caller.
    coordinator: Coordinator<(usize, Caller)>,
    lanes: Vec<Lane>,
    links: Links,
    incoming: mpsc::Receiver<IncomingLink>,
    config: Box<dyn PolicySource>,
    directory: Subscriber<PeerDirectory>,
    members: Vec<MemberId>,
    file: Option<QuotaFile>,
    /// The in-memory file that passes quota usage to the new process of an upgrade. It replaces the
    /// quota file after [`LimitService::detach`].
    handover: Option<Handover>,
    /// The reader of the quota usage that the old process of an upgrade reports while it drains.
    predecessor: Option<Predecessor>,
    shared: Arc<Shared>,
}

impl Worker {
    fn new(
        setup: LimitServiceSetup,
        lanes: Vec<Lane>,
        incoming: mpsc::Receiver<IncomingLink>,
        shared: Arc<Shared>,
    ) -> io::Result<Self> {
        let links = Links::new()?;
        let now = links.now();
        let mut coordinator = Coordinator::new(setup.max_buckets, now.wall_us << 10);
        if setup.is_rejoining {
            coordinator.await_members(now);
        }
        let restore = |name: &[u8], state: &[u8], age| coordinator.restore(name, state, age, now);
        let file =
            setup.data_dir.map(|dir| QuotaFile::open(&dir, now.wall_us, restore)).transpose()?;
        let (config, directory) = (setup.config, setup.directory.subscribe());
        let members = directory.get().members.keys().copied().collect();
        Ok(Self {
            coordinator,
            lanes,
            links,
            incoming,
            config,
            directory,
            members,
            file,
            handover: None,
            predecessor: None,
            shared,
        })
    }

    fn run(mut self) {
        while !self.shared.is_closing.load(Ordering::Acquire) {
            let step =
                self.shared.upgrade_step.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some((step, done)) = step {
                self.perform(step);
                let _ = done.send(());
            }
            let wait = self.turn(self.links.now());
            self.poll(wait);
        }
        self.turn(self.links.now()); // the last requests have released their slots
        self.quiesce();
        self.close_file();
    }

    fn poll(&mut self, wait: Wait) {
        if let Err(error) = self.links.poll(wait, self.directory.get()) {
            fatal::exit(format_args!("the limit service cannot poll its links: {error}"));
        }
    }

    fn perform(&mut self, step: UpgradeStep) {
        match step {
            UpgradeStep::Detach(handover) => {
                self.quiesce();
                let has_file = self.file.is_some();
                self.close_file();
                self.handover = Some(handover);
                if !has_file {
                    let now = self.links.now();
                    self.coordinator.save_all(now);
                    self.handle_output(now);
                }
                self.links.become_guest();
                self.coordinator.become_guest(self.links.now());
            }
            UpgradeStep::Inherit(handover) => {
                // Otherwise the first request would bring the limits, and earlier charges would be lost.
                self.coordinator.set_policies(self.config.policies());
                let now = self.links.now();
                let inherit = |name: &[u8], state: &[u8], age| {
                    self.coordinator.inherit(name, state, age, now)
                };
                self.predecessor = Predecessor::load(handover, now.wall_us, inherit)
                    .inspect_err(warn_of_loss)
                    .ok();
            }
        }
    }

    /// Charges the rate limits for the requests that the old process of an upgrade has admitted
    /// since the last call.
    fn follow_predecessor(&mut self, now: Now) {
        let charge = |bucket: &[u8], tokens| self.coordinator.inherit_charge(bucket, tokens, now);
        self.predecessor.take_if(|it| !it.poll(charge).inspect_err(warn_of_loss).unwrap_or(false));
    }

    /// Waits, up to a timeout, for the responses to rate limit operations already sent to other
    /// nodes, without starting new ones. A lost response could leave a slot of a concurrency limit
    /// taken.
    fn quiesce(&mut self) {
        let deadline = self.links.now().mono.after(QUIESCE_TIMEOUT);
        while !self.coordinator.is_quiet() && self.links.now().mono < deadline {
            self.poll(Wait::AtMost(Nanos::MILLISECOND.0));
            let now = self.links.now();
            self.handle_link_events(now);
            self.handle_output(now);
        }
    }

    fn handle_link_events(&mut self, now: Now) {
        for event in std::mem::take(&mut self.links.events) {
            match event {
                LinkEvent::Message(from, message) => self.coordinator.receive(from, message, now),
                LinkEvent::FromGuest(guest, message) => {
                    if let Some(response) = self.coordinator.respond(message, now) {
                        self.links.reply(guest, &response);
                    }
                }
                LinkEvent::Failed(member) => self.coordinator.link_failed(member, now),
            }
        }
    }

    fn close_file(&mut self) {
        let now = self.links.now();
        self.coordinator.save(now);
        self.handle_output(now);
        self.file.take().into_iter().for_each(QuotaFile::close);
    }

    fn turn(&mut self, now: Now) -> Wait {
        if self.directory.refresh() {
            self.members = self.directory.get().members.keys().copied().collect();
        }
        let me = self.directory.get().me;
        self.coordinator.set_members(me, &self.members, now);
        self.coordinator.set_leaving(&self.directory.get().leaving, now);
        while let Ok(link) = self.incoming.try_recv() {
            self.links.accept(self.directory.get(), link, now.mono);
        }
        self.handle_link_events(now);
        self.follow_predecessor(now);
        for shard in 0..self.lanes.len() {
            for _ in 0..RING_CAPACITY {
                let Some(requests) = self.lanes[shard].requests.pop() else { break };
                if requests.is_config_new {
                    self.coordinator.set_policies(self.config.policies());
                    self.coordinator.set_members(me, &self.members, now);
                }
                for (name, caller) in requests.batch.iter() {
                    if !self.shared.delegation.offer(&*self.config, (shard, caller), name) {
                        self.coordinator.submit(
                            (shard, caller),
                            name.into(),
                            caller.operation,
                            now,
                        );
                    }
                }
                self.lanes[shard].waker = Some(requests.shard);
            }
        }
        for Delegated { bucket, caller, outcome, shard } in self.shared.delegation.take_returned() {
            match outcome {
                Some(outcome) => self.lanes[shard]
                    .unsent
                    .get_or_insert_default()
                    .push(&bucket, (caller, outcome)),
                None => self.coordinator.submit((shard, caller), bucket, caller.operation, now),
            }
        }
        self.coordinator.tick(now);
        self.handle_output(now);
        self.shared.round_trip_ns.store(self.coordinator.max_round_trip().0, Ordering::Relaxed);
        let is_behind = self.lanes.iter().any(|lane| lane.unsent.is_some());
        let retry = is_behind.then_some(now.mono.after(Nanos::MILLISECOND));
        let poll = self.predecessor.as_ref().map(|_| now.mono.after(Predecessor::POLL_INTERVAL));
        let deadlines =
            [self.coordinator.next_tick(), self.links.next_deadline(now.mono), retry, poll];
        let next = deadlines.into_iter().flatten().min();
        next.map_or(Wait::Forever, |at| Wait::AtMost(at.since(now.mono).0))
    }

    fn handle_output(&mut self, now: Now) {
        for output in self.coordinator.output.drain(..) {
            match output {
                Output::Send(to, message) => self.links.send(to, &message),
                Output::Done((shard, caller), name, outcome) => {
                    self.lanes[shard].unsent.get_or_insert_default().push(&name, (caller, outcome));
                }
                Output::Admitted(bucket, tokens) => {
                    self.handover.iter_mut().for_each(|handover| handover.charge(&bucket, tokens));
                }
                Output::Save(buckets) => {
                    if let Some(file) = &mut self.file {
                        file.save(&buckets, now.wall_us);
                    } else if let Some(Err(error)) =
                        self.handover.as_mut().map(|it| it.save(&buckets, now.wall_us))
                    {
                        tracing::warn!(%error, "further usage of quotas is not passed to the new process");
                        self.handover = None;
                    }
                }
                Output::Reachable(node, true) => {
                    tracing::info!(node, "a node takes part in cluster limits again");
                }
                Output::Reachable(node, false) => {
                    tracing::warn!(
                        node,
                        "a node does not respond; cluster limits go on without it"
                    );
                }
            }
        }
        for lane in &mut self.lanes {
            if let Some(responses) = lane.unsent.take() {
                lane.unsent = lane.responses.push(responses).err();
                lane.waker.iter().for_each(Waker::wake);
            }
        }
        self.links.flush(self.directory.get(), now.mono);
    }
}
