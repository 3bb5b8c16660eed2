//! One node's side of the rate limit protocol: decides operations, or forwards them to their
//! bucket's home, the cluster member that owns the bucket.
//!
//! Every submitted operation gets an outcome. If a home fails, its operations go to the next member
//! in the bucket's rendezvous hash order, and finally to this node.

mod reports;
mod slots;
mod transitions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::slots::PendingReleases;
use self::transitions::Transitions;
use super::ledger::Origin;
use super::peers::{CONNECT_TIMEOUT, PING_INTERVAL, Peers};
use super::protocol::{FEATURE_LEVEL, Message, Operation, Outcome};
use super::store::{SavedBucket, Store, insert_name};
use crate::limit::{Policies, Quota, Scope, Verdict};
use crate::link::MemberId;
use crate::time::{Nanos, Now};

/// How often a node reports its usage of eventually consistent limits to the other nodes. Also the
/// interval of the coordinator's other timers.
pub const REPORT_INTERVAL: Nanos = Nanos(50 * Nanos::MILLISECOND.0);
/// How often changed buckets of durable limits are saved to disk and replicated to other nodes.
const SAVE_INTERVAL: Nanos = Nanos::SECOND;
/// Time after which a forwarded operation without a response is decided locally.
const RESPONSE_TIMEOUT: Nanos = CONNECT_TIMEOUT.after(Nanos::SECOND);
/// Number of buckets that are replicated to other members per timer interval, after the set of
/// reachable members has changed.
const RESYNC_STEP: usize = 4_096;
/// Maximum bytes of buckets that are replicated per timer interval, so that large sliding logs do
/// not delay heartbeats.
const RESYNC_STEP_BYTES: usize = 1 << 20;

/// An effect that the caller of a [`Coordinator`] has to perform.
#[derive(Debug)]
pub enum Output<T> {
    /// Sends a message to another cluster member. The message may be lost.
    Send(MemberId, Message),
    /// A submitted operation on the named bucket is complete.
    Done(T, Box<[u8]>, Outcome),
    /// Reports that this process, while draining after a hot upgrade, has admitted this many tokens
    /// from the named bucket. The caller must charge them to the new process's copy of the bucket.
    Admitted(Box<[u8]>, u32),
    /// Writes these buckets to disk.
    Save(Vec<SavedBucket>),
    /// A member has become reachable (`true`) or unreachable.
    Reachable(MemberId, bool),
}

#[derive(Debug)]
struct Forwarded<T> {
    tag: T,
    name: Box<[u8]>,
    operation: Operation,
    home: MemberId,
    sent: Nanos,
}

#[derive(Debug, Default)]
struct Timers {
    tick: Nanos,
    ping: Nanos,
    save: Nanos,
}

/// Decides or forwards the operations on the rate limits that the node keeps centrally rather than
/// in its shards. `T` identifies the submitter of an operation.
#[derive(Debug)]
pub struct Coordinator<T> {
    policies: Arc<Policies>,
    store: Store,
    peers: Peers,
    forwarded: BTreeMap<u64, Forwarded<T>>,
    /// Requests for a concurrency slot or a summed quota that were resent elsewhere because their
    /// member stopped responding: bucket name and cost by request ID. Kept so that a late grant can
    /// be released.
    abandoned: BTreeMap<u64, (Box<[u8]>, u32)>,
    last_id: u64,
    /// Tokens of eventually consistent limits that this node has admitted since its last report to
    /// the other nodes, by bucket.
    unreported: BTreeMap<Box<[u8]>, u32>,
    /// Buckets to copy to other nodes with the next save: changed ones of durable, strictly
    /// consistent limits, and those of eventual limits that other nodes have exhausted.
    uncopied: BTreeSet<Box<[u8]>>,
    /// While all durable buckets are being replicated to other members: the name of the last one
    /// sent.
    resync: Option<Box<[u8]>>,
    releases: PendingReleases,
    transitions: Transitions,
    /// Operations on durable limits that wait until this node has received the other members'
    /// copies of their buckets.
    held: Vec<(T, Box<[u8]>, Operation)>,
    timers: Timers,
    /// Pending effects, which the caller drains and performs after calling the coordinator.
    pub output: Vec<Output<T>>,
}

impl<T> Coordinator<T> {
    /// Creates a coordinator. `first_id`, its first request ID, must differ between process runs,
    /// so that a late response to an earlier process matches no new request.
    pub fn new(max_buckets: u32, first_id: u64) -> Self {
        let mut store = Store::new(max_buckets);
        store.origin = Some(Origin::new(first_id));
        Self {
            policies: Arc::default(),
            store,
            peers: Peers::default(),
            forwarded: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            last_id: first_id,
            unreported: BTreeMap::new(),
            uncopied: BTreeSet::new(),
            resync: None,
            releases: PendingReleases::default(),
            transitions: Transitions::default(),
            held: Vec::new(),
            timers: Timers::default(),
            output: Vec::new(),
        }
    }

