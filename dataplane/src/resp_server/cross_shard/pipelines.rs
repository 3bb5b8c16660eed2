//! Sends pipelined writes for several shards as one operation.
//!
//! A write waits for the connection's requests on other shards (`InFlight`), so a pipeline of
//! writes to many shards would cost a round trip each. This module groups such requests into a
//! `shards::multi_shard::Pipeline`, either from the current batch or from a connection's queue.

#![forbid(unsafe_code)]

use std::sync::Arc;

use shards::command::{
    Admission, CommandSpec, CommandTarget, Flags, Group, RequestPolicy, Shard, admission,
    command_target, home_of_one_key, resolve,
};
use shards::fault;
use shards::ids::ShardId;
use shards::multi_shard::{MultiShardOp, OpStart, Pipeline};

use super::in_flight::{QueuedRequest, StartedOperation};
use super::route::{Request, is_write, note_command, takes_no_reply};
use crate::driver::Driver;
use crate::resp_server::RespServer;
use crate::resp_server::blocking::reservations::may_overtake_waiter;
use crate::resp_server::conn::{Conn, Gate};
use crate::resp_server::execute::batch::{BATCH_MAX, Batch, BatchEntry};
use crate::shard::{Context, ShardHandle};

/// How to execute the first requests in a connection's queue.
pub(in crate::resp_server) enum Lookahead {
    /// Execute the requests together as one multi-shard operation. Holds the owning shard of each
    /// request.
    Pipeline(Vec<ShardId>),
    /// Execute at least this many requests individually.
    Single(usize),
}

/// Whether the first request is a write for another shard that a later request for a different
/// shard would have to wait for, so that grouping them into one operation saves round trips.
fn starts_pipeline(shard: &Shard, conn: &Conn, entries: &[BatchEntry]) -> bool {
    let [entry, behind @ ..] = entries else { return false };
    let home = entry.home(shard.partition);
    let together = |next: &&BatchEntry| next.origin == entry.origin && next.key != 0;
    entry.key != 0
        && home != shard.id
        && entry.spec.is_some_and(is_write)
        && conn.in_flight.is_empty()
        && !conn.is_blocked()
        && !fault::is_active("no_pipelines")
        && behind.iter().take_while(together).any(|next| home != next.home(shard.partition))
}

/// The shard that owns all keys of a request, if there is exactly one and the request may be part
/// of a multi-shard pipeline.
fn single_home(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    conn: &Conn,
    spec: &'static CommandSpec,
    request: &Request<'_>,
) -> Option<ShardId> {
    let may_wait_for_limit = spec.group == Group::Limits
        && request.args.len() > 1
        && shard.limiter.is_managed(request.args.at(1));
    let is_admitted = admission(shard, &conn.session, spec, &request.args) == Admission::Serve;
    if !is_admitted || may_wait_for_limit || may_overtake_waiter(spec, node) {
        return None;
    }
    let first = request.first.map(|at| at.slot);
    let args = request.args.len();
    if !spec.flags.has(Flags::BLOCKING)
        && let Some(home) = home_of_one_key(shard, &conn.session, spec, args, first)
    {
        return Some(home);
    }
    let alone = spec.flags.has(Flags::BLOCKING)
        || matches!(
            resolve(spec, &request.args).request_policy,
            RequestPolicy::Watch | RequestPolicy::Exec | RequestPolicy::Script
        );
    match command_target(shard, &conn.session, spec, &request.args, first) {
        CommandTarget::Shard(home) if !alone => Some(home),
        _ => None,
    }
}

