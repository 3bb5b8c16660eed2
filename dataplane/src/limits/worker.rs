//! The limit service's thread: moves frames between the shards and the links, writes the shards'
//! records, and leads the shards through an upgrade or a shutdown.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use driver::Wait;
use driver::peer::{IncomingLink, PeerDirectory};
use limit::managed::{Barrier, Mail, Peer, Router};
use shards::link::MemberId;
use shards::time::{Nanos, Now};

use super::LOG_TARGET;
use super::delegation::Delegation;
use super::engine::{Engine, RETRY_INTERVAL};
use super::handover::{Handover, Predecessor};
use super::links::Links;
use super::mailbox::Mailbox;
use super::remote_clusters::RemoteClusters;
use super::saves::Saves;
use crate::publish::Subscriber;

/// How long the service waits for the shards' operations on other nodes to complete before it
/// closes its connections to them. A lost response could leave a slot of a concurrency limit taken.
const PAUSE_TIMEOUT: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// How long the service waits for a stalled shard to save or load its buckets.
const SHARD_TIMEOUT: Nanos = Nanos(8 * Nanos::SECOND.0);

/// A request of the node's main thread to the limit service.
pub(super) enum Step {
    Detach(Handover),
    Inherit(Arc<File>),
    Delegate(Delegation),
    Close,
}

/// The channels from the other threads of the node, except the shards' mail.
pub(super) struct Inputs {
    /// Each step comes with the channel that reports its completion.
    pub(super) steps: mpsc::Receiver<(Step, mpsc::Sender<()>)>,
    pub(super) links: mpsc::Receiver<IncomingLink>,
    /// The engines of shards that have stopped.
    pub(super) engines: mpsc::Receiver<Box<Engine>>,
    pub(super) directory: Subscriber<PeerDirectory>,
    pub(super) clusters: RemoteClusters,
}

pub(super) struct Worker {
    router: Router,
    mailbox: Mailbox,
    links: Links,
    saves: Saves,
    inputs: Inputs,
    members: Vec<MemberId>,
    adopted: Vec<Engine>,
    delegation: Option<Delegation>,
    /// The reader of the quota usage that the old process of an upgrade reports while it drains.
    predecessor: Option<Predecessor>,
    round_trip_ns: Arc<AtomicU64>,
}

fn warn_of_loss(error: &io::Error) {
    tracing::warn!(target: LOG_TARGET, %error, "the usage of quotas during the upgrade is lost");
}

impl Worker {
    pub(super) fn new(
        (router, mailbox): (Router, Mailbox),
        links: Links,
        saves: Saves,
        inputs: Inputs,
        round_trip_ns: Arc<AtomicU64>,
    ) -> Self {
        let members = inputs.directory.get().members.keys().copied().collect();
        Self {
            router,
            mailbox,
            links,
            saves,
            inputs,
            members,
            adopted: Vec::new(),
            delegation: None,
            predecessor: None,
            round_trip_ns,
        }
    }

    pub(super) fn run(mut self) {
        loop {
            while let Ok((step, done)) = self.inputs.steps.try_recv() {
                match step {
                    Step::Detach(handover) => self.detach(handover),
                    Step::Inherit(handover) => self.inherit(handover),
                    Step::Delegate(delegation) => {
                        self.delegation = Some(delegation);
                        self.router.delegate();
                        self.await_shards(Barrier::Sync);
                    }
                    Step::Close => {
                        self.await_shards(Barrier::Pause);
                        self.await_shards(Barrier::Save);
                        self.saves.close_file(self.links.now());
                        return;
                    }
                }
                let _ = done.send(());
            }
            let deadline = self.turn();
            self.poll(deadline);
        }
    }

    fn detach(&mut self, handover: Handover) {
        self.await_shards(Barrier::Pause);
        self.saves.hold();

        let is_on_disk = self.saves.has_file() && {
            self.await_shards(Barrier::Save);
            self.saves.close_file(self.links.now())
        };
        // Without a complete file, as on a full disk, the new process needs every bucket.
        if !is_on_disk {
            self.await_shards(Barrier::SaveAll);
        }

        self.saves.hand_over(handover, self.links.now());
        self.links.become_guest();
        self.router.become_guest(self.links.now().mono);
    }

    fn inherit(&mut self, handover: Arc<File>) {
        let inherit = |name: &[u8], state: &[u8], age| self.router.inherit(name, state, age);
        let loaded = Predecessor::load(handover, self.links.now().wall_us, inherit);
        self.predecessor = loaded.inspect_err(warn_of_loss).ok();
        self.await_shards(Barrier::Sync);
    }

