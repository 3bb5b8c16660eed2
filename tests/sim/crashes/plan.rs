//! The random settings, load and crash of one process.

use driver::sim::{FaultRates, Rng};
use shards::settings::Settings;
use shards::time::Nanos;
use store::EvictionPolicy;
use store::persistence::Durability;

use super::history::MAX_OPERATIONS;

/// The moment at which a process ends, once its clients have sent enough operations.
#[derive(Clone, Copy, Debug)]
pub enum Crash {
    AtOnce,
    /// Within a step of a storage thread, after so many changes of the disk.
    AtDiskChange(usize),
    /// When the next snapshot has just been published.
    AfterSnapshot,
    /// When the clients have been idle for this long.
    WhenIdle(Nanos),
}

#[derive(Debug)]
pub struct Plan {
    pub shards: u16,
    pub key_shards: KeyShards,
    pub durability: Durability,
    /// Whether reads keep the order of the journal, as on a node with replicas.
    pub orders_reads: bool,
    /// The number of batches between two shards.
    pub batches: usize,
    pub rates: FaultRates,
    /// The pipeline depth of each client.
    pub depths: Vec<usize>,
    /// The number of operations after which the crash becomes due.
    pub operations: usize,
    pub crash: Crash,
    /// The average number of steps between two requests for a snapshot.
    pub snapshot_interval: usize,
    /// The number of turns that a shard has in the middle of another one's.
    pub preempting_turns: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyShards {
    Fixed(u16),
    /// Their number changes under load.
    Changing,
}

impl Plan {
    pub fn draw(rng: &mut Rng) -> Self {
        let shards = *rng.pick(&[1, 2, 2, 3, 3, 4, 4, 6]);
        let key_shards = match rng.below(4) {
            0 if shards > 1 => KeyShards::Changing,
            1 => KeyShards::Fixed(rng.between(1, shards.into()) as u16),
            _ => KeyShards::Fixed(shards),
        };
        let crash = match rng.below(10) {
            0..3 => Crash::AtOnce,
            3..7 => Crash::AtDiskChange(rng.below(8)),
            7..9 => Crash::AfterSnapshot,
            _ => Crash::WhenIdle(Nanos(rng.below(1_500) as u64 * Nanos::MILLISECOND.0)),
        };
        let rates = FaultRates {
            window: 128 << 10,
            buffers: 256,
            cut_reads: *rng.pick(&[0, 20]),
            cut_sends: *rng.pick(&[0, 20]),
            late_reads: 20,
            sends_at_once: rng.chance(50),
        };
        Self {
            shards,
            key_shards,
            durability: *rng.pick(&[Durability::Always, Durability::Everysec]),
            orders_reads: rng.chance(50),
            batches: *rng.pick(&[1, 2, 8]),
            rates,
            depths: (0..rng.between(2, 5)).map(|_| *rng.pick(&[1, 1, 2, 4])).collect(),
            operations: rng.between(10, MAX_OPERATIONS - 30),
            crash,
            snapshot_interval: *rng.pick(&[100, 600, 100_000]),
            preempting_turns: 1,
        }
    }

    pub fn settings(&self) -> Settings {
        let (has_dynamic_key_shards, key_shards) = match self.key_shards {
            KeyShards::Fixed(count) => (false, count),
            KeyShards::Changing => (true, self.shards),
        };
        Settings {
            has_dynamic_key_shards,
            key_shards,
            durability: self.durability,
            policy: EvictionPolicy::VolatileRandom,
            ..Settings::default()
        }
    }

    /// For how long before a crash acknowledged writes may be lost (docs/cache/durability.md).
    pub fn loss_window(&self) -> Nanos {
        if self.durability == Durability::Always { Nanos(0) } else { Nanos::SECOND }
    }
}
