//! The CLAIM option of XREADGROUP, which takes over entries that have been pending for long.

use crate::command::Context;
use crate::reply::Reply;
use crate::store::Stream;
use crate::store::types::stream::{Delivery, StreamEntry, StreamId};
use crate::time::Nanos;

use super::{Caller, reply_id};

/// Minimum delay before a blocked reader looks again at a group without pending entries.
const MIN_RETRY_MS: u64 = 100;

/// Up to `count` existing entries that have been pending for `min_idle` ms, the longest first.
pub(super) fn idle_entries(
    stream: &Stream,
    caller: Caller<'_>,
    min_idle: u64,
    count: usize,
) -> Vec<(StreamId, Delivery)> {
    let pending = caller.group_of(stream).into_iter().flat_map(|group| &group.pending);
    let mut idle: Vec<_> = pending
        .map(|(id, entry)| (*id, entry.delivery))
        .filter(|(_, delivery)| caller.now.saturating_sub(delivery.at) >= min_idle)
        .collect();
    idle.sort_by_key(|(_, delivery)| delivery.at);
    idle.into_iter().filter(|(id, _)| stream.entries.get(*id).is_some()).take(count).collect()
}

/// Encodes an entry with its idle time and the number of its earlier deliveries.
pub(super) fn reply_claimed(reply: &mut Reply, entry: StreamEntry<'_>, idle: u64, count: u64) {
    reply.array(4);
    reply_id(reply, entry.id);
    reply.array(entry.strings().count());
    entry.strings().for_each(|string| reply.bulk(string));
    reply.integer(idle as i64);
    reply.integer(count as i64);
}

/// Schedules a retry of the readers of the key at argument `n`, for when an entry can be claimed.
pub(super) fn retry_when_idle(c: &mut Context<'_>, n: usize, caller: Caller<'_>, min_idle: u64) {
    let (key, db) = (c.key(n), c.session.db);
    let stream = c.shard.store.peek::<Stream>(db, key, c.now).map(|view| view.stream());
    let pending = stream.and_then(|it| caller.group_of(it)).into_iter().flat_map(|it| &it.pending);
    let left =
        pending.map(|(_, it)| min_idle.saturating_sub(caller.now.saturating_sub(it.delivery.at)));
    // An entry that is idle already has been deleted. One that is delivered later needs `min_idle`.
    let ms = left.filter(|ms| *ms > 0).min().unwrap_or(min_idle.max(MIN_RETRY_MS));
    let at = Nanos(c.now.mono.0.saturating_add(ms.saturating_mul(Nanos::MILLISECOND.0)));
    c.shard.store.watches.retry_at((db, key.at.short()), at);
}
