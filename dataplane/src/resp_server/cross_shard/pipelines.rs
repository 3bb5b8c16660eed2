//! Turns pipelined requests for several shards into one operation of a group.
//!
//! A write waits for the connection's requests on other shards (`InFlight`), and so does a command
//! such as MGET. A pipeline of them would cost a round trip each. This module adds such requests to a
//! `shards::multi_shard::Group`, either from the current batch or from a connection's queue.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Driver;
use driver::telemetry::LoopStats;
use shards::command::{
    Admission, Args, CommandSpec, CommandTarget, Flags, Group, RequestPolicy, Shard, admission,
    command_target, home_of_one_key, is_admissible, is_one_step_script, resolve,
};
use shards::multi_shard::Destination;
use shards::session::{ServerMode, Session};
use shards::time::Now;
use store::fault;

use super::in_flight::{CrossShard, QueuedRequest};
use super::route::{Request, is_write, note_command, takes_no_reply};
use crate::resp_server::RespServer;
use crate::resp_server::blocking::reservations::may_overtake_waiter;
use crate::resp_server::conn::{Conn, Gate};
use crate::resp_server::execute::batch::{BATCH_MAX, Batch, BatchEntry};
use crate::shard::{Context, ShardHandle};

/// How to execute the first requests in a connection's queue.
pub(in crate::resp_server) enum Lookahead {
    /// Execute up to this many requests together, with [`Pipeline::take_queued`].
    Pipeline(usize),
    /// Execute at least this many requests individually.
    Single(usize),
}

/// Whether a client's commands over several shards, and its transactions, may join a group.
pub(super) fn may_join_group(shard: &Shard, session: &Session) -> bool {
    shard.partition.key_shards() > 1
        && session.mode == ServerMode::Standalone
        && shard.replica.is_none()
        && !shard.taps.is_active()
}

/// Whether the first request is a write for another shard that a later request for a different
/// shard would have to wait for.
fn starts_with_remote_write(shard: &Shard, entries: &[BatchEntry]) -> bool {
    let [entry, behind @ ..] = entries else { return false };
    let home = entry.home(shard.partition);
    let together = |next: &&BatchEntry| next.origin == entry.origin && next.key != 0;
    home != shard.id
        && entry.spec.is_some_and(is_write)
        && behind.iter().take_while(together).any(|next| home != next.home(shard.partition))
}

/// Whether a script may be part of a pipeline. A group serves blocked clients only when it ends, and
/// does not rewrite redirects.
fn may_pipeline_script(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    session: &Session,
    (spec, args): (&'static CommandSpec, &Args<'_>),
) -> bool {
    may_join_group(shard, session)
        && !shard.is_sharded()
        && is_one_step_script(shard, spec, args)
        && !node.iter().any(|shard| shard.waiters.any())
}

/// Where a request runs, if it may be part of a pipeline.
fn destination(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    session: &Session,
    spec: &'static CommandSpec,
    request: &Request<'_>,
) -> Option<Destination> {
    let may_wait_for_limit = spec.group == Group::Limits
        && request.args.len() > 1
        && shard.limiter.is_managed(request.args.at(1));
    let is_admitted = admission(shard, session, spec, &request.args) == Admission::Serve;
    if !is_admitted || may_wait_for_limit || may_overtake_waiter(spec, node) {
        return None;
    }
    let first = request.first.map(|at| at.slot);
    let args = request.args.len();
    if !spec.flags.has(Flags::BLOCKING)
        && let Some(home) = home_of_one_key(shard, session, spec, args, first)
    {
        return Some(Destination::Home(home));
    }
    let alone = spec.flags.has(Flags::BLOCKING)
        || match resolve(spec, &request.args).request_policy {
            RequestPolicy::Watch | RequestPolicy::Exec => true,
            RequestPolicy::Script => {
                !may_pipeline_script(shard, node, session, (spec, &request.args))
            }
            _ => false,
        };
    match command_target(shard, session, spec, &request.args, first) {
        CommandTarget::Shard(home) if !alone => Some(Destination::Home(home)),
        CommandTarget::MultiShard if may_join_group(shard, session) => {
            Destination::each_key(spec, &request.args)
        }
        _ => None,
    }
}

fn queued(request: &QueuedRequest) -> Option<Request<'_>> {
    let QueuedRequest::Request { spec, args, first } = request else { return None };
    Some(Request { spec: *spec, args: args.as_args(), first: *first })
}

/// Decides whether a connection's queued requests execute as one pipeline or individually. During
/// CLIENT PAUSE they run individually.
pub(in crate::resp_server) fn look_ahead(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    conn: &Conn,
    paused: bool,
) -> Lookahead {
    if paused || !conn.in_flight.is_empty() {
        return Lookahead::Single(1);
    }
    let (mut first, mut is_mixed, mut count) = (None, false, 0);
    for request in conn.queued.iter().take(BATCH_MAX).map_while(queued) {
        let Some(spec) = request.spec else { break };
        let Some(to) = destination(shard, node, &conn.session, spec, &request) else { break };
        if let (0, Destination::Home(home)) = (count, to)
            && (home == shard.id || !spec.may_write())
        {
            return Lookahead::Single(1);
        }
        is_mixed |= *first.get_or_insert(to) != to || count > 0 && to == Destination::EachKey;
        count += 1;
    }
    match is_mixed && !fault::is_active("no_pipelines") {
        true => Lookahead::Pipeline(count),
        false => Lookahead::Single(count),
    }
}

