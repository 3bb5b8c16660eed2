//! Sends a replica's reads for several shards through a group: pipelines, MGET and the like.
//!
//! A pipeline would otherwise take a round trip for each change of shard, and the primary would have
//! to serve MGET. Reads that a home declines return to the connection's queue, and are routed alone.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Driver;
use shards::command::{Flags, ReadTarget, Shard, home_of_read, read_target};
use shards::multi_shard::{Destination, Group};
use shards::session::{ServerMode, Session};
use shards::time::Now;
use store::notify::EventClass;

use crate::resp_server::RespServer;
use crate::resp_server::conn::{Conn, Gate};
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::resp_server::cross_shard::pipelines::queued;
use crate::resp_server::cross_shard::queued::QueuedRequest;
use crate::resp_server::cross_shard::route::Request;
use crate::resp_server::execute::batch::{BATCH_MAX, Batch, BatchEntry};
use crate::shard::{CacheHandle, Context};

/// Number of leading reads for one shard from which forwarding them is worth its round trip.
const LOOKAHEAD: usize = 16;

impl RespServer {
    /// Adds the leading `entries` of one client to a group if they read from several shards, and
    /// returns how many it took.
    #[inline(never)]
    pub(in crate::resp_server) fn group_received_reads<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let number = entries[0].origin;
        let origin = &batch.origins[number as usize];
        let is_ready = |conn: &Conn| !conn.is_blocked() && self.may_group_reads(cx.shard, conn);
        if !self.conns.peek(origin.conn).is_some_and(is_ready) {
            return 0;
        }
        let Some(cross) = &mut self.cross else { return 0 };
        let Some(conn) = self.conns.get(origin.conn).filter(|it| it.closing.is_none()) else {
            return 0;
        };

        let bytes = batch.bytes(origin.source, cx.driver, &conn.input.unread);
        let together = entries.iter().take_while(|it| it.origin == number && it.key != 0);
        let requests = together.map(|entry| Request {
            spec: entry.spec,
            args: batch.args(entry, bytes),
            first: Some(entry.at),
        });

        let reads = GroupedReads { cross, shard: cx.shard, node: cx.node, now: cx.now };
        let taken = reads.take(&mut conn.session, requests);
        if taken > 0 {
            conn.gate = Gate::MultiShard;
        }
        taken
    }

    /// Like [`Self::group_received_reads`], for a connection's queue. Returns whether it took any.
    #[inline(never)]
    pub(in crate::resp_server) fn group_queued_reads<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
    ) -> bool {
        let is_ready = self.may_group_reads(cx.shard, conn);
        let Some(cross) = self.cross.as_mut().filter(|_| is_ready) else { return false };

        let requests = conn.queued.iter().take(BATCH_MAX).map_while(queued);
        let reads = GroupedReads { cross, shard: cx.shard, node: cx.node, now: cx.now };
        let taken = reads.take(&mut conn.session, requests);
        if taken > 0 {
            conn.queued.drain(..taken);
            conn.gate = Gate::MultiShard;
        }
        taken > 0
    }

    fn may_group_reads(&self, shard: &Shard, conn: &Conn) -> bool {
        // Monitors, taps and key events would show a repeated read twice.
        let is_observed = shard.observers.has_monitors()
            || shard.taps.is_active()
            || shard.settings.notify.has(EventClass::KeyMiss);

        shard.partition.key_shards() > 1
            && conn.in_flight.is_empty()
            && conn.session.is_plain()
            && conn.session.mode == ServerMode::Standalone
            && self.pause.is_none()
            && !self.is_rebalancing()
            && !is_observed
    }
}

/// The state with which a client's reads join a group.
struct GroupedReads<'a> {
    cross: &'a mut CrossShard,
    shard: &'a Shard,
    node: &'a [Arc<CacheHandle>],
    now: Now,
}

impl GroupedReads<'_> {
    /// Adds the leading `requests` to a group as one operation, and returns their number.
    fn take<'r>(
        self,
        session: &mut Session,
        requests: impl Iterator<Item = Request<'r>> + Clone,
    ) -> usize {
        let Self { cross, shard, node, now } = self;
        if !needs_several_shards(shard, requests.clone()) {
            return 0;
        }

        // Check the first read only once. The replication thread could record a change of its key
        // before a second check, which would leave the group empty.
        let mut first_destination =
            requests.clone().next().and_then(|first| destination(shard, session, &first));
        if first_destination.is_none() {
            return 0;
        }

        let group = cross.begin_operation((shard, node), session, false, now);
        let mut taken = 0;
        for request in requests {
            let Some(spec) = request.spec else { break };
            let to = first_destination.take().or_else(|| destination(shard, session, &request));
            let Some(to) = to else { break };

            session.last_command = Some(spec);
            session.commands += 1;
            group.push((shard, session), to, (spec, &request.args), request.first, false);
            taken += 1;
        }
        taken
    }
}

/// Whether the leading reads of `requests` have keys of several shards.
fn needs_several_shards<'r>(shard: &Shard, requests: impl Iterator<Item = Request<'r>>) -> bool {
    let mut first_home = None;
    for request in requests.take(LOOKAHEAD) {
        let Some(spec) = request.spec.filter(|spec| spec.flags.has(Flags::READONLY)) else { break };
        let Some(at) = request.first else { break };

        let home = shard.partition.home(at.slot);
        let is_split = !spec.keys.is_single() && home_of_read(shard, spec, &request.args).is_none();
        if is_split || *first_home.get_or_insert(home) != home {
            return true;
        }
    }
    false
}

/// Where a read runs, if it may join a group and its first key has no uncommitted change.
/// The home shard checks the key again.
fn destination(shard: &Shard, session: &Session, request: &Request<'_>) -> Option<Destination> {
    let spec = request.spec?;
    let args = &request.args;
    let slot = request.first?.slot;

    let to = match read_target(shard, session, spec, args)? {
        ReadTarget::Shard(home) if spec.keys.is_single() && spec.is_simple_read() => {
            Destination::Home(home)
        }
        _ => Destination::each_key(spec, args)?,
    };
    let is_committed = || shard.is_key_committed(args.at(spec.keys.first as usize), slot);
    (args.blobs().is_empty() && is_committed()).then_some(to)
}

/// Puts the reads of the group's next operation that must run again at the front of `conn`'s queue.
pub(in crate::resp_server) fn requeue_reads(shard: &Shard, group: &mut Group, conn: &mut Conn) {
    for read in group.take_repeated_reads(shard).into_iter().rev() {
        // Without the hash of its key a read joins no group.
        let key = read.args.as_args().at(read.spec.keys.first as usize);
        let first = (!read.runs_alone).then(|| shard.hasher().hash(key));

        conn.session.commands -= 1;
        conn.queued.push_front(QueuedRequest::Request {
            spec: Some(read.spec),
            args: read.args,
            first,
        });
    }
}