/// Decides whether a connection's queued requests execute as one multi-shard pipeline or
/// individually. During CLIENT PAUSE they run individually.
pub(in crate::resp_server) fn look_ahead(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    conn: &Conn,
    paused: bool,
) -> Lookahead {
    if paused || !conn.in_flight.is_empty() {
        return Lookahead::Single(1);
    }
    // `homes` is allocated only when a second home shard appears.
    let (mut only, mut homes, mut count) = (None, Vec::new(), 0);
    for request in conn.queued.iter().take(BATCH_MAX) {
        let QueuedRequest::Request { spec: Some(spec), args, first } = request else { break };
        let request = Request { spec: Some(spec), args: args.as_args(), first: *first };
        let Some(home) = single_home(shard, node, conn, spec, &request) else { break };
        if count == 0 && (home == shard.id || !spec.flags.has(Flags::WRITE)) {
            return Lookahead::Single(1);
        }
        let only = *only.get_or_insert(home);
        if home != only || !homes.is_empty() {
            homes.resize(count, only);
            homes.push(home);
        }
        count += 1;
    }
    if homes.is_empty() || fault::is_active("no_pipelines") {
        return Lookahead::Single(count);
    }
    Lookahead::Pipeline(homes)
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

    /// Groups the leading `entries` into one multi-shard pipeline operation if that saves round
    /// trips between shards, and returns how many it took. `unread` is the connection's buffered
    /// input.
    pub(in crate::resp_server) fn pipeline_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        unread: &[u8],
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        if !starts_pipeline(cx.shard, conn, entries) || self.may_hold(cx.shard, conn) {
            return 0;
        }
        let origin = entries[0].origin;
        let source = batch.origins[origin as usize].source;
        let bytes = batch.bytes(source, cx.driver, unread);
        let together = entries.iter().take_while(|entry| entry.origin == origin);
        let Some(cross) = &mut self.cross else { return 0 };
        let mut pipeline = cross.new_pipeline();
        pipeline.reserve(together.clone().count(), cx.shard.partition);
        for entry in together.take_while(|entry| entry.fault == 0) {
            let first = (entry.key != 0).then_some(entry.at);
            let request = Request { spec: entry.spec, args: batch.args(entry, bytes), first };
            let Some(spec) = entry.spec else { break };
            let Some(home) = single_home(cx.shard, cx.node, conn, spec, &request) else { break };
            note_command(cx.shard, &mut conn.session, spec, &request.args, cx.now);
            let silent = takes_no_reply(&mut conn.session);
            pipeline.push(home, spec, &request.args, first, silent);
        }
        let taken = pipeline.len();
        if taken > 0 {
            self.begin_pipeline(cx, conn, pipeline);
        } else if let Some(cross) = &mut self.cross {
            cross.keep_pipeline(pipeline);
        }
        taken
    }

    /// Starts a multi-shard pipeline operation with a connection's first queued requests. `homes`
    /// holds the owning shard of each.
    pub(in crate::resp_server) fn pipeline_waiting<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        homes: &[ShardId],
    ) {
        let Some(cross) = &mut self.cross else { return };
        let mut pipeline = cross.new_pipeline();
        pipeline.reserve(homes.len(), cx.shard.partition);
        for home in homes {
            let next = conn.queued.pop_front();
            let Some(QueuedRequest::Request { spec: Some(spec), args, first }) = next else {
                debug_assert!(false, "a routed request has a command spec");
                next.into_iter().for_each(|next| conn.queued.push_front(next));
                break;
            };
            note_command(cx.shard, &mut conn.session, spec, &args.as_args(), cx.now);
            let silent = takes_no_reply(&mut conn.session);
            pipeline.push(*home, spec, &args.as_args(), first, silent);
        }
        self.begin_pipeline(cx, conn, pipeline);
    }

    fn begin_pipeline<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        pipeline: Pipeline,
    ) {
        let random = self.random();
        let Some(cross) = &mut self.cross else { return };
        self.stats.runs.add(1);
        self.stats.run_requests.add(pipeline.len() as u64);
        let id = cross.next_op();
        let start = OpStart {
            id,
            partition: cx.shard.partition,
            databases: cx.shard.store.databases(),
            random,
            port: None,
            journaled: cx.shard.store.recorder.is_some(),
            scripts: None,
        };
        let (operation, step) = MultiShardOp::from_pipeline(start, &conn.session, pipeline);
        let started = StartedOperation {
            operation,
            client: conn.session.id,
            conn: conn.key,
            silent: false,
            specs: Vec::new(),
            watch: Vec::new(),
            timer: None,
            tap: None,
        };
        cross.operations.insert(id.number, Box::new(started));
        cross.steps.push_back((id.number, step));
        conn.gate = Gate::MultiShard;
    }
}
