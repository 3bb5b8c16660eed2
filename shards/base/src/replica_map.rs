//! The replica map: which nodes hold the keys of a replicated cache.
//!
//! The Raft group `config` stores the map, and nodes change it by compare-and-swap. Keys never
//! pass through Raft. The JSON form is part of the Raft log.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::link::MemberId;

/// Most replicas of one primary.
pub const MAX_REPLICAS: usize = 8;

/// Counts the primaries of a replica set. Each epoch has exactly one.
pub type Epoch = u64;

/// A random number that identifies one copy of the keys in one process. It changes with a restart
/// and with a full resync, because both can lose batches that the node has confirmed.
pub type Incarnation = u64;

/// When the primary replies to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Acknowledge {
    /// As soon as it has executed the command.
    Primary,
    /// When all in-sync replicas have every change so far.
    Replicas,
}

/// `spec.cluster` of the Keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSpec {
    /// Number of replica sets.
    pub primaries: usize,
    /// Replicas of each primary.
    pub replicas: usize,
    /// When the primary replies.
    pub acknowledge: Acknowledge,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self { primaries: 1, replicas: 2, acknowledge: Acknowledge::Replicas }
    }
}

impl ClusterSpec {
    /// The size below which the in-sync set must not shrink.
    pub fn min_in_sync(&self) -> usize {
        match self.acknowledge {
            Acknowledge::Primary => 1,
            Acknowledge::Replicas => 2,
        }
    }
}

/// One primary with its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSet {
    /// Counts the changes of this set, for compare-and-swap.
    pub version: u64,
    /// Rises with each new primary.
    pub epoch: Epoch,
    /// The primary of the epoch.
    pub primary: MemberId,
    /// Whether no earlier primary can still hold a lease, so that this one need not wait.
    pub is_handover: bool,
    /// The nodes that are to hold a copy, including the primary. All other nodes are spares.
    pub members: BTreeSet<MemberId>,
    /// The copies that the primary waits for, including its own. Only these can take over.
    pub in_sync: BTreeMap<MemberId, Incarnation>,
}

impl ReplicaSet {
    /// A new set around the node that holds the keys so far. The primary adds the replicas.
    pub fn new(primary: MemberId, incarnation: Incarnation) -> Self {
        Self {
            version: 1,
            epoch: 1,
            primary,
            is_handover: true,
            members: [primary].into(),
            in_sync: [(primary, incarnation)].into(),
        }
    }

    /// Whether this copy of the keys is in sync.
    pub fn is_in_sync(&self, node: MemberId, incarnation: Incarnation) -> bool {
        self.in_sync.get(&node) == Some(&incarnation)
    }
}

/// All replica sets of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMap {
    /// The revision of the configuration that added `spec.cluster`. Offsets and epochs of
    /// different maps are unrelated.
    pub id: u64,
    /// The current `spec.cluster`.
    pub spec: ClusterSpec,
    /// One set for each primary. A single set owns all slots.
    pub sets: Vec<ReplicaSet>,
}

/// A compare-and-swap of one replica set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// See [`ReplicaMap::id`].
    pub map_id: u64,
    /// Index into [`ReplicaMap::sets`].
    pub set: usize,
    /// The new value. It replaces only the version directly before its own.
    pub next: ReplicaSet,
}

impl ReplicaMap {
    /// Applies a proposal; `false` if another change came first.
    pub fn commit(&mut self, proposal: Proposal) -> bool {
        let Some(set) = self.sets.get_mut(proposal.set) else { return false };
        let is_current = proposal.map_id == self.id && proposal.next.version == set.version + 1;
        if is_current {
            *set = proposal.next;
        }
        is_current
    }

    /// Changes the spec. Proposals that were made under the old one can no longer commit.
    pub fn set_spec(&mut self, spec: ClusterSpec) {
        if self.spec != spec {
            self.spec = spec;
            self.sets.iter_mut().for_each(|set| set.version += 1);
        }
    }
}
