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
    let Some(group) = caller.group_of(stream) else { return Vec::new() };

    group
        .pending_by_delivery()
        .take_while(|(_, delivery)| caller.now.saturating_sub(delivery.at) >= min_idle)
        .filter(|(id, _)| stream.entries.get(*id).is_some())
        .take(count)
        .collect()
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
