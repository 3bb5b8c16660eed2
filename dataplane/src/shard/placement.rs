//! The placement of Redis connections on a node where some shards own no keys.
//!
//! Waking a second core costs more than most commands. Connections therefore stay on the key shards
//! while these keep up. The first shard samples the load, and publishes how many shards serve
//! connections. Each shard moves its own connections accordingly (`resp_server::migration`).

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use shards::command::Shard;
use shards::ids::{ClientId, ShardId};
use shards::time::Nanos;

use super::ShardHandle;
use super::scaler::{Load, Scaler};
use crate::driver::Driver;

/// The period over which the load is averaged.
const WINDOW: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// How often a busy shard publishes its CPU time, which takes a system call.
const SAMPLE_INTERVAL: Nanos = Nanos(5 * Nanos::MILLISECOND.0);

/// One connection in transit, in the low half of [`SharedPlacement::transit`].
const MOVE: u64 = 1;
/// One operation that prevents moves, in the high half of `SharedPlacement::transit`.
const SEARCH: u64 = 1 << 32;

/// The shard that serves `client` while connections are spread over the first `shards`. Doubling
/// their number leaves half of the connections in place.
#[inline]
pub(crate) fn shard_of_client(client: ClientId, shards: u16) -> ShardId {
    ShardId((client.0 % u64::from(shards.max(1))) as u16)
}

/// The state of the placement that all shards share.
#[derive(Debug, Default)]
#[repr(align(128))] // read for each request, so no frequently written counter may share its cache line
pub(crate) struct SharedPlacement {
    connection_shards: AtomicU16,
    /// Counts both [`MOVE`] and [`SEARCH`], so that of two that begin at once, one sees the other.
    transit: AtomicU64,
}

impl SharedPlacement {
    /// The number of shards that serve Redis connections.
    #[inline]
    pub(crate) fn connection_shards(&self) -> u16 {
        self.connection_shards.load(Ordering::Relaxed)
    }

    /// Registers a connection in transit, unless moves are prevented.
    pub(crate) fn begin_move(self: &Arc<Self>) -> Option<TransitGuard> {
        let add = |transit| (transit < SEARCH).then_some(transit + MOVE);
        self.transit.fetch_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        Some(TransitGuard { placement: self.clone(), amount: MOVE })
    }

    /// Prevents new moves while the guard lives. Earlier ones continue.
    pub(crate) fn prevent_moves(self: &Arc<Self>) -> TransitGuard {
        self.transit.fetch_add(SEARCH, Ordering::AcqRel);
        TransitGuard { placement: self.clone(), amount: SEARCH }
    }

    /// Whether any connection is in transit.
    pub(crate) fn has_moves(&self) -> bool {
        !self.transit.load(Ordering::Acquire).is_multiple_of(SEARCH)
    }
}

/// Ends a move, or the prevention of moves, when it is dropped.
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

/// Publishes a shard's CPU time. On the first shard, it also decides the placement.
pub(super) struct LoadMonitor {
    next_sample: Nanos,
    window: Window,
    scaler: Scaler,
}

impl LoadMonitor {
    /// Publishes the initial placement. Returns `None` if every shard owns keys.
    pub(super) fn start(shard: &Shard, node: &[Arc<ShardHandle>], now: Nanos) -> Option<Box<Self>> {
        let partition = shard.partition;
        shard.stats.key_shards.set((shard.id.0 < partition.key_shards()).into());
        let scaler = Scaler::new(partition.key_shards(), partition.shards());
        let window = Window { start: now, commands: 0, cpu_ns: vec![0; node.len()] };
        let monitor = Self { next_sample: now, window, scaler };
        if shard.id == ShardId(0) {
            monitor.publish(shard, node);
        }
        (!partition.is_spread()).then(|| Box::new(monitor))
    }

    #[inline]
    pub(super) fn end_turn(
        &mut self,
        shard: &Shard,
        node: &[Arc<ShardHandle>],
        driver: &impl Driver,
        now: Nanos,
    ) {
        if now >= self.next_sample {
            self.next_sample = now.after(SAMPLE_INTERVAL);
            node[usize::from(shard.id.0)].loop_stats.cpu_ns.set(driver.cpu_time().0);
            if shard.id == ShardId(0) && now.since(self.window.start) >= WINDOW {
                let load = self.window.finish(node, now);
                match shard.settings.connection_shards {
                    0 => self.scaler.observe(load, now),
                    _ => self.scaler.reset(),
                }
            }
        }
        if shard.id == ShardId(0) {
            self.publish(shard, node);
        }
    }

    #[inline]
    fn publish(&self, shard: &Shard, node: &[Arc<ShardHandle>]) {
        let count = match shard.settings.connection_shards {
            0 => self.scaler.shards(),
            fixed => fixed.clamp(shard.partition.key_shards(), shard.partition.shards()),
        };
        if node[0].placement.connection_shards() != count {
            node[0].placement.connection_shards.store(count, Ordering::Relaxed);
            for (number, handle) in (0..).zip(node) {
                handle.shard_stats.connection_shards.set((count > number).into());
            }
        }
    }
}

/// The node's counters at the start of the current window.
struct Window {
    start: Nanos,
    commands: u64,
    cpu_ns: Vec<u64>,
}

impl Window {
    /// Returns the load since the window began, and begins the next one.
    fn finish(&mut self, node: &[Arc<ShardHandle>], now: Nanos) -> Load {
        let elapsed_ns = now.since(std::mem::replace(&mut self.start, now)).0 as f64;
        let commands = node.iter().map(|shard| shard.shard_stats.commands.get()).sum();
        let executed =
            u64::saturating_sub(commands, std::mem::replace(&mut self.commands, commands));
        let mut load = Load { rate: executed as f64 * 1e9 / elapsed_ns, ..Load::default() };
        for (shard, before) in node.iter().zip(&mut self.cpu_ns) {
            let cpu_ns = shard.loop_stats.cpu_ns.get();
            let cores =
                cpu_ns.saturating_sub(std::mem::replace(before, cpu_ns)) as f64 / elapsed_ns;
            load.total += cores;
            load.busiest = load.busiest.max(cores);
        }
        load
    }
}
