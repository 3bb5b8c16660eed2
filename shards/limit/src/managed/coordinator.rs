//! One shard's side of the rate limit protocol: keeps the buckets of its slots, and forwards
//! operations on other buckets to their shard, or to their home on another node.
//!
//! Every submitted operation gets an outcome. If a home fails, its operations go to the next member
//! in the bucket's rendezvous hash order, and finally to this node.

mod admission;
mod backup;
mod decisions;
mod delegated;
mod exchange;
mod inbox;
mod passes;
mod pending;
mod reports;
mod slots;
mod transitions;

use std::sync::Arc;

use base::ids::ShardId;
use base::partition::Partition;
use base::slot::slot_of;
use base::time::{Nanos, Now};

use self::admission::{Requester, Waiting};
pub use self::backup::{BackupScope, ImportError};
use self::exchange::Exchange;
use self::passes::Passes;
pub(super) use self::pending::shard_of_request;
use self::pending::{Forwarded, Request};
use self::slots::PendingReleases;
use self::transitions::Transitions;
use super::batch::Batch;
use super::ledger::Origin;
use super::mail::{Barrier, Outbox, Peer};
use super::partners::SharedLimits;
use super::peers::CONNECT_TIMEOUT;
use super::protocol::{Message, Operation, Outcome};
use super::store::{SavedBuckets, Store};
use super::view::View;
use crate::{Policies, Scope};

/// How often a node reports its usage of eventually consistent limits to the other nodes. Also the
/// interval of the protocol's other timers.
pub const REPORT_INTERVAL: Nanos = Nanos(50 * Nanos::MILLISECOND.0);
/// Time after which an operation that another node has not responded to is decided locally.
const RESPONSE_TIMEOUT: Nanos = CONNECT_TIMEOUT.after(Nanos::SECOND);

/// The shard that keeps the named bucket on this node.
#[inline]
pub fn owner(partition: Partition, bucket: &[u8]) -> ShardId {
    if partition.is_single() { ShardId(0) } else { partition.spread().home(slot_of(bucket)) }
}

/// The settings that the [`Coordinator`]s of a node share.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorSetup {
    /// The node's shards.
    pub partition: Partition,
    /// Maximum number of buckets of the whole node (`--limit-buckets`).
    pub max_buckets: u32,
    /// Identifies this process in tallies, and is the number of its first request. It must exceed
    /// the numbers of earlier processes, so that a late response to them matches no new request.
    pub process: u64,
    /// The seed of the bucket table's hash.
    pub seed: u64,
}

/// The effects of a [`Coordinator`], which its caller performs and clears.
#[derive(Debug)]
pub struct Output<T> {
    /// Mail for the other shards and the limit service.
    pub outbox: Outbox,
    /// Submitted operations that are complete, by bucket name.
    pub done: Batch<(T, Outcome)>,
    /// Buckets to write to disk.
    pub saved: SavedBuckets,
    /// Tokens that this process has admitted while it drains after a hot upgrade, by bucket name.
    /// They must be charged to the new process's buckets.
    pub admitted: Batch<u32>,
}

/// Decides or forwards one shard's operations on managed limits. `T` identifies the submitter of an
/// operation.
#[derive(Debug)]
pub struct Coordinator<T> {
    shard: ShardId,
    partition: Partition,
    policies: Arc<Policies>,
    store: Store,
    view: Arc<View>,
    forwarded: Forwarded<T>,
    releases: PendingReleases,
    transitions: Transitions,
    /// Operations that wait for a view, for the other members' copies of their buckets, or for the
    /// end of a pause.
    held: Batch<(T, Operation)>,
    passes: Passes,
    shared: SharedLimits,
    exchange: Exchange,
    /// Requests of shared limits that wait for the other clusters' confirmations.
    waiting: Batch<Waiting<T>>,
    /// The step that the limit service awaits.
    barrier: Option<Barrier>,
    next_timers: Nanos,
    /// The effects of the calls so far.
    pub output: Output<T>,
}

impl<T: Copy> Coordinator<T> {
    /// Creates the coordinator of each shard.
    pub fn for_node(setup: CoordinatorSetup) -> Vec<Self> {
        let stores = Store::for_node(setup.max_buckets, setup.partition.shards(), setup.seed);
        (0..).zip(stores).map(|(shard, store)| Self::new(ShardId(shard), store, setup)).collect()
    }

    fn new(shard: ShardId, mut store: Store, setup: CoordinatorSetup) -> Self {
        let CoordinatorSetup { partition, process, .. } = setup;
        store.origin = Some(Origin::new(process));
        let output = Output {
            outbox: Outbox::new(partition.shards()),
            done: Batch::default(),
            saved: SavedBuckets::default(),
            admitted: Batch::default(),
        };
        Self {
            shard,
            partition,
            policies: Arc::default(),
            store,
            view: Arc::default(),
            forwarded: Forwarded::new(shard, partition.shards(), process),
            releases: PendingReleases::default(),
            transitions: Transitions::default(),
            held: Batch::default(),
            passes: Passes::default(),
            shared: SharedLimits::default(),
            exchange: Exchange::default(),
            waiting: Batch::default(),
            barrier: None,
            next_timers: Nanos(0),
            output,
        }
    }

    /// Adds a bucket of this shard from the disk, which was saved `age` ago.
    pub fn restore(&mut self, name: &[u8], state: &[u8], age: Nanos, now: Now) {
        self.store.restore(name, state, age, now.mono);
    }

