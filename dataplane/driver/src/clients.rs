//! The number of a node's connected clients, which all shards share.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use base::ids::ClientId;

use crate::listener::Owner;

/// Counts the node's connected clients of one protocol, and assigns their IDs. Updated only on
/// connect and disconnect.
#[derive(Debug, Default)]
pub struct ClientCounter {
    numbered: AtomicU64,
    open: AtomicU64,
}

impl ClientCounter {
    /// Counts a new client and assigns its ID, unless `max` clients are connected.
    pub fn admit(&self, max: u64) -> Option<ClientId> {
        let (all, one_more) = (Ordering::Relaxed, |open| (open < max).then_some(open + 1));
        self.open.try_update(all, all, one_more).ok()?;
        Some(ClientId(self.numbered.fetch_add(1, all) + 1))
    }

    /// Whether a client has ever been admitted.
    pub fn is_in_use(&self) -> bool {
        self.numbered.load(Ordering::Relaxed) > 0
    }

    /// The number of connected clients.
    pub fn len(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Whether no client is connected.
    pub fn is_empty(&self) -> bool {
        self.open.load(Ordering::Acquire) == 0
    }

    /// Records a disconnect.
    pub fn leave(&self) {
        self.open.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A node's connected clients, by protocol.
#[derive(Debug, Default)]
pub struct ClientCounts([ClientCounter; Owner::COUNT]);

impl ClientCounts {
    /// The clients of `protocol`.
    pub fn of(&self, protocol: Owner) -> &ClientCounter {
        &self.0[protocol as usize]
    }

    /// Number of clients of all protocols other than `protocol`.
    pub fn others(&self, protocol: Owner) -> u64 {
        let own = self.of(protocol).len();
        self.0.iter().map(ClientCounter::len).sum::<u64>().saturating_sub(own)
    }

    /// Whether the node has no clients.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(ClientCounter::is_empty)
    }
}