    /// Adds a bucket from the disk that was saved `age` ago.
    pub fn restore(&mut self, name: &[u8], state: &[u8], age: Nanos, now: Now) {
        self.store.restore(name, state, age, now.mono);
    }

    /// Merges in a bucket's usage that the old process of an upgrade saved `age` ago, while this
    /// process was starting.
    pub fn inherit(&mut self, name: &[u8], state: &[u8], age: Nanos, now: Now) {
        match self.policies.managed(name) {
            Some(rule) => self.store.merge(rule, name, state, age, now),
            None => self.restore(name, state, age, now),
        }
    }

    /// Charges a bucket for tokens that the old process of an upgrade admitted while this process
    /// was already serving.
    pub fn inherit_charge(&mut self, name: &[u8], tokens: u32, now: Now) {
        self.execute(name, Operation::Charge(tokens), now);
    }

    /// Whether no operation is in flight to a reachable member.
    pub fn is_quiet(&self) -> bool {
        self.forwarded.is_empty() && !self.releases.awaits(|it| self.peers.is_reachable(it))
    }

    /// The longest smoothed round trip to another member.
    pub fn max_round_trip(&self) -> Nanos {
        self.peers.max_round_trip()
    }

    /// Submits an operation on the named bucket. Its outcome follows as [`Output::Done`] with the
    /// same `tag`.
    pub fn submit(&mut self, tag: T, name: Box<[u8]>, operation: Operation, now: Now) {
        let rule = self.policies.managed(&name);
        let scope = rule.map_or(Scope::Node, |rule| rule.scope);
        if rule.is_some_and(|rule| self.transitions.holds(rule, now.mono)) {
            return self.held.push((tag, name, operation));
        }
        // A guest gets no reports, so its own copies of eventual limits are outdated.
        let is_remote = match (scope, operation) {
            (Scope::Node, _) | (Scope::Eventual, Operation::Charge(_)) => false,
            (Scope::Eventual, _) => self.peers.is_guest(),
            (Scope::Strict, _) => true,
        };
        let home = if is_remote { self.peers.home(&name) } else { self.peers.me };
        if scope == Scope::Eventual
            && matches!(operation, Operation::Charge(_))
            && !self.is_summed(&name, scope)
        {
            self.broadcast(&name, operation);
        }
        if operation == Operation::Reset && scope != Scope::Node {
            // Copies would bring the old usage back.
            self.execute(&name, operation, now);
            self.broadcast(&name, operation);
        }
        if matches!(operation, Operation::Release { .. }) {
            self.release_at_former_homes(&name, operation, now);
        }
        if home == self.peers.me {
            return self.complete_locally(tag, name, operation, now);
        }
        self.last_id += 1;
        self.output
            .push(Output::Send(home, Message::Request(self.last_id, name.clone(), operation)));
        let forwarded = Forwarded { tag, name, operation, home, sent: now.mono };
        self.forwarded.insert(self.last_id, forwarded);
    }

    fn complete_locally(&mut self, tag: T, name: Box<[u8]>, operation: Operation, now: Now) {
        // Without a rule, the limit has just been deleted.
        let outcome = self.execute(&name, operation, now);
        let outcome = outcome.unwrap_or(Outcome::unlimited(Quota::default()));
        if let Operation::Charge(tokens @ 1..) = operation
            && outcome.verdict == Verdict::Admit
            && self.is_summed(&name, Scope::Eventual)
        {
            self.store.count_charge(&name, tokens, now);
            self.queue_report(&name, tokens);
        }
        if self.peers.is_guest()
            && let Operation::Take { cost, .. } | Operation::Charge(cost) = operation
            && outcome.verdict == Verdict::Admit
            && self.policies.managed(&name).is_some_and(|rule| rule.is_durable())
        {
            self.output.push(Output::Admitted(name.clone(), cost.saturating_add(outcome.leased)));
        }
        self.output.push(Output::Done(tag, name, outcome));
    }

