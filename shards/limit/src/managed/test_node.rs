//! A node for tests: a router and its shards' coordinators, which exchange their mail in one thread.

use std::collections::VecDeque;
use std::sync::Arc;

use base::link::MemberId;
use base::partition::Partition;
use base::time::{Nanos, Now};

use super::store::Store;
use super::{
    Coordinator, CoordinatorSetup, Mail, Message, Operation, Outbox, Outcome, Peer, Router, frames,
    owner,
};
use crate::{LimitRule, Policies};

/// Few requests, so that a shard often stops in the middle of a mail.
const REQUESTS_PER_TURN: usize = 5;

type Inbox = VecDeque<(usize, Box<Mail>)>;

pub(super) struct TestNode<T> {
    pub(super) router: Router,
    pub(super) shards: Vec<Coordinator<T>>,
    pub(super) partition: Partition,
    /// The mail of each shard, and then that of the router.
    inboxes: Vec<Inbox>,
    pub(super) me: MemberId,
    pub(super) members: Vec<MemberId>,
    pub(super) leaving: Vec<MemberId>,
    /// A shard that does not run.
    pub(super) stalled: Option<usize>,
    /// The frames that have left the node.
    pub(super) sent: Vec<(Peer, Vec<u8>)>,
}

fn post(from: usize, outbox: &mut Outbox, inboxes: &mut [Inbox]) {
    outbox.flush(|to, mail| {
        inboxes[to].push_back((from, mail));
        Ok(None)
    });
}

fn send(mail: &Mail, sent: &mut Vec<(Peer, Vec<u8>)>) {
    for (to, bytes) in
        mail.streams().filter(|(to, _)| !matches!(to, Peer::Cluster(_) | Peer::Caller))
    {
        sent.extend(frames(bytes).map(|frame| (to, frame.to_vec())));
    }
}

impl<T: Copy> TestNode<T> {
    pub(super) fn new(shards: u16, max_buckets: u32, process: u64) -> Self {
        let partition = Partition::new(shards).unwrap();
        let setup = CoordinatorSetup { partition, max_buckets, process, seed: process };
        Self {
            router: Router::new(partition),
            shards: Coordinator::for_node(setup),
            partition,
            inboxes: (0..=shards).map(|_| Inbox::new()).collect(),
            me: 1,
            members: Vec::new(),
            leaving: Vec::new(),
            stalled: None,
            sent: Vec::new(),
        }
    }

    /// A node with three shards and one limit, which is the member 1 of `members`.
    pub(super) fn with_rule(rule: LimitRule, members: &[MemberId], now: Now) -> Self {
        let mut node = Self { members: members.to_vec(), ..Self::new(3, 1 << 16, 1) };
        node.set_policies(&Policies::default().with_rules(vec![rule]).into(), now.mono);
        node.settle(now);
        node
    }

    pub(super) fn set_policies(&mut self, policies: &Arc<Policies>, now: Nanos) {
        self.shards.iter_mut().for_each(|shard| shard.set_policies(policies, now));
    }

    pub(super) fn await_members(&mut self, now: Now) {
        self.shards.iter_mut().for_each(|shard| shard.await_members(now));
    }

    pub(super) fn owner(&self, bucket: &[u8]) -> usize {
        owner(self.partition, bucket).0.into()
    }

    /// Submits an operation on a shard that does not own the bucket, if there is one.
    pub(super) fn submit(&mut self, tag: T, bucket: &[u8], operation: Operation, now: Now) {
        let shard = (self.owner(bucket) + 1) % self.shards.len();
        self.shards[shard].submit(tag, bucket, operation, now);
        self.settle(now);
    }

    pub(super) fn receive(&mut self, from: Peer, message: Message<'_>, now: Now) {
        let mut frame = Vec::new();
        message.encode(&mut frame);
        assert_eq!(self.router.receive(from, &frame, now.mono), Ok(frame.len()));
        self.settle(now);
    }

    /// Passes the frames that this node has sent to `other`, and loses those for other members.
    pub(super) fn deliver(&mut self, other: &mut Self, now: Now) {
        for (to, frame) in std::mem::take(&mut self.sent) {
            if to == Peer::Member(other.me) {
                other.receive(Peer::Member(self.me), Message::decode(&frame[4..]).unwrap(), now);
            }
        }
    }

    /// The messages that have left the node.
    pub(super) fn messages(&self) -> impl Iterator<Item = (Peer, Message<'_>)> {
        self.sent.iter().map(|(to, frame)| (*to, Message::decode(&frame[4..]).unwrap()))
    }

    /// Takes the outcomes of the complete operations.
    pub(super) fn take_outcomes(&mut self) -> Vec<(T, Outcome)> {
        let mut outcomes = Vec::new();
        for shard in &mut self.shards {
            outcomes.extend(shard.output.done.iter().map(|(_, outcome)| outcome));
            shard.output.done.clear();
        }
        outcomes
    }

    /// Runs the router and the shards until none has anything to do at this time.
    pub(super) fn settle(&mut self, now: Now) {
        let (count, stalled) = (self.shards.len(), self.stalled);
        let running = || (0..count).filter(|shard| Some(*shard) != stalled);
        running().for_each(|shard| self.run_shard(shard, now));
        loop {
            self.run_router(now.mono);
            let mut has_run = false;
            for shard in running() {
                let is_due = self.shards[shard].next_tick().is_some_and(|due| due <= now.mono);
                if is_due || !self.inboxes[shard].is_empty() {
                    self.run_shard(shard, now);
                    has_run = true;
                }
            }
            if !has_run {
                return;
            }
        }
    }

    /// Runs one turn of a shard.
    pub(super) fn run_shard(&mut self, shard: usize, now: Now) {
        let (coordinator, mut budget) = (&mut self.shards[shard], REQUESTS_PER_TURN);
        while let Some((_, mail)) = self.inboxes[shard].front_mut()
            && coordinator.receive(mail, &mut budget, now)
        {
            self.inboxes[shard].pop_front();
        }
        coordinator.tick(now);
        post(shard, &mut coordinator.output.outbox, &mut self.inboxes);
    }

    fn run_router(&mut self, now: Nanos) {
        let address = self.shards.len();
        for (shard, mail) in self.inboxes[address].drain(..) {
            send(&mail, &mut self.sent);
            self.router.read_mail(shard, &mail);
        }
        self.router.set_members(self.me, &self.members, &self.leaving, now);
        self.router.tick(now);
        send(&self.router.for_nodes, &mut self.sent);
        self.router.for_nodes.clear();
        post(address, &mut self.router.outbox, &mut self.inboxes);
    }
}

impl Store {
    /// The encoded state of a bucket; empty if it is full.
    pub(super) fn state_of(&self, name: &[u8], now: Nanos) -> Vec<u8> {
        let mut state = Vec::new();
        if let Some(place) = self.find(name) {
            self.encode(place, now, &mut state);
        }
        state
    }
}