/// The state with which requests of one connection become a pipeline.
pub(in crate::resp_server) struct Pipeline<'a> {
    pub(in crate::resp_server) cross: &'a mut CrossShard,
    pub(in crate::resp_server) shard: &'a mut Shard,
    pub(in crate::resp_server) node: &'a [Arc<ShardHandle>],
    pub(in crate::resp_server) stats: &'a LoopStats,
    pub(in crate::resp_server) now: Now,
}

impl Pipeline<'_> {
    /// Starts a pipeline with up to `count` of a connection's queued requests. Returns `false` if
    /// the first one has to run alone.
    pub(in crate::resp_server) fn take_queued(self, conn: &mut Conn, count: usize) -> bool {
        let requests = || conn.queued.iter().take(count).map_while(queued);
        let writes = requests().any(|request| request.spec.is_some_and(may_change));
        let taken = self.take(&mut conn.session, requests(), writes);
        if taken > 0 {
            conn.queued.drain(..taken);
            conn.gate = Gate::MultiShard;
        }
        taken > 0
    }

    /// Adds the leading `requests` to a group as one operation, and returns their number.
    fn take<'r>(
        self,
        session: &mut Session,
        requests: impl Iterator<Item = Request<'r>>,
        writes: bool,
    ) -> usize {
        let Self { cross, shard, node, stats, now } = self;
        let (mut group, mut cross, mut taken) = (None, Some(cross), 0);
        for request in requests {
            let Some(spec) = request.spec else { break };
            let Some(to) = destination(shard, node, session, spec, &request) else { break };
            if to == Destination::EachKey && !is_admissible(shard, spec, now) {
                break;
            }
            if let Some(cross) = cross.take() {
                group = Some(cross.begin_operation((shard, node), session, writes, now));
            }
            let Some(group) = &mut group else { break };
            note_command(shard, session, spec, &request.args, now);
            let is_silent = takes_no_reply(session);
            group.push((shard, session), to, (spec, &request.args), request.first, is_silent);
            taken += 1;
        }
        if taken > 0 && writes {
            stats.runs.add(1);
            stats.run_requests.add(taken as u64);
        }
        taken
    }
}

/// Whether a request must not run on one shard while another one refuses its pipeline.
fn may_change(spec: &'static CommandSpec) -> bool {
    !spec.flags.has(Flags::READONLY)
}

/// Whether a request is a command like MGET whose keys have several homes.
fn is_split(shard: &Shard, session: &Session, spec: &'static CommandSpec, args: &Args<'_>) -> bool {
    Destination::each_key(spec, args).is_some()
        && command_target(shard, session, spec, args, None) == CommandTarget::MultiShard
}

impl RespServer {
    /// Whether the connection's requests may be held back by CLIENT PAUSE or a key rebalance, so
    /// that they must run individually instead of as a multi-shard pipeline.
    pub(in crate::resp_server) fn may_hold(&self, shard: &Shard, conn: &Conn) -> bool {
        self.pause.is_some()
            || self.is_rebalancing()
            || shard.replica.is_some()
            || shard.lacks_port_slots(&conn.session)
    }

    /// Makes the leading `entries` one pipeline if that saves round trips between shards, and
    /// returns how many it took. `unread` is the connection's buffered input.
    pub(in crate::resp_server) fn pipeline_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        unread: &[u8],
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let [first @ BatchEntry { spec: Some(spec), .. }, next, ..] = entries else { return 0 };
        let is_script = |spec: &CommandSpec| spec.request_policy == RequestPolicy::Script;
        if first.key == 0
            && !(is_script(spec) && spec.may_write() && next.spec.is_some_and(is_script))
        {
            return 0;
        }
        if next.origin != first.origin || !conn.in_flight.is_empty() || conn.is_blocked() {
            return 0;
        }
        let bytes = batch.bytes(batch.origins[first.origin as usize].source, cx.driver, unread);
        let saves_round_trips = first.key == 0
            || starts_with_remote_write(cx.shard, entries)
            || !spec.keys.is_single()
                && is_split(cx.shard, &conn.session, spec, &batch.args(first, bytes));
        if !saves_round_trips || self.may_hold(cx.shard, conn) || fault::is_active("no_pipelines") {
            return 0;
        }
        let together = entries.iter().take_while(|it| it.origin == first.origin && it.fault == 0);
        let writes = together.clone().any(|entry| entry.spec.is_some_and(may_change));
        let requests = together.map(|entry| Request {
            spec: entry.spec,
            args: batch.args(entry, bytes),
            first: (entry.key != 0).then_some(entry.at),
        });
        let Some(cross) = &mut self.cross else { return 0 };
        let pipeline =
            Pipeline { cross, shard: cx.shard, node: cx.node, stats: &self.stats, now: cx.now };
        let taken = pipeline.take(&mut conn.session, requests, writes);
        if taken > 0 {
            conn.gate = Gate::MultiShard;
        }
        taken
    }
}