    fn execute(&mut self, name: &[u8], mut operation: Operation, now: Now) -> Option<Outcome> {
        let rule = self.policies.managed(name)?;
        if let Operation::Take { lease, .. } = &mut operation {
            let burst = rule.quota_of(name).map_or(0, |quota| quota.burst);
            *lease = (*lease).min((burst / (2 * self.peers.count() as u32)).max(rule.cost));
        }
        let outcome = self.store.apply(rule, name, operation, now);
        let taken = match operation {
            Operation::Take { cost, .. } if outcome.verdict == Verdict::Admit => {
                cost.saturating_add(outcome.leased)
            }
            // An eventual charge is reported where it is submitted.
            Operation::Charge(cost) if rule.scope == Scope::Strict => cost,
            _ => 0,
        };
        // Reports carry only differences. If this node counts more than the others, they would take
        // every new token, so they get its level.
        let is_outrun = matches!(operation, Operation::Charge(cost) if outcome.remaining < cost);
        let is_refund = matches!(operation, Operation::Release { .. } | Operation::Reset);
        match rule.scope {
            _ if self.peers.count() == 1 => {}
            Scope::Eventual if is_outrun => insert_name(&mut self.uncopied, name),
            Scope::Strict if is_refund && self.store.sums(rule) => {
                insert_name(&mut self.uncopied, name)
            }
            _ if taken == 0 => {}
            Scope::Eventual => self.queue_report(name, taken),
            Scope::Strict if self.is_copied(rule) => insert_name(&mut self.uncopied, name),
            _ => {}
        }
        Some(outcome)
    }

    fn broadcast(&mut self, name: &[u8], operation: Operation) {
        let send = |member| Output::Send(member, Message::Request(0, name.into(), operation));
        self.output.extend(self.peers.reachable().map(send));
    }

    /// Handles a message of another member.
    pub fn receive(&mut self, from: MemberId, message: Message, now: Now) {
        if let Message::Ping(_, level) | Message::Pong(_, level) = message {
            self.peers.set_level(from, level);
            self.store.set_mixed(self.peers.has_old_member());
        }
        match message {
            Message::Ping(sent, _) => {
                // A member pings only once it knows the limits. It has dropped earlier copies.
                if self.peers.is_first_ping(from, now.mono) {
                    self.resync = Some(Box::default());
                }
                self.output.push(Output::Send(from, Message::Pong(sent, FEATURE_LEVEL)));
            }
            Message::Pong(sent, _) => {
                if self.peers.pong(from, sent, now.mono) {
                    self.output.push(Output::Reachable(from, true));
                    self.resync = Some(Box::default());
                }
            }
            Message::Copy(name, state) => self.merge(&name, &state, self.peers.delay(from), now),
            Message::Report(name, tally, tokens) => {
                self.receive_report(from, name, (tally, tokens), now)
            }
            Message::Request(..) | Message::Fetch(_) => {
                let response = self.respond(message, now);
                self.output.extend(response.map(|response| Output::Send(from, response)));
            }
            Message::Response(id, outcome) => {
                self.peers.record_contact(from, now.mono);
                self.releases.acknowledge(id, from);
                let Some(Forwarded { tag, name, operation, .. }) = self.forwarded.remove(&id)
                else {
                    return self.release_abandoned(from, id, outcome);
                };
                match outcome {
                    Some(outcome) => self.output.push(Output::Done(tag, name, outcome)),
                    None => self.complete_locally(tag, name, operation, now),
                }
            }
        }
    }

    /// Handles a message for which the sender's identity does not matter, such as a request from
    /// the old process of an upgrade. Returns the response, if any.
    pub fn respond(&mut self, message: Message, now: Now) -> Option<Message> {
        match message {
            Message::Ping(sent, _) => {
                (self.peers.count() > 1).then_some(Message::Pong(sent, FEATURE_LEVEL))
            }
            Message::Request(id, name, operation) => {
                let outcome = self.execute(&name, operation, now);
                (id != 0).then_some(Message::Response(id, outcome))
            }
            Message::Copy(name, state) => {
                self.merge(&name, &state, Nanos(0), now);
                None
            }
            Message::Fetch(name) => {
                let SavedBucket { name, state, .. } = self.store.encode(&name, now.mono);
                (!state.is_empty()).then_some(Message::Copy(name, state))
            }
            Message::Pong(..) | Message::Response(..) | Message::Report(..) => None,
        }
    }

    /// Merges a copy that has travelled for about `delay`.
    fn merge(&mut self, name: &[u8], state: &[u8], delay: Nanos, now: Now) {
        let Some(rule) = self.policies.managed(name) else { return };
        // Eventual copies go back and forth, and would lose the refill of each trip.
        let age = if rule.scope == Scope::Eventual { delay } else { Nanos(0) };
        self.store.merge(rule, name, state, age, now);
    }

