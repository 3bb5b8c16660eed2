//! How the control side tells a shard to end, and reads what it measures.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use shards::ids::ClientId;
use shards::pause::SharedPause;
use shards::stats::ShardStats;
use shards::time::Nanos;

use super::addresses::NewAddresses;
use super::{Owner, ProtocolStats, UpgradeHandle, UpgradePhase};
use crate::driver::Waker;
use crate::telemetry::{LoopStats, Mailbox, Stages, TlsStats};

/// How long requests under way may take once the node has been told to end, unless it is told another time.
const DRAIN: Nanos = Nanos(30_000_000_000);

/// What a shard is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// Serve.
    Run,
    /// Accept no more, finish what is under way, end.
    Drain,
    /// End.
    Stop,
}

/// Who is a client of the node, whichever shard accepted it: touched when a connection comes
/// or goes.
#[derive(Debug, Default)]
pub(crate) struct ClientCounter {
    numbered: AtomicU64,
    open: AtomicU64,
}

impl ClientCounter {
    /// Counts a client in and numbers it, if there are fewer than `most`.
    pub(crate) fn admit(&self, most: u64) -> Option<ClientId> {
        let (all, one_more) = (Ordering::Relaxed, |open| (open < most).then_some(open + 1));
        self.open.fetch_update(all, all, one_more).ok()?;
        Some(ClientId(self.numbered.fetch_add(1, all) + 1))
    }

    /// How many there are.
    fn len(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Whether there is none.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.load(Ordering::Acquire) == 0
    }

    /// One has gone.
    pub(crate) fn leave(&self) {
        self.open.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Both sides' handle on one shard.
#[derive(Debug, Default)]
pub struct ShardHandle {
    run_state: AtomicU8,
    /// Whether the shard takes no clients any more.
    pub(super) closed: AtomicBool,
    /// See [`ShardHandle::limit_drain`].
    drain_limit: OnceLock<Nanos>,
    /// The node's clients by protocol, where this is its first shard.
    clients: [ClientCounter; Owner::COUNT],
    /// Until when clients of the node wait, where this is its first shard.
    pub(super) pause: Arc<SharedPause>,
    /// On the first shard: incremented when any shard's number of monitors or tracking clients changes.
    pub(crate) observers_version: AtomicU64,
    /// Further addresses for Redis clients, where this is the first shard.
    pub(super) new_addresses: Arc<NewAddresses>,
    /// Clients that are blocked on keys of this shard.
    pub(crate) waiters: crate::resp_server::WaiterCounts,
    /// Whether databases other than 0 had keys when `stages` was last answered.
    pub has_other_databases: AtomicBool,
    /// Counts of the loop.
    pub loop_stats: Arc<LoopStats>,
    /// Counts of the proxies.
    pub protocols: ProtocolStats,
    /// Counts of TLS.
    pub tls_stats: Arc<TlsStats>,
    /// Counts of the shard.
    pub shard_stats: Arc<ShardStats>,
    /// Where histograms are asked for.
    pub stages: Mailbox<Stages>,
    /// Where the first shard is asked for the latest entries of SLOWLOG.
    pub slow_commands: Mailbox<Vec<shards::slow_log::SlowCommand>>,
    /// The shard's part in an upgrade.
    pub upgrade: UpgradeHandle,
}

impl ShardHandle {
    /// Tells the shard what to do; an earlier and stronger order stays.
    pub fn order(&self, state: RunState, waker: &Waker) {
        self.run_state.fetch_max(state as u8, Ordering::Release);
        waker.wake();
    }

    /// Sets how long requests under way may take once the node is to end. Only the first call counts.
    pub fn limit_drain(&self, limit: Nanos) {
        let _ = self.drain_limit.set(limit);
    }

    pub(super) fn drain_limit(&self) -> Nanos {
        self.drain_limit.get().copied().unwrap_or(DRAIN)
    }

    /// The node's clients of one protocol, where this is its first shard.
    pub(crate) fn clients(&self, protocol: Owner) -> &ClientCounter {
        &self.clients[protocol as usize]
    }

    /// How many clients of other protocols the node has, where this is its first shard.
    pub(crate) fn other_clients(&self, protocol: Owner) -> u64 {
        let own = self.clients(protocol).len();
        self.clients.iter().map(ClientCounter::len).sum::<u64>().saturating_sub(own)
    }

    /// Whether the node has no client, where this is its first shard.
    pub(super) fn has_no_clients(&self) -> bool {
        self.clients.iter().all(ClientCounter::is_empty)
    }

    /// Whether the shard gives up its keys, because of a shutdown or an upgrade.
    pub fn is_leaving(&self) -> bool {
        self.run_state() != RunState::Run || self.upgrade.phase() >= UpgradePhase::ReleaseCache
    }

    /// What the shard is to do.
    pub fn run_state(&self) -> RunState {
        match self.run_state.load(Ordering::Acquire) {
            0 => RunState::Run,
            1 => RunState::Drain,
            _ => RunState::Stop,
        }
    }
}
