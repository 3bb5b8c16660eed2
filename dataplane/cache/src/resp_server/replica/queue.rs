//! Queues the reads that a replica cannot serve immediately, because they wait for replication or
//! must go to the primary. Each client's reads keep their order.

#![forbid(unsafe_code)]

use std::collections::{HashMap, VecDeque};

use driver::Driver;
use replication::{PendingRead, ReadOutcome};
use shards::command::{
    Args, CommandSpec, ConnStats, NodeApi, OwnedArgs, Shard, execute_read, home_of_read,
    relayed_form,
};
use shards::ids::{ClientId, DbId};
use shards::reply::{Protocol, Reply};
use shards::session::{Session, Transaction};
use shards::time::{Nanos, Now};

use super::ReplicaReads;
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::shard::Context;
use crate::shard::message::ReplyTo;

/// How long a read on a replica may wait for a read lease (the primary's permission to serve it
/// locally), or for a connection to the primary.
const READ_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

const NO_PRIMARY: &[u8] = b"CLUSTERDOWN The cache has no primary; `corelane status` shows why";
const PROMOTED: &[u8] = b"TRYAGAIN The node's role has changed";

enum State {
    /// The replica will serve the read itself, if its read lease from the primary allows that.
    Local(PendingRead<Reply>),
    /// Only the primary can serve the read.
    Remote,
}

/// A read with the session state that it needs to run later.
pub(in crate::resp_server) struct QueuedRead {
    reply_to: ReplyTo,
    spec: &'static CommandSpec,
    pub(super) args: OwnedArgs,
    /// The queued commands, if the read is an EXEC.
    pub(in crate::resp_server) transaction: Option<Box<Transaction>>,
    pub(super) db: DbId,
    pub(super) protocol: Protocol,
    no_touch: bool,
    deadline: Nanos,
    state: State,
    /// Whether the read has been forwarded to the primary, and awaits its reply.
    is_relayed: bool,
}

impl QueuedRead {
    pub(in crate::resp_server) fn new(
        shard: &Shard,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        reply_to: ReplyTo,
        now: Now,
    ) -> Self {
        let state = match home_of_read(shard, spec, args) == Some(shard.id) {
            true => State::Local(PendingRead::new(shard.admit_read(spec, args))),
            false => State::Remote,
        };
        Self {
            reply_to,
            spec,
            args: relayed_form(shard, spec, args),
            transaction: None,
            db: session.db,
            protocol: session.protocol,
            no_touch: session.no_touch,
            deadline: now.mono.after(READ_TIMEOUT),
            state,
            is_relayed: false,
        }
    }

    /// Tries to serve a queued read on the replica. `is_first` is `false` if an earlier read of the
    /// client was forwarded to the primary; this one can then only be forwarded too, or wait.
    fn poll(
        &mut self,
        shard: &mut Shard,
        (session, node): (&mut Session, &mut dyn NodeApi),
        is_first: bool,
        now: Now,
    ) -> ReadOutcome<Reply> {
        // A shard that is still stepping down is about to become a replica.
        let Some(replica) = &shard.replica else { return ReadOutcome::Waiting };
        let State::Local(pending) = &mut self.state else { return ReadOutcome::Relay };
        let args = self.args.as_args();
        let latest = shard.admit_read(self.spec, &args);
        if !is_first {
            return if latest.is_some() { ReadOutcome::Waiting } else { ReadOutcome::Relay };
        }
        let (gate, applied) = (replica.gate.clone(), replica.applied);
        pending.poll(&gate, (latest, applied), || {
            if shard.reads_expired_key(self.db, self.spec, &args, now) {
                return None;
            }
            let mut reply = Reply::new(self.protocol);
            session.impersonate(ClientId(0), self.protocol, self.db, self.no_touch);
            execute_read(shard, session, node, (self.spec, &args), now, &mut reply);
            Some(reply)
        })
    }

    /// Treats the read as if it had just arrived, after the primary has answered an earlier one.
    /// That reply may show changes from after this read's arrival, which it must see, too.
    fn restart(&mut self, now: Nanos) {
        self.deadline = now.after(READ_TIMEOUT);
        if let State::Local(pending) = &mut self.state {
            *pending = PendingRead::new(None);
        }
    }

    fn error(&self, text: &[u8]) -> Reply {
        let mut reply = Reply::new(self.protocol);
        reply.error(text);
        reply
    }
}

/// On a replica, each client's queue of reads that could not be served immediately. Reads that were
/// forwarded to the primary are at the front.
#[derive(Default)]
pub(in crate::resp_server) struct ReadQueues(HashMap<RemoteConn, VecDeque<QueuedRead>>);

impl ReadQueues {
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(in crate::resp_server) fn has(&self, client: RemoteConn) -> bool {
        !self.0.is_empty() && self.0.contains_key(&client)
    }

    pub(in crate::resp_server) fn push(&mut self, client: RemoteConn, read: QueuedRead) {
        self.0.entry(client).or_default().push_back(read);
    }

    /// Relays all queued reads to the primary, since their keys may leave this shard.
    pub(in crate::resp_server) fn relay_all(&mut self) {
        self.0.values_mut().flatten().for_each(|read| read.state = State::Remote);
    }