    /// Handles a link to a member that has broken, or could not be opened.
    pub fn link_failed(&mut self, member: MemberId, now: Now) {
        if self.peers.mark_down(member, now.mono) {
            self.output.push(Output::Reachable(member, false));
            self.reroute(now);
        }
    }

    /// Resubmits the rate limit operations that were forwarded to a member that is now down, and
    /// restarts the replication of all durable buckets.
    fn reroute(&mut self, now: Now) {
        self.resync = Some(Box::default());
        for (id, waiting) in std::mem::take(&mut self.forwarded) {
            if self.peers.is_reachable(waiting.home) {
                self.forwarded.insert(id, waiting);
                continue;
            }
            self.abandon(id, &waiting.name, waiting.operation);
            self.submit(waiting.tag, waiting.name, waiting.operation, now);
        }
    }

    /// When [`Self::tick`] has to be called next.
    pub fn next_tick(&self) -> Option<Nanos> {
        if self.peers.count() > 1 || !self.held.is_empty() {
            return Some(self.timers.tick);
        }
        // A single node with cluster limits has to notice new members.
        let has_work = !self.store.is_idle() || self.policies.has_cluster_limits();
        has_work.then_some(self.timers.tick.after(Nanos(4 * REPORT_INTERVAL.0)))
    }

    /// Fires the timers that are due.
    pub fn tick(&mut self, now: Now) {
        // A guest saves at once, since its successor may read the usage at any moment.
        if self.peers.is_guest() {
            self.save(now);
        }
        if now.mono < self.timers.tick {
            return;
        }
        self.timers.tick = now.mono.after(REPORT_INTERVAL);
        for (tag, name, operation) in std::mem::take(&mut self.held) {
            self.submit(tag, name, operation, now);
        }
        self.repeat_releases(now.mono);
        for member in self.peers.silent(now.mono) {
            self.link_failed(member, now);
        }
        if now.mono >= self.timers.ping {
            self.timers.ping = now.mono.after(PING_INTERVAL);
            let ping = |member| Output::Send(member, Message::Ping(now.mono, FEATURE_LEVEL));
            self.output.extend(self.peers.all().map(ping));
        }
        while let Some(oldest) = self.forwarded.first_entry()
            && now.mono.since(oldest.get().sent) > RESPONSE_TIMEOUT
        {
            let (id, Forwarded { tag, name, operation, .. }) = oldest.remove_entry();
            self.abandon(id, &name, operation);
            self.complete_locally(tag, name, operation, now);
        }
        self.send_reports(now.mono);
        if let Some(last) = self.resync.take().filter(|_| !self.peers.is_guest()) {
            self.resync = self.resync_after(&last, now.mono);
        }
        if now.mono >= self.timers.save || self.peers.is_leaving() {
            self.save(now);
        }
        self.store.sweep(now.mono);
    }

    /// Saves the changed buckets of durable limits and replicates them to other members. Call this
    /// before a shutdown, too.
    pub fn save(&mut self, now: Now) {
        self.timers.save = now.mono.after(SAVE_INTERVAL);
        for name in std::mem::take(&mut self.uncopied) {
            self.copy(&name, now.mono);
        }
        let unsaved = self.store.take_unsaved(now.mono);
        if !unsaved.is_empty() {
            self.output.push(Output::Save(unsaved));
        }
    }

    /// Copies the next durable buckets after `last` to other members. Returns the last one copied,
    /// or `None` when the resync is complete.
    fn resync_after(&mut self, last: &[u8], now: Nanos) -> Option<Box<[u8]>> {
        let mut bytes = 0;
        for (index, name) in self.store.names_after(last, RESYNC_STEP).into_iter().enumerate() {
            bytes += self.copy(&name, now);
            if index + 1 == RESYNC_STEP || bytes >= RESYNC_STEP_BYTES {
                return Some(name);
            }
        }
        None
    }

    /// Sends a bucket to the members that keep a copy, and returns its size.
    fn copy(&mut self, name: &[u8], now: Nanos) -> usize {
        let Some(rule) = self.policies.managed(name).filter(|rule| self.is_copied(rule)) else {
            return 0;
        };
        let replicas = match rule.scope {
            Scope::Strict => self.peers.replicas(name),
            Scope::Node if !self.transitions.is_rescoped(rule) => return 0,
            Scope::Node | Scope::Eventual => self.peers.reachable().collect(),
        };
        let SavedBucket { name, state, .. } = self.store.encode(name, now);
        let send = |member| Output::Send(member, Message::Copy(name.clone(), state.clone()));
        self.output.extend(replicas.into_iter().filter(|_| !state.is_empty()).map(send));
        state.len()
    }
}
