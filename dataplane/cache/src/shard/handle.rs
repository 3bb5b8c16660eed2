//! The state that a shard's part of the cache shares with the control plane and the other shards.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use driver::telemetry::LoopStats;
use driver::{ClientCounts, Waker};
use shards::command::STARTUP_BYTES;
use store::pause::SharedPause;
use store::stats::ShardStats;

use super::addresses::NewAddresses;
use super::inspection::Inspection;
use super::{ShardClock, SharedPlacement, SharedRebalance, UpgradeHandle, UpgradePhase};
use crate::resp_server::PublishedUsage;

/// The state that the control plane requests of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// Serve normally.
    Run,
    /// Stop accepting, finish in-flight requests, then stop.
    Drain,
    /// Stop immediately.
    Stop,
}

/// The state that the cache of one shard shares with the control plane and the other shards.
#[derive(Debug, Default)]
pub struct CacheHandle {
    run_state: AtomicU8,
    /// Whether the shutdown waits for no client. Used only on the first shard's handle.
    pub skips_drain: AtomicBool,
    /// The node's clients, by protocol. Used only on the first shard's handle.
    pub clients: ClientCounts,
    /// The number of Redis clients when there last was room for them. Used only on the first shard's
    /// handle.
    pub(crate) fitting_clients: AtomicUsize,
    /// The node's CLIENT PAUSE state. Used only on the first shard's handle.
    pub(super) pause: Arc<SharedPause>,
    /// The node's placement of Redis connections on shards. Used only on the first shard's handle.
    pub(crate) placement: Arc<SharedPlacement>,
    /// The node's state of rebalancing keys between shards. Used only on the first shard's handle.
    pub(crate) rebalance: Arc<SharedRebalance>,
    /// Counter that is incremented when any shard's number of monitors or tracking clients changes.
    /// Used only on the first shard's handle.
    pub(crate) observers_version: AtomicU64,
    /// The shards on which a long script runs. Used only on the first shard's handle.
    pub(crate) long_scripts: crate::resp_server::LongScripts,
    /// Listeners opened by `CONFIG SET bind`. Used only on the first shard's handle.
    pub new_addresses: Arc<NewAddresses>,
    /// The sockets through which a background thread reads the node's keys to write the RDB file
    /// (`dbfilename`). Used only on the first shard's handle.
    pub(crate) backup_sockets: crate::resp_server::BackupSockets,
    /// The node's keys on which clients are blocked. Used only on the first shard's handle.
    pub(crate) awaited_keys: crate::resp_server::AwaitedFilter,
    /// The memory of this shard's Redis clients, for `maxmemory-clients`.
    pub(crate) client_memory: PublishedUsage,
    /// The input of this shard's Redis clients that waits for a paused command.
    pub queued_input_bytes: store::stats::Counter,
    /// The limits while the node's memory runs out. Used only on the first shard's handle.
    pub memory_pressure: super::MemoryPressure,
    /// The commands that wait for `maxmemory-clients`. Used only on the first shard's handle.
    pub(crate) budget_holds: crate::resp_server::NodeHolds,
    /// The channels whose publishers wait for this shard's subscribers.
    pub(crate) slow_topics: crate::resp_server::SlowTopics,
    /// This shard's reservations of slots for blocked clients.
    pub(crate) reservations: crate::resp_server::ReservationProgress,
    /// The time that has passed within this shard's turns.
    pub clock: Arc<ShardClock>,
    /// Counters of the event loop.
    pub loop_stats: Arc<LoopStats>,
    /// Counters of commands and keys.
    pub shard_stats: Arc<ShardStats>,
    /// The memory of the keys that the shard has loaded at its start, before any eviction.
    pub loaded_bytes: store::stats::Counter,
    /// The memory of the shard's keys as `maxmemory` counts it.
    pub limited_bytes: store::stats::Counter,
    pub(super) inspection: Inspection,
    /// The shard's state in a live upgrade, shared with the control plane.
    pub upgrade: UpgradeHandle,
    /// The idle times and counters of the shard's keys, for the next process or from the previous one.
    pub eviction_state: super::EvictionStateHandle,
}

impl CacheHandle {
    /// Requests a run state and wakes the shard. The state never moves back towards `Run`.
    pub fn order(&self, state: RunState, waker: &Waker) {
        self.run_state.fetch_max(state as u8, Ordering::Release);
        waker.wake();
    }

    /// Whether the shard is about to stop serving its keys, because of a shutdown or an upgrade.
    pub fn is_leaving(&self) -> bool {
        self.run_state() != RunState::Run || self.upgrade.phase() >= UpgradePhase::ReleaseCache
    }

    /// The memory of this shard's keys, without the large values that are only being received or
    /// sent.
    pub fn key_bytes(&self) -> u64 {
        self.limited_bytes.get().saturating_sub(STARTUP_BYTES as u64)
    }

    /// The memory of this shard's large values that no key holds, such as those of unfinished
    /// requests. It is a part of [`Self::redis_client_bytes`].
    fn unstored_bytes(&self) -> u64 {
        self.shard_stats.memory_used_bytes.get().saturating_sub(self.key_bytes())
    }

    /// The memory of the Redis clients of all shards. Without a budget, only their unread replies and
    /// their large values are known.
    pub fn redis_client_bytes(node: &[Arc<Self>]) -> u64 {
        let uncounted = node.iter().filter(|shard| !shard.client_memory.is_counted());
        let replies: u64 = uncounted.map(|shard| shard.loop_stats.pending_output_bytes.get()).sum();
        let buffered = PublishedUsage::of_node(node) as u64 + replies;

        let unstored: u64 = node.iter().map(|shard| shard.unstored_bytes()).sum();
        let queued: u64 = node.iter().map(|shard| shard.queued_input_bytes.get()).sum();

        // Requests and replies include their large values.
        buffered.max(unstored) + queued
    }

    /// The memory of the Redis clients of all shards, as `maxmemory-clients` counts it.
    pub fn budgeted_client_bytes(node: &[Arc<Self>]) -> usize {
        PublishedUsage::of_node(node)
    }

    /// The requested run state.
    #[inline]
    pub fn run_state(&self) -> RunState {
        match self.run_state.load(Ordering::Acquire) {
            0 => RunState::Run,
            1 => RunState::Drain,
            _ => RunState::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_values_belong_to_the_clients_until_a_key_holds_them() {
        let node = [Arc::<CacheHandle>::default()];
        let handle = &node[0];
        let holders = || (handle.key_bytes(), CacheHandle::redis_client_bytes(&node));
        assert_eq!(holders(), (0, 0), "before the first turn");

        handle.limited_bytes.set(STARTUP_BYTES as u64 + 1_000);
        handle.shard_stats.memory_used_bytes.set(4_001_000);
        assert_eq!(holders(), (1_000, 4_000_000));

        handle.loop_stats.pending_output_bytes.set(4_000_000);
        assert_eq!(holders(), (1_000, 4_000_000), "a value in a reply counts once");

        handle.loop_stats.pending_output_bytes.set(0);
        handle.limited_bytes.set(STARTUP_BYTES as u64 + 4_001_000);
        assert_eq!(holders(), (4_001_000, 0));
    }
}
