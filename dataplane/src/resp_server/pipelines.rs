//! Pipelined requests for several shards that would wait for each other, sent as one operation.
//!
//! A write waits until what its connection has under way elsewhere is done (`InFlight`), so that a
//! pipeline of writes to keys of many homes would take a round trip for each. Owns the choice
//! of when and how many go together instead (`shards::multi_shard::Pipeline`): straight out of the
//! bytes that were received, or out of what a connection has waiting.

#![forbid(unsafe_code)]

use std::sync::Arc;

use shards::command::{
    Admission, CommandSpec, CommandTarget, Flags, Group, RequestPolicy, Shard, admission,
    command_target, home_of_one_key, resolve,
};
use shards::fault;
use shards::ids::ShardId;
use shards::multi_shard::{MultiShardOp, OpStart, Pipeline};

use super::RespServer;
use super::batch::{BATCH_MAX, Batch, BatchEntry};
use super::conn::{Conn, Gate};
use super::in_flight::{QueuedRequest, StartedOperation};
use super::reservations::may_overtake_waiter;
use super::route::{Request, is_write, note_command, takes_no_reply};
use crate::driver::Driver;
use crate::shard::{Context, ShardHandle};

/// What lies first among the requests that a connection has waiting.
pub(super) enum Lookahead {
    /// Some that are to go together: the home of each.
    Pipeline(Vec<ShardId>),
    /// At least so many that need not wait for each other.
    Single(usize),
}

/// Whether a request should begin a pipeline: a write that goes to another shard, with one behind
/// it that would have to wait for it.
fn starts_pipeline(shard: &Shard, conn: &Conn, entries: &[BatchEntry]) -> bool {
    let [entry, behind @ ..] = entries else { return false };
    let home = shard.partition.home(entry.at.slot);
    let together = |next: &&BatchEntry| next.origin == entry.origin && next.key != 0;
    entry.key != 0
        && home != shard.id
        && entry.spec.is_some_and(is_write)
        && conn.in_flight.is_empty()
        && !conn.is_blocked()
        && !fault::is_active("no_pipelines")
        && behind.iter().take_while(together).any(|next| home != shard.partition.home(next.at.slot))
}

/// Where all of a request's keys are, if it needs nothing else.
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

/// Looks at what a connection has waiting. During a pause, each request is looked at by itself.
pub(super) fn look_ahead(
    shard: &Shard,
    node: &[Arc<ShardHandle>],
    conn: &Conn,
    paused: bool,
) -> Lookahead {
    if paused || !conn.in_flight.is_empty() {
        return Lookahead::Single(1);
    }
    // Of all of them; nothing is allocated while there is but one.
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
    /// Begins a pipeline with the first requests of a batch, if they need one. Returns how many it
    /// has taken. `unread` are the connection's unread bytes, in which they may lie.
    pub(super) fn pipeline_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        unread: &[u8],
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        if self.pause.is_some() || !starts_pipeline(cx.shard, conn, entries) {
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

    /// Begins one with the first requests that a connection has waiting, whose homes are these.
    pub(super) fn pipeline_waiting<D: Driver>(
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
                debug_assert!(false, "what has a home is a known command");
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
            only_shard: None,
            journaled: cx.shard.store.recorder.is_some(),
            scripts: None,
        };
        let (operation, step) = MultiShardOp::from_pipeline(start, &conn.session, pipeline);
        let begun = StartedOperation {
            operation,
            client: conn.session.id,
            conn: conn.key,
            silent: false,
            specs: Vec::new(),
            watch: Vec::new(),
            timer: None,
        };
        cross.operations.insert(id.number, Box::new(begun));
        cross.steps.push_back((id.number, step));
        conn.gate = Gate::MultiShard;
    }
}
