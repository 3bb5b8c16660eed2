//! Merges a connection's pipelined SUBSCRIBE requests, so that they share one round trip to the homes
//! of their channels.
//!
//! `SUBSCRIBE a` and `SUBSCRIBE b` have the same replies as `SUBSCRIBE a b`. That also holds for the
//! other commands that begin or end subscriptions, if they name their channels.

#![forbid(unsafe_code)]

use shards::command::{
    Admission, CommandSpec, CommandTarget, OwnedArgs, RequestPolicy, Shard, admission,
    command_target, kept_bytes,
};
use shards::room::{self, Need};
use shards::session::{ReplyMode, ServerMode, Session};

use super::pipelines::queued;
use super::queued::QueuedRequest;
use crate::resp_server::conn::Conn;
use crate::resp_server::execute::batch::BATCH_MAX;

/// Merges the leading queued requests of a connection that call the same command for subscriptions.
/// Nothing may hold the first request back, since the merged one would get a single error later.
/// Returns whether it has merged any.
#[inline]
pub(super) fn merge_subscriptions(shard: &Shard, conn: &mut Conn) -> bool {
    if let Some(QueuedRequest::Request { spec: Some(spec), .. }) = conn.queued.front()
        && spec.request_policy == RequestPolicy::Subscribe
    {
        return merge(shard, conn, spec);
    }
    false
}

fn merge(shard: &Shard, conn: &mut Conn, spec: &'static CommandSpec) -> bool {
    let is_observed = shard.observers.has_monitors() || shard.taps.is_active();
    // In a cluster, the sharded channels of one request must share a slot.
    let checks_slots = spec.keys.first != 0
        && (shard.routing.is_some() || conn.session.mode != ServerMode::Standalone);
    if is_observed
        || checks_slots
        || conn.session.replies != ReplyMode::On
        || !conn.in_flight.is_empty()
    {
        return false;
    }

    let is_mergeable = |request: &&QueuedRequest| is_mergeable(shard, &conn.session, spec, request);
    let count = conn.queued.iter().take(BATCH_MAX).take_while(is_mergeable).count();
    if count < 2 {
        return false;
    }

    let requests = conn.queued.iter().take(count).filter_map(queued);
    let bytes = requests.map(|request| kept_bytes(shard, spec, &request.args));
    if shard.memory_ceiling > 0 && !room::has(Need::Buffer, bytes.sum()) {
        return false;
    }

    let mut merged = OwnedArgs::of(&[spec.name.as_bytes()]);
    for request in conn.queued.drain(..count) {
        if let QueuedRequest::Request { args, .. } = request {
            args.as_args().from(1).for_each(|channel| merged.push(channel));
        }
    }
    conn.queued.push_front(QueuedRequest::Request { spec: Some(spec), args: merged, first: None });

    // The merged request counts as one call.
    for _ in 1..count {
        conn.session.commands += 1;
        shard.stats.commands.add(1);
        shard.stats.count_call_elsewhere(spec);
    }
    true
}

/// Whether `request` is a permitted call of `command` with at least one channel.
fn is_mergeable(
    shard: &Shard,
    session: &Session,
    command: &'static CommandSpec,
    request: &QueuedRequest,
) -> bool {
    let QueuedRequest::Request { spec: Some(spec), args, .. } = request else { return false };
    let args = args.as_args();

    std::ptr::eq(*spec, command)
        && args.len() > 1
        && args.blobs().is_empty()
        && admission(shard, session, command, &args) == Admission::Serve
        && command_target(shard, session, command, &args, None) == CommandTarget::MultiShard
}
