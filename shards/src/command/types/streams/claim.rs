//! The CLAIM option of XREADGROUP, which takes over entries that have been pending for at least a
//! given time.

use store::Stream;
use store::types::stream::{Delivery, StreamEntry, StreamId};

use super::{Caller, reply_id};
use crate::reply::Reply;

/// Returns up to `count` stream entries that still exist and have been pending for at least
/// `min_idle` ms, longest pending first.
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