    /// Removes a client's oldest queued read once the primary has replied to it, and returns where
    /// to deliver that reply.
    pub(super) fn pop_relayed(&mut self, client: RemoteConn, now: Nanos) -> Option<ReplyTo> {
        let queue = self.0.get_mut(&client)?;
        let answered = queue.pop_front()?;

        queue.iter_mut().for_each(|read| read.restart(now));
        Some(answered.reply_to)
    }

    /// Called when the connection to the primary closes. Marks the forwarded reads as unsent, so
    /// that they are retried, which is safe for reads.
    pub(super) fn link_closed(&mut self) {
        self.0.values_mut().flatten().for_each(|read| read.is_relayed = false);
    }
}

impl ReplicaReads<'_> {
    /// Serves the replica's queued reads that have become ready, and forwards those that only the
    /// primary can serve.
    #[inline]
    pub(in crate::resp_server) fn serve_reads<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.primary.link.is_some() {
            self.check_primary_link(cx);
        }
        if self.replies.cross.as_ref().is_some_and(|cross| !cross.reads.is_empty()) {
            cx.await_read_gate();
            for (client, reply_to, reply) in self.poll_reads(cx) {
                self.replies.answer_blocked(cx, client, reply_to, reply);
            }
            self.flush_primary_link(cx);
        }
    }

    fn poll_reads<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) -> Vec<(RemoteConn, ReplyTo, Reply)> {
        let mut replies = Vec::new();
        let Some(CrossShard { reads, remote_session, .. }) = &mut self.replies.cross else {
            return replies;
        };
        let mut node = self.node.view(self.replies.conns, &*cx.driver, ConnStats::default());
        let (mut needs_link, is_promoted) = (false, cx.takes_writes());
        for (&client, queue) in &mut reads.0 {
            let mut index = queue.iter().take_while(|read| read.is_relayed).count();
            while let Some(read) = queue.get_mut(index) {
                let outcome = read.poll(cx.shard, (remote_session, &mut node), index == 0, cx.now);
                let link = self.primary.link.as_mut().filter(|link| link.is_open());
                let reply = match (outcome, link) {
                    (ReadOutcome::Ready(reply), _) => reply,
                    _ if is_promoted => read.error(PROMOTED),
                    _ if index == 0 && cx.now.mono >= read.deadline => read.error(NO_PRIMARY),
                    (ReadOutcome::Relay, Some(link)) => {
                        link.relay(client, read, cx.now.mono);
                        cx.shard.stats.relayed_reads.add(1);
                        (read.is_relayed, index) = (true, index + 1);
                        continue;
                    }
                    (outcome, _) => {
                        needs_link |= matches!(outcome, ReadOutcome::Relay);
                        break;
                    }
                };
                replies.push((client, read.reply_to, reply));
                queue.remove(index);
            }
        }
        reads.0.retain(|_, queue| !queue.is_empty());
        if needs_link {
            self.dial_primary(cx);
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use driver::ConnKey;
    use replication::{GateLease, ReadGate};
    use shards::command::lookup;
    use shards::ids::{ShardId, SlotId};
    use shards::reply_queue::ReplyQueue;
    use shards::stripes::StripeSet;
    use store::journal::Position;

    use super::*;

    const CONN: ConnKey = ConnKey { index: 0, generation: 0 };
    const CLIENT: RemoteConn = RemoteConn { shard: ShardId(0), conn: CONN };

    fn read(state: State) -> QueuedRead {
        QueuedRead {
            reply_to: ReplyTo { conn: CONN, seq: ReplyQueue::default().reserve(), silent: false },
            spec: lookup(b"get").unwrap(),
            args: OwnedArgs::of(&[b"get", b"key"]),
            transaction: None,
            db: DbId(0),
            protocol: Protocol::Resp2,
            no_touch: false,
            deadline: Nanos(0),
            state,
            is_relayed: false,
        }
    }

    #[test]
    fn a_read_behind_a_relayed_one_waits_for_the_changes_since_its_arrival() {
        let gate = ReadGate::default();
        let lease = GateLease { until: Nanos(1), stripes: StripeSet::ALL, committed: Position(2) };
        gate.set_lease(GateLease::default(), lease);
        let admit = || gate.admit([SlotId::FIRST].into_iter(), Nanos(0));

        let mut queues = ReadQueues::default();
        queues.push(CLIENT, read(State::Remote));
        queues.push(CLIENT, read(State::Local(PendingRead::new(admit()))));
        gate.record_untracked_change(Position(2));
        assert!(queues.pop_relayed(CLIENT, Nanos(0)).is_some());

        let next = &mut queues.0.get_mut(&CLIENT).unwrap()[0];
        let State::Local(pending) = &mut next.state else { panic!("the read stays local") };
        let mut poll = |applied| pending.poll(&gate, (admit(), applied), || Some(Reply::default()));
        assert!(matches!(poll(Position(1)), ReadOutcome::Waiting));
        assert!(matches!(poll(Position(2)), ReadOutcome::Ready(_)));
    }
}
