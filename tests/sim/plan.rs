//! The parameters that a seed selects before the run: the node, its clients, and the faults.

use driver::sim::{FaultRates, Rng};
use shards::command::STARTUP_BYTES;
use shards::partition::Partition;
use shards::settings::{OutputLimit, Settings};
use store::EvictionPolicy;

use super::roles;

/// A fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A receive returns only part of the available bytes.
    CutRead,
    /// A send accepts only part of the bytes.
    ShortSend,
    /// Bytes arrive after the node has asked the I/O driver to stop receiving.
    LateRead,
    /// All receive buffers are in use.
    Starved,
    /// The network delays the bytes of a connection.
    Delay,
    /// A client resets its connection.
    Reset,
    /// A client shuts down its sending side between or within requests.
    HalfClose,
    /// A shard does not run for a while.
    Stall,
    /// A shard runs out of buffers for messages to other shards.
    FullRings,
    /// The wall clock jumps.
    WallJump,
    /// An allocation fails.
    NoMemory,
    /// The node reaches `maxmemory`.
    SmallMemory,
    /// A client closes another one with CLIENT KILL.
    Kill,
    /// A shard has a spurious wake-up.
    Spurious,
    /// There are more clients than `maxclients`.
    Crowd,
}

/// All kinds of faults.
pub const FAULTS: [Fault; 15] = [
    Fault::CutRead,
    Fault::ShortSend,
    Fault::LateRead,
    Fault::Starved,
    Fault::Delay,
    Fault::Reset,
    Fault::HalfClose,
    Fault::Stall,
    Fault::FullRings,
    Fault::WallJump,
    Fault::NoMemory,
    Fault::SmallMemory,
    Fault::Kill,
    Fault::Spurious,
    Fault::Crowd,
];

/// The memory of a database with one key, which shards with a divided index share.
const DATABASE_BYTES: usize = 263_000;

/// The parameters of one simulation run, chosen at random from its seed.
pub struct Plan {
    pub shards: u16,
    pub parcels: usize,
    pub clients: usize,
    /// The indexes of the client workloads in this run: either a few, for more contention, or all.
    pub roles: Vec<usize>,
    pub settings: Settings,
    pub rules: FaultRates,
    /// Faults to inject. The run fails unless each happens at least once.
    pub faults: Vec<Fault>,
    /// Total number of client actions in the simulation before fault injection ends.
    pub requests: usize,
}

impl Plan {
    pub fn of(rng: &mut Rng) -> Self {
        let shards = *rng.pick(&[1, 2, 2, 2, 3, 3, 4]);
        let clients = rng.between(2, 8);
        let mut faults: Vec<Fault> = FAULTS.into_iter().filter(|_| rng.chance(35)).collect();
        if rng.chance(15) {
            faults.clear(); // all must be well without any, too
        }
        let needy = [Fault::Kill, Fault::NoMemory, Fault::LateRead, Fault::FullRings];
        let alike = !needy.iter().any(|fault| faults.contains(fault));
        let late = faults.contains(&Fault::LateRead);
        let crowd = clients > 4 && alike && faults.contains(&Fault::Crowd);
        faults.retain(|fault| match fault {
            // Late reads need long replies to pause a client, and a small memory has none.
            Fault::SmallMemory => !late && !crowd,
            Fault::FullRings => shards > 1 && clients > 3,
            // The limit might keep out clients that other faults need.
            Fault::Crowd => crowd,
            // Two clients of one shard must send at the same time.
            Fault::Starved => clients >= 2 * usize::from(shards),
            _ => true,
        });
        let has = |fault| faults.contains(&fault);
        let parcels = if has(Fault::FullRings) { 1 } else { *rng.pick(&[1, 2, 8]) };
        let rules = FaultRates {
            window: *rng.pick(&[2 << 10, 16 << 10, 128 << 10]),
            buffers: if has(Fault::Starved) { 1 } else { 256 },
            cut_reads: if has(Fault::CutRead) { rng.between(1, 80) } else { 0 },
            cut_sends: if has(Fault::ShortSend) { rng.between(1, 80) } else { 0 },
            late_reads: if has(Fault::LateRead) { 80 } else { 0 },
            sends_at_once: rng.chance(50),
        };
        let mut settings = Settings::default();
        if has(Fault::LateRead) || rng.chance(30) {
            // A limit so low that clients are paused now and then.
            let max = if has(Fault::LateRead) { 300 } else { 4_000 };
            let soft = rng.between(50, max) as u64;
            settings.output_limit = OutputLimit { hard: 0, soft, soft_seconds: 10 };
        }
        if has(Fault::SmallMemory) {
            let policies = [EvictionPolicy::NoEviction, EvictionPolicy::VolatileLru];
            settings.policy = *rng.pick(&policies);
            let empty = usize::from(shards) * STARTUP_BYTES + DATABASE_BYTES;
            settings.maxmemory = (empty + rng.between(500, 10_000)) as u64;
        }
        if has(Fault::Crowd) {
            settings.maxclients = clients as u32; // and there is one more, who came first
        }
        let requests = rng.between(300, 2_000);
        let few = rng.between(1, 3);
        let roles = if rng.chance(60) {
            (0..few).map(|_| rng.below(roles::KINDS)).collect()
        } else {
            (0..roles::KINDS).collect()
        };
        Self { shards, parcels, clients, roles, settings, rules, faults, requests }
    }

    /// Creates simulation parameters for a scripted test: no injected faults and no automatic
    /// clients, but any legal kernel behaviour.
    pub fn quiet(shards: u16, rng: &mut Rng) -> Self {
        let all_well = Self::of(rng);
        let rules = FaultRates {
            buffers: 256,
            late_reads: 0,
            cut_sends: 0,
            cut_reads: 0,
            ..all_well.rules
        };
        let settings = Settings::default();
        Self { shards, clients: 0, faults: Vec::new(), rules, settings, ..all_well }
    }

    /// Chooses the workload of a client, so that the planned faults can happen.
    pub fn role_of(&self, client: usize, rng: &mut Rng) -> usize {
        let long = [Fault::NoMemory, Fault::SmallMemory, Fault::LateRead];
        let writes_much = long.iter().any(|fault| self.has(*fault));
        match client {
            0 if writes_much => roles::BLOBS,
            1 if self.has(Fault::Kill) => roles::NOISE,
            last if last + 2 >= self.clients && self.has(Fault::FullRings) => roles::REGISTERS,
            _ => *rng.pick(&self.roles),
        }
    }

    /// Whether a planned fault needs the given client to send large pipelines.
    pub fn asks_much(&self, client: usize) -> bool {
        client == 0 && self.has(Fault::LateRead) || self.has(Fault::FullRings)
    }

    /// The memory that the node uses when each shard that owns keys has one key.
    pub fn empty_bytes(&self) -> usize {
        let partition =
            Partition::new(self.shards).unwrap().with_key_shards(self.settings.key_shards);
        // Partitions divide the index among them.
        let is_divided = self.settings.has_dynamic_key_shards || partition.is_spread();
        let indexes = if is_divided { 1 } else { partition.key_shards() };
        usize::from(self.shards) * STARTUP_BYTES + usize::from(indexes) * DATABASE_BYTES
    }

    /// Whether this simulation run moves connections or keys between shards.
    pub fn has_placement(&self) -> bool {
        self.settings.key_shards > 0 || self.settings.has_dynamic_key_shards
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }
}
