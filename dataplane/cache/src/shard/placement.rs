//! The placement of Redis connections, as all shards see it.
//!
//! `load_monitor` decides how many shards serve connections. Each shard moves its own connections
//! accordingly (`resp_server::migration`).

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use shards::ids::{ClientId, ShardId};

/// The increment of [`SharedPlacement::transit`] for one connection that is moving between shards.
/// The low 32 bits of that counter count such connections.
const MOVE: u64 = 1;
/// The increment of `SharedPlacement::transit` for one operation that prevents connections from
/// moving between shards, such as CLIENT LIST. The high 32 bits of that counter count such
/// operations.
const SEARCH: u64 = 1 << 32;

/// The shard that serves `client` while connections are spread over the first `shards`. Doubling
/// their number leaves half of the connections in place.
#[inline]
pub(crate) fn shard_of_client(client: ClientId, shards: u16) -> ShardId {
    ShardId((client.0 % u64::from(shards.max(1))) as u16)
}

/// The node-wide state of the placement of Redis connections on shards.
#[derive(Debug, Default)]
#[repr(align(128))] // read for each request, so no frequently written counter may share its cache line
pub(crate) struct SharedPlacement {
    pub(super) connection_shards: AtomicU16,
    /// Packed counts of connections that are moving between shards ([`MOVE`]) and of operations
    /// that prevent such moves ([`SEARCH`]). They share one atomic, so that if a move and such an
    /// operation start concurrently, one sees the other.
    transit: AtomicU64,
}

impl SharedPlacement {
    /// The number of shards that serve Redis connections.
    #[inline]
    pub(crate) fn connection_shards(&self) -> u16 {
        self.connection_shards.load(Ordering::Relaxed)
    }

    /// Registers a connection as moving between shards. Returns `None` if an operation currently
    /// prevents moves.
    pub(crate) fn begin_move(self: &Arc<Self>) -> Option<TransitGuard> {
        let add = |transit| (transit < SEARCH).then_some(transit + MOVE);
        self.transit.try_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        Some(TransitGuard { placement: self.clone(), amount: MOVE })
    }

    /// Prevents new connection moves while the guard lives. Moves in progress continue.
    pub(crate) fn prevent_moves(self: &Arc<Self>) -> TransitGuard {
        self.transit.fetch_add(SEARCH, Ordering::AcqRel);
        TransitGuard { placement: self.clone(), amount: SEARCH }
    }

    /// Whether any connection is moving between shards.
    pub(crate) fn has_moves(&self) -> bool {
        !self.transit.load(Ordering::Acquire).is_multiple_of(SEARCH)
    }
}

/// A guard that marks a connection move between shards as in progress, or prevents such moves,
/// until it is dropped.
#[derive(Debug)]
pub(crate) struct TransitGuard {
    placement: Arc<SharedPlacement>,
    amount: u64,
}

impl Drop for TransitGuard {
    fn drop(&mut self) {
        self.placement.transit.fetch_sub(self.amount, Ordering::AcqRel);
    }
}
