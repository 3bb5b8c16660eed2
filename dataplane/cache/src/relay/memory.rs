//! Asks for room for the relay's buffers. Without room, closes the clients with the largest backlogs.

use std::cmp::Reverse;

use driver::{ConnKey, Driver, RECEIVE_BUFFER_BYTES};
use shards::room::{self, Need, STEP_BYTES};

use super::Relay;
use crate::shard::Context;

/// Clients with a shorter backlog are never closed.
const MIN_BACKLOG_BYTES: usize = RECEIVE_BUFFER_BYTES;
/// A shard keeps this many connections even without room, so that it can relay the deletion of keys. A
/// client and its link count as two.
const MIN_CONNECTIONS: usize = 64;
/// Size up to which a buffer of a client never asks for room.
const SMALL_BUFFER_BYTES: usize = 4 << 10;
/// Maximum capacity of an empty buffer. Idle clients should cost little memory.
const MAX_SPARE_BYTES: usize = 16 << 10;

/// Whether an empty buffer is kept for reuse. It is part of no backlog, so nothing else would free it.
#[inline]
pub(super) fn keeps_spare(buffer: &Vec<u8>) -> bool {
    let bytes = buffer.capacity();

    bytes <= SMALL_BUFFER_BYTES || bytes <= MAX_SPARE_BYTES && !room::is_short()
}

/// Whether a client may hold `bytes` for the sake of reading on this node's replica. Otherwise the
/// primary takes over, whose link has backpressure.
#[inline]
pub(super) fn has_room_to_split(bytes: usize) -> bool {
    bytes <= SMALL_BUFFER_BYTES || room::has(Need::Buffer, bytes)
}

impl Relay {
    /// Whether another client may get a link to the primary, whose TLS session stays until it leaves.
    pub(super) fn has_room_for_link(&self) -> bool {
        room::has(Need::Relay, STEP_BYTES) || self.conns.iter().nth(MIN_CONNECTIONS).is_none()
    }

    /// Counts `bytes` that a relayed connection has received, and asks for room once in each step.
    #[inline]
    pub(super) fn charge<D: Driver>(&mut self, cx: &mut Context<'_, D>, bytes: usize) {
        if let Some(credit) = self.credit.checked_sub(bytes) {
            self.credit = credit;
            return;
        }

        self.credit = STEP_BYTES;
        if !room::has(Need::Relay, STEP_BYTES) {
            self.close_largest(cx);
        }
    }

    #[cold]
    fn close_largest<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let clients = self.piped_clients().into_iter();
        let backlogs = clients.map(|key| (key, self.backlog(key))).collect();

        let mut freed = 0;
        let mut closed = 0;
        for (key, bytes) in largest_backlogs(backlogs, room::unit() / 2) {
            self.close(cx, key);
            closed += 1;
            freed += bytes;
        }

        if closed > 0 {
            cx.loop_stats().closed_evicted.add(closed);
            tracing::warn!(
                clients = closed,
                "closed slow relayed Redis clients for lack of memory"
            );
        }

        // New bytes reuse the freed buffers, which the reading does not show.
        self.credit += freed / 2;
    }

    /// The bytes that wait for a client or for its primary.
    fn backlog(&mut self, client: ConnKey) -> usize {
        let Some(pipe) = self.pipe(client) else { return 0 };
        let replies = pipe.backlog();
        let link = pipe.other;

        replies + self.pipe(link).map_or(0, |pipe| pipe.backlog())
    }
}

/// The clients to close, with their backlogs: the fewest that free `wanted` bytes. A backlog below
/// [`MIN_BACKLOG_BYTES`] never closes its client.
fn largest_backlogs(mut backlogs: Vec<(ConnKey, usize)>, wanted: usize) -> Vec<(ConnKey, usize)> {
    backlogs.sort_by_key(|(_, bytes)| Reverse(*bytes));

    let mut freed = 0;
    backlogs.retain(|(_, bytes)| {
        let is_needed = freed < wanted && *bytes >= MIN_BACKLOG_BYTES;
        freed += bytes;
        is_needed
    });
    backlogs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::State;

    #[test]
    fn only_the_first_clients_get_a_link_without_room() {
        fn no_room() -> Option<room::Room> {
            Some(room::Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
        }

        let mut relay = Relay::new(shards::time::Now::default());
        for index in 0..=MIN_CONNECTIONS as u32 {
            assert!(room::with_source(no_room, || relay.has_room_for_link()));
            relay.add(ConnKey { index, generation: 0 }, State::Lingering, true, None);
        }

        assert!(!room::with_source(no_room, || relay.has_room_for_link()));
        assert!(relay.has_room_for_link());
    }

    #[test]
    fn only_the_slowest_clients_are_closed() {
        let closed = |wanted_buffers: usize| {
            let key = |index| ConnKey { index, generation: 0 };
            let backlogs = (0..).zip([2, 0, 8, 4]).map(|(n, it)| (key(n), it * MIN_BACKLOG_BYTES));
            let closed = largest_backlogs(backlogs.collect(), wanted_buffers * MIN_BACKLOG_BYTES);

            closed.iter().map(|(key, _)| key.index).collect::<Vec<_>>()
        };

        assert_eq!(closed(8), [2]);
        assert_eq!(closed(9), [2, 3]);
        assert_eq!(closed(100), [2, 3, 0]);
    }
}
