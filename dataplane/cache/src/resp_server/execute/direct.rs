//! Finds the requests that a shard of a node with several shards can execute without routing them.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use shards::command::{CommandSpec, Flags, Group, RequestPolicy, Shard};
use shards::session::ServerMode;

use super::batch::{Batch, BatchEntry};
use crate::resp_server::RespServer;
use crate::resp_server::conn::Conn;
use crate::shard::Context;

impl RespServer {
    /// Counts the leading requests of one local client that can run directly, because this shard
    /// owns all their keys and no lock, pause or request on another shard can delay them.
    #[inline]
    pub(super) fn direct_requests<D>(
        &self,
        cx: &Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let shard = &*cx.shard;
        let owns_all_keys = shard.partition.owns_all_keys(shard.id);
        if !owns_all_keys && !has_one_own_key(shard, &entries[0]) {
            return 0;
        }

        let is_undisturbed = self.cross.as_ref().is_some_and(|cross| cross.home.is_idle())
            && shard.routing.as_ref().is_none_or(|routing| routing.held.is_empty());
        let origin = entries[0].origin;
        let is_ready = |conn: &Conn| {
            !conn.is_blocked()
                && conn.in_flight.is_empty()
                && conn.order.is_empty()
                && !self.may_hold(shard, conn)
                && (owns_all_keys || !must_report_port_use(cx, conn))
        };
        if !is_undisturbed
            || !self.conns.peek(batch.origins[origin as usize].conn).is_some_and(is_ready)
        {
            return 0;
        }

        let of_client = entries.iter().take_while(|entry| entry.origin == origin);
        if !owns_all_keys {
            return of_client.take_while(|entry| has_one_own_key(shard, entry)).count();
        }

        // A slot move waits for multi-shard operations, but not for direct scans.
        let stays_here = |spec: &CommandSpec| {
            spec.stays_on_only_key_shard() || (spec.scans_keys() && !shard.is_sharded())
        };
        of_client.take_while(|entry| entry.spec.is_some_and(stays_here)).count()
    }
}

/// Whether a request accesses only its first key, and that key belongs to `shard`.
#[inline]
fn has_one_own_key(shard: &Shard, entry: &BatchEntry) -> bool {
    let has_one_key = |spec: &CommandSpec| {
        spec.request_policy == RequestPolicy::Home
            && spec.group != Group::Limits
            && !spec.flags.has(Flags::CONTAINER)
            && !spec.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
    };

    entry.key != 0
        && shard.partition.home(entry.at.slot) == shard.id
        && entry.spec.is_some_and(has_one_key)
}

/// Whether a request must be routed to report that a cluster port is in use, which keeps the keys
/// spread.
#[inline]
fn must_report_port_use<D>(cx: &Context<'_, D>, conn: &Conn) -> bool {
    conn.session.mode == ServerMode::Cluster
        && cx.shard.settings.has_dynamic_key_shards
        && !cx.node[0].rebalance.are_ports_in_use.load(Ordering::Acquire)
}
