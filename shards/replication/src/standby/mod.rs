//! The standby protocol between two clusters, without I/O. docs/internals/standby.md has its rules.
//!
//! A [`Pair`] runs beside each node's [`super::Replicator`], and acts while that is the primary.
//!
//! ```text
//! source   log --> sender ==stream==> receiver --Write--> journal, shards, log   standby
//!            \-- Raft: Pairing <--- each reads the other's ---> Pairing: Raft --/
//! ```

mod cursor;
mod incoming;
mod lag;
mod outgoing;
mod pair;
mod peers;
mod reassembly;
mod receiver;
mod sender;
#[cfg(test)]
mod simulation;
mod status;
mod switchover;
mod wire;

pub use cursor::LocalCatalog;
pub use incoming::StreamError;
pub use pair::Pair;
pub use peers::{CallError, PeerReport, PullResult};
pub use status::{PairProblem, PairStatus};
pub use switchover::{Switched, SwitchoverError};

use super::log::{Log, Offset};
use base::pairing::Pairing;
use base::replica_map::Epoch;
use base::time::Now;
use wire::Term;

/// What Redis clients may do at a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Clients read and write.
    ReadWrite,
    /// Only [`StandbyAction::Write`] changes the keys: no client, expiry or eviction.
    ReadOnly,
    /// Like `ReadOnly`, but clients wait, because a restarted source is asking its standby.
    Held,
}

/// The replication state of a primary whose epoch has begun.
#[derive(Debug)]
pub struct PrimaryView<'a> {
    pub(super) log: &'a Log,
    pub(super) epoch: Epoch,
    pub(super) seed: u64,
    pub(super) databases: u8,
    /// The last batch that all in-sync replicas have, so that no failover loses it.
    pub(super) committed: Option<Offset>,
    /// Whether the primary may reply to clients.
    pub(super) has_lease: bool,
    /// Whether the node is in contact with a Raft leader, and so would know of a successor.
    pub(super) has_leader: bool,
    /// Whether the replicas are so far behind that writes must wait.
    pub(super) is_behind: bool,
    /// Whether the shards walk through their keys for the full resync of a replica.
    pub(super) is_resyncing: bool,
}

/// The state of a node's shards and journal.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalKeys {
    /// Whether all shards have reached [`Access::ReadOnly`].
    pub is_read_only: bool,
    /// Whether clients can write.
    pub takes_writes: bool,
    /// Whether each batch is in the log, and with `durability: always` on the disk.
    pub is_flushed: bool,
    /// Whether the journal or the shards cannot take more batches now.
    pub is_congested: bool,
    /// The free memory that the source's changes may take; `None` if it is ample.
    pub room: Option<u64>,
    /// The memory that the keys take.
    pub key_bytes: u64,
    /// The memory that they may take.
    pub key_capacity: u64,
    /// Maximum bytes in flight between the clusters.
    pub window: u64,
}

/// The keys that a standby saves before a full resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedKeys {
    /// Keys that may exist nowhere else. Their file is never replaced.
    Own,
    /// An outdated copy. Its file replaces that of the previous resync.
    Copy,
}

/// An effect that the caller of a [`Pair`] must perform.
#[derive(Debug)]
pub enum StandbyAction {
    /// Propose this state to Raft, in the primary's epoch.
    Propose(Pairing),
    /// Read the [`LocalCatalog`] after all earlier writes, and pass it to [`Pair::set_catalog`].
    ReadCatalog,
    /// Save the keys as an RDB file, and call [`Pair::set_saved`].
    Save(SavedKeys),
    /// Journal, apply and replicate these records as one batch.
    Write(Vec<u8>),
    /// Send this request to the source, and pass the result to [`Pair::set_response`] with this ID.
    Pull(u64, Vec<u8>),
    /// Respond to the call with this ID. `None` tells the standby to try another node.
    Respond(u64, Option<Vec<u8>>),
    /// Start a walk through all keys with this ID, or stop it.
    Walk(Option<u64>),
    /// Report the result of [`Pair::switch_over`].
    EndSwitchover(Result<Switched, SwitchoverError>),
}

/// The inputs and outputs of one tick of a primary.
struct Tick<'a> {
    view: &'a PrimaryView<'a>,
    keys: LocalKeys,
    now: Now,
    actions: &'a mut Vec<StandbyAction>,
    last_id: &'a mut u64,
    /// Whether `actions` has a write, which `view` and `keys` do not reflect.
    has_written: bool,
}

impl Tick<'_> {
    /// A new ID for a call, a session or a walk.
    fn next_id(&mut self) -> u64 {
        *self.last_id = self.last_id.wrapping_add(1);
        *self.last_id
    }

    /// Whether clients cannot change the keys, and no failover can lose a change so far.
    fn is_final(&self) -> bool {
        self.keys.is_read_only
            && self.keys.is_flushed
            && !self.has_written
            && self.view.committed == Some(self.view.log.end())
    }
}

fn term_of(pairing: &Pairing) -> Term {
    Term { pairing: pairing.id, generation: pairing.generation }
}