    /// Submits an operation on the named bucket. Its outcome follows in [`Output::done`], with the
    /// same `tag`.
    pub fn submit(&mut self, tag: T, name: &[u8], operation: Operation, now: Now) {
        if self.transitions.is_paused {
            return self.held.push(name, (tag, operation));
        }
        self.dispatch(tag, name, operation, now);
    }

    fn dispatch(&mut self, tag: T, name: &[u8], operation: Operation, now: Now) {
        let rule = self.policies.managed(name);
        let scope = rule.map_or(Scope::Node, |rule| rule.scope);
        if rule.is_some_and(|rule| self.transitions.holds(rule, &self.view, now.mono)) {
            return self.held.push(name, (tag, operation));
        }
        if scope != Scope::Node && self.view.has_delegate {
            return self.forward(Peer::Delegate, tag, name, operation, now);
        }
        // A guest gets no reports, so its own copies of eventual limits are outdated.
        let is_remote = match (scope, operation) {
            (Scope::Node, _) | (Scope::Eventual, Operation::Charge(_)) => false,
            (Scope::Eventual, _) => self.view.is_guest(),
            (Scope::Strict, _) => true,
        };
        if operation == Operation::Reset && scope != Scope::Node {
            // Copies would bring the old usage back.
            self.execute_on_node(name, operation, now);
            self.broadcast(name, operation);
        }
        if matches!(operation, Operation::Release { .. }) {
            self.release_at_former_homes(name, operation, now);
        }
        match is_remote.then(|| self.view.home(name)).filter(|home| *home != self.view.own.id) {
            Some(home) => self.forward(Peer::Member(home), tag, name, operation, now),
            None => self.decide_on_node(tag, name, operation, now),
        }
    }

    /// Has this node decide an operation, whichever is the bucket's home.
    fn decide_on_node(&mut self, tag: T, name: &[u8], operation: Operation, now: Now) {
        let owner = owner(self.partition, name);
        if owner != self.shard {
            return self.forward(Peer::Shard(owner), tag, name, operation, now);
        }
        self.serve(Requester::Local(tag), name, operation, now);
    }

    /// Applies an operation to this node's copy of a bucket, without an outcome.
    fn execute_on_node(&mut self, name: &[u8], operation: Operation, now: Now) {
        let owner = owner(self.partition, name);
        if owner == self.shard {
            self.execute(name, operation, None, now);
        } else {
            self.send(Peer::Shard(owner), Message::Request(0, name, operation));
        }
    }

    fn forward(&mut self, to: Peer, tag: T, name: &[u8], operation: Operation, now: Now) {
        let name_copy = self.forwarded.copy_name(name);
        let request = Request { tag, name: name_copy, operation, to, sent: now.mono };
        let id = self.forwarded.insert(request);
        self.send(to, Message::Request(id, name, operation));
    }

    fn send(&mut self, to: Peer, message: Message<'_>) {
        self.output.outbox.send(self.shard, to, message);
    }

    fn broadcast(&mut self, name: &[u8], operation: Operation) {
        for member in self.view.reachable() {
            let request = Message::Request(0, name, operation);
            self.output.outbox.send(self.shard, Peer::Member(member.id), request);
        }
    }

    /// Resubmits the operations that were forwarded to a member that is now down.
    fn reroute(&mut self, now: Now) {
        let is_lost = |to| matches!(to, Peer::Member(member) if !self.view.is_reachable(member));
        for (id, Request { tag, name, operation, .. }) in self.forwarded.take_remote(is_lost) {
            self.abandon(id, &name, operation);
            self.dispatch(tag, &name, operation, now);
        }
    }

    fn resubmit_held(&mut self, now: Now) {
        if !self.transitions.is_paused {
            for (name, (tag, operation)) in std::mem::take(&mut self.held).iter() {
                self.dispatch(tag, name, operation, now);
            }
        }
    }

    /// When [`Self::tick`] has to be called next. It must also follow each other call.
    pub fn next_tick(&self) -> Option<Nanos> {
        if self.passes.is_running() || self.exchange.is_running() {
            return Some(Nanos(0));
        }
        let has_timers = !self.held.is_empty()
            || self.forwarded.has_remote()
            || !self.releases.is_empty()
            || self.store.has_changes()
            || self.passes.is_resyncing()
            || self.exchange.is_walking()
            || !self.waiting.is_empty()
            || self.shared.has_deadline()
            || self.transitions.is_rescoping();
        if has_timers {
            return Some(self.next_timers);
        }
        (!self.store.is_empty()).then_some(self.next_timers.after(Nanos(4 * REPORT_INTERVAL.0)))
    }

    /// Fires the timers that are due, and does one step of saving, copying and reporting.
    pub fn tick(&mut self, now: Now) {
        if now.mono >= self.next_timers {
            self.next_timers = now.mono.after(REPORT_INTERVAL);
            self.follow_transitions(now.mono);
            self.resubmit_held(now);
            self.repeat_releases(now.mono);
            let overdue = now.mono.since(RESPONSE_TIMEOUT);
            while let Some((id, request)) = self.forwarded.take_expired(overdue) {
                self.abandon(id, &request.name, request.operation);
                self.decide_on_node(request.tag, &request.name, request.operation, now);
            }
            self.start_passes(now.mono);
            self.store.sweep(now.mono);
            self.retry_waiting(now);
            self.start_exchange();
        }
        if std::mem::take(&mut self.exchange.has_news) {
            self.retry_waiting(now);
        }
        let budget = self.passes.take_budget();
        self.step_passes(budget, now.mono);
        self.step_exchange(budget, now);
        self.confirm_barrier();
    }
}