    /// Goes on routing until all shards have reached `barrier`, or a timeout has passed.
    fn await_shards(&mut self, barrier: Barrier) {
        let timeout = if barrier == Barrier::Pause { PAUSE_TIMEOUT } else { SHARD_TIMEOUT };
        let end = self.links.now().mono.after(timeout);
        self.router.begin(barrier);
        loop {
            let deadline = self.turn();
            if self.router.is_reached() {
                return;
            }
            if self.links.now().mono >= end {
                if barrier != Barrier::Pause {
                    warn_of_stall(barrier);
                }
                return;
            }
            self.poll(Some(deadline.map_or(end, |deadline| deadline.min(end))));
        }
    }

    /// Sleeps until there is mail or network traffic, and routes the incoming frames.
    fn poll(&mut self, deadline: Option<Nanos>) {
        self.mailbox.park(|| self.links.waker());
        let wait = match deadline {
            _ if !self.mailbox.is_parked() => Wait::Poll,
            Some(at) => Wait::AtMost(at.since(self.links.now().mono).0),
            None => Wait::Forever,
        };
        if let Err(error) = self.links.poll(wait, self.inputs.directory.get(), &mut self.router) {
            fatal::exit(format_args!("the limit service cannot poll its links: {error}"));
        }
        self.mailbox.unpark();
        self.mailbox.send(&mut self.router.outbox);
    }

    /// Handles the shards' mail and the timers. Returns when the next turn is due.
    fn turn(&mut self) -> Option<Nanos> {
        let now = self.links.now();
        self.adopted.extend(self.inputs.engines.try_iter().map(|engine| *engine));
        self.adopted.iter_mut().for_each(|engine| engine.run_adopted(now));
        self.read_mail(now.mono);
        self.follow_members(now.mono);
        self.follow_predecessor();
        self.delegation.iter_mut().for_each(|it| it.return_outcomes(&mut self.router, now.mono));
        self.inputs.clusters.receive(&mut self.router, now.mono);
        self.router.tick(now.mono);
        self.inputs.clusters.send(&mut self.router);
        self.router.for_nodes.streams().for_each(|(to, frames)| self.links.send(to, frames));
        self.router.for_nodes.clear();
        self.links.flush(self.inputs.directory.get(), &mut self.router, now.mono);
        self.mailbox.send(&mut self.router.outbox);
        self.saves.write_if_due(now);
        self.report();
        self.deadline(now)
    }

    fn read_mail(&mut self, now: Nanos) {
        self.mailbox.collect();
        self.mailbox.read(|shard, mail: &mut Mail| {
            for (to, frames) in mail.streams() {
                match (to, &mut self.delegation) {
                    (Peer::Delegate, Some(delegation)) => delegation.offer(frames),
                    _ => self.links.send(to, frames),
                }
            }
            self.saves.add(&mail.records, now);
            self.router.read_mail(shard, mail);
            true
        });
    }

    fn follow_members(&mut self, now: Nanos) {
        if self.inputs.directory.refresh() {
            self.members = self.inputs.directory.get().members.keys().copied().collect();
        }
        let directory = self.inputs.directory.get();
        self.router.set_members(directory.me, &self.members, &directory.leaving, now);
        while let Ok(link) = self.inputs.links.try_recv() {
            self.links.accept(directory, link, now);
        }
    }

    /// Charges the rate limits for the requests that the old process of an upgrade has admitted
    /// since the last call.
    fn follow_predecessor(&mut self) {
        let charge = |bucket: &[u8], tokens| self.router.inherit_charge(bucket, tokens);
        self.predecessor.take_if(|it| !it.poll(charge).inspect_err(warn_of_loss).unwrap_or(false));
    }

    fn report(&mut self) {
        self.round_trip_ns.store(self.router.max_round_trip().0, Ordering::Relaxed);
        for (node, is_reachable) in self.router.changes.drain(..) {
            if is_reachable {
                tracing::info!(target: LOG_TARGET, node, "a node takes part in cluster limits again");
            } else {
                tracing::warn!(target: LOG_TARGET, node, "a node does not respond; cluster limits go on without it");
            }
        }
    }

    fn deadline(&self, Now { mono: now, .. }: Now) -> Option<Nanos> {
        if self.adopted.iter().any(|it| it.coordinator.next_tick().is_some_and(|at| at <= now)) {
            return Some(now);
        }
        // The mail for adopted engines wakes nobody.
        let must_poll = !self.router.outbox.is_empty() || !self.adopted.is_empty();
        let deadlines = [
            self.router.next_tick(),
            self.links.next_deadline(now),
            self.saves.deadline(),
            must_poll.then_some(now.after(RETRY_INTERVAL)),
            self.predecessor.as_ref().map(|_| now.after(Predecessor::POLL_INTERVAL)),
        ];
        deadlines.into_iter().flatten().min()
    }
}

fn warn_of_stall(barrier: Barrier) {
    tracing::warn!(target: LOG_TARGET, step = ?barrier, "a shard does not respond; some usage of quotas may be lost");
}
