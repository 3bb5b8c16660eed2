//! The replica map: which nodes hold the keys of a replicated cache.
//!
//! The Raft group `config` stores the map, and nodes change it by compare-and-swap. Keys never
//! pass through Raft. The JSON form is part of the Raft log.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::link::MemberId;
use crate::slot_map::{Move, SlotMap, Transfer};
use crate::stripes::StripeSet;

/// Maximum replicas per primary.
pub const MAX_REPLICAS: usize = 8;

/// A replica set's epoch, which increases with each new primary. Each epoch has exactly one
/// primary.
///
/// An epoch names its set, so that the logs of two sets are never confused. It has one of two forms,
/// and within a set, later epochs compare as greater:
///
/// ```text
/// plain    0 | set: 31 bits | number: 32 bits
/// unique   1 | set: 13 bits | number: 26 bits | random: 24 bits
/// ```
/// A cluster that returns from a disk snapshot repeats its numbers. The random bits tell its new
/// history from the one that it has lost.
pub type Epoch = u64;

const EPOCH_BITS: u32 = 32;

const UNIQUE_FLAG: Epoch = 1 << 63;
const UNIQUE_SET_BITS: u32 = 13;
const UNIQUE_NUMBER_BITS: u32 = 26;
const UNIQUE_RANDOM_BITS: u32 = 24;

const fn low_bits(value: u64, count: u32) -> u64 {
    value & ((1 << count) - 1)
}

/// The ID of the replica set that an epoch belongs to. The first replica set has ID 0, and no ID is
/// used twice.
pub const fn set_id(epoch: Epoch) -> u32 {
    if epoch & UNIQUE_FLAG == 0 {
        return (epoch >> EPOCH_BITS) as u32;
    }
    low_bits(epoch >> (UNIQUE_NUMBER_BITS + UNIQUE_RANDOM_BITS), UNIQUE_SET_BITS) as u32
}

/// The epoch as displayed: the number of primaries that its replica set has had.
pub const fn epoch_number(epoch: Epoch) -> u64 {
    if epoch & UNIQUE_FLAG == 0 {
        return low_bits(epoch, EPOCH_BITS);
    }
    low_bits(epoch >> UNIQUE_RANDOM_BITS, UNIQUE_NUMBER_BITS)
}

/// A random number that identifies one node's current copy of the keys. It changes with a restart
/// and with a full resync, because both can lose writes that the node has acknowledged to its
/// primary.
pub type Incarnation = u64;

/// When the primary of a replicated cache acknowledges a write to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Acknowledge {
    /// A write is acknowledged as soon as the primary has executed it.
    Primary,
    /// A write is acknowledged once all in-sync replicas have every change so far.
    Replicas,
}

/// What a replicated cache does about a node that works, but slowly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SlowNodes {
    /// A primary with a stalled disk hands over, and a slow replica leaves the in-sync set.
    #[default]
    Avoid,
    /// The node is only reported.
    Report,
}

impl SlowNodes {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The replication settings of the cache: `spec.cluster` of the Keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSpec {
    /// Number of replica sets.
    pub primaries: usize,
    /// Number of replicas of each primary.
    pub replicas: usize,
    /// When the primary acknowledges a write: once it has executed it, or once its in-sync replicas
    /// have it too.
    pub acknowledge: Acknowledge,
    /// Whether delay causes handovers and removals. Older releases reject this field in a Keyspace.
    #[serde(rename = "slowNodes", skip_serializing_if = "SlowNodes::is_default")]
    pub slow_nodes: SlowNodes,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            primaries: 1,
            replicas: 2,
            acknowledge: Acknowledge::Replicas,
            slow_nodes: SlowNodes::Avoid,
        }
    }
}

impl ClusterSpec {
    /// Minimum number of in-sync copies that a replica set must keep.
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
    /// Version of this replica set, incremented on each change, for compare-and-swap.
    pub version: u64,
    /// The replica set's epoch, which increases with each new primary.
    pub epoch: Epoch,
    /// The node that is the replica set's primary in the current epoch.
    pub primary: MemberId,
    /// Whether no earlier primary can still hold its leader lease, so that the new primary need not
    /// wait for that lease to expire.
    pub is_handover: bool,
    /// The nodes that are to hold a copy, including the primary. All other nodes are spares.
    pub members: BTreeSet<MemberId>,
    /// The nodes whose copy of the keys is in sync, including the primary, each with the random ID
    /// (incarnation) of that copy. The primary waits for their acknowledgements, and only they can
    /// take over.
    pub in_sync: BTreeMap<MemberId, Incarnation>,
}

impl ReplicaSet {
    /// Creates a replica set with only its primary, the node that currently holds the keys.
    /// `incarnation` identifies that copy of the keys. The primary adds the replicas later.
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

    /// The replica set's ID, taken from its epoch; see [`set_id`].
    pub fn id(&self) -> u32 {
        set_id(self.epoch)
    }

    /// The members of the replica set, and former members that are still listed as in sync. May
    /// yield duplicates.
    pub fn nodes(&self) -> impl Iterator<Item = MemberId> {
        self.members.iter().chain(self.in_sync.keys()).copied()
    }

    /// Whether `node` is a member of the replica set, or a former member that is still listed as in
    /// sync.
    pub fn has(&self, node: MemberId) -> bool {
        self.members.contains(&node) || self.in_sync.contains_key(&node)
    }

    /// Whether `node` is in sync with the primary and still has the same copy of the keys, which
    /// `incarnation` identifies.
    pub fn is_in_sync(&self, node: MemberId, incarnation: Incarnation) -> bool {
        self.in_sync.get(&node) == Some(&incarnation)
    }
}

/// All replica sets of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMap {
    /// The ID of this replica map: the revision of the configuration that added `spec.cluster`.
    /// Replication offsets and epochs of different maps are unrelated.
    pub id: u64,
    /// The cache's current replication settings (`spec.cluster` of the Keyspace resource).
    pub spec: ClusterSpec,
    /// The replica sets, one for each primary. They are added and removed at the end of the list.
    pub sets: Vec<ReplicaSet>,
    /// The replica set that owns each hash slot. `None` until the cache is first sharded, while its
    /// only replica set owns all slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<SlotMap>,
    /// Nodes that are giving up their roles, because they are being removed from the cluster or
    /// have been.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub draining: BTreeSet<MemberId>,
    /// Whether new epochs have the unique form of [`Epoch`], which older releases cannot read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unique_epochs: bool,
}

/// A change of the replica map. Each one applies only if its precondition still holds, because Raft
/// can commit it long after it was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MapChange {
    /// Replaces a replica set, if the new value has the next version number and shares no node with
    /// another replica set.
    Set(ReplicaSet),
    /// Makes a spare node the primary of a new replica set, if there are too few replica sets.
    AddSet(MemberId, Incarnation),
    /// Removes the last replica set, if it has this epoch, exceeds the configured number of
    /// primaries and owns no hash slots.
    RemoveSet(Epoch),
    /// Starts a migration of hash slots, unless another migration has started since the source
    /// primary read the replica map.
    BeginMove(Move),
    /// Completes the slot migration with this ID, if it is still in progress, by assigning its
    /// slots to the target replica set.
    FinishMove(u64),
    /// Cancels the slot migration with this ID, if it is still in progress.
    CancelMove(u64),
    /// Sets or clears the flag that makes a node give up its primary or replica role before it
    /// leaves the cluster.
    Drain(MemberId, bool),
}

/// A proposed [`MapChange`], with the ID of the replica map that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// The [`ReplicaMap::id`] of the map that the change applies to.
    pub map_id: u64,
    /// The proposed change of the replica map.
    pub change: MapChange,
}

impl ReplicaMap {
    /// Creates a replica map whose only replica set, `first`, owns all hash slots.
    pub fn new(id: u64, spec: ClusterSpec, first: ReplicaSet) -> Self {
        let slots = (spec.primaries > 1).then(SlotMap::default);
        Self {
            id,
            spec,
            sets: vec![first],
            slots,
            draining: BTreeSet::new(),
            has_unique_epochs: false,
        }
    }

    /// The epoch after `epoch`, for a primary whose copy of the keys has this `incarnation`.
    pub fn next_epoch(&self, epoch: Epoch, incarnation: Incarnation) -> Epoch {
        let set = u64::from(set_id(epoch));
        let number = epoch_number(epoch) + 1;

        let fits = set >> UNIQUE_SET_BITS == 0 && number >> UNIQUE_NUMBER_BITS == 0;
        if epoch & UNIQUE_FLAG == 0 && !(self.has_unique_epochs && fits) {
            return epoch + 1;
        }

        let counters = (set << UNIQUE_NUMBER_BITS) | number;
        UNIQUE_FLAG | (counters << UNIQUE_RANDOM_BITS) | low_bits(incarnation, UNIQUE_RANDOM_BITS)
    }

    /// Whether the cache is sharded over replica sets, so that clients must follow Redis Cluster
    /// redirections.
    pub fn is_sharded(&self) -> bool {
        self.spec.primaries > 1 || self.sets.len() > 1
    }

    /// The index of the replica set that a node belongs to; `None` for a spare node.
    pub fn set_of(&self, node: MemberId) -> Option<usize> {
        self.sets.iter().position(|set| set.has(node))
    }

    /// The slots that the replica set at index `set` owns.
    pub fn owned_by(&self, set: usize) -> StripeSet {
        self.slots.as_ref().map_or(StripeSet::ALL, |slots| slots.owned_by(set))
    }

    /// The slot move in progress, if any.
    pub fn moving(&self) -> Option<Move> {
        self.slots.as_ref()?.moving
    }

    /// The slot transfers that are still needed to balance the slots over `spec.primaries` replica
    /// sets.
    pub fn plan(&self) -> Vec<Transfer> {
        self.slots.as_ref().map(|slots| slots.plan(self.spec.primaries)).unwrap_or_default()
    }

    /// Whether the number of replica sets and their slot shares match `spec.primaries`.
    pub fn is_balanced(&self) -> bool {
        self.sets.len() == self.spec.primaries && self.plan().is_empty()
    }

    /// Number of in-sync copies that the replica sets lack to match `spec.cluster`, including the
    /// copies of replica sets that do not exist yet.
    pub fn missing_copies(&self) -> usize {
        let in_sync = |index: usize| self.sets.get(index).map_or(0, |set| set.in_sync.len());
        let missing = |index| (1 + self.spec.replicas).saturating_sub(in_sync(index));
        (0..self.spec.primaries).map(missing).sum()
    }

    /// Applies a proposed change to the replica map. Returns `false` if its precondition no longer
    /// holds.
    pub fn commit(&mut self, proposal: Proposal) -> bool {
        proposal.map_id == self.id && self.apply(proposal.change).is_some()
    }

    fn apply(&mut self, change: MapChange) -> Option<()> {
        match change {
            MapChange::Set(next) => self.replace_set(next)?,
            MapChange::AddSet(node, incarnation) => {
                (self.sets.len() < self.spec.primaries && self.set_of(node).is_none())
                    .then_some(())?;
                let slots = self.slots.as_mut()?;
                slots.last_set += 1;
                let epoch = Epoch::from(slots.last_set) << EPOCH_BITS | 1;
                self.sets.push(ReplicaSet { epoch, ..ReplicaSet::new(node, incarnation) });
            }
            MapChange::RemoveSet(epoch) => {
                let last = self.sets.len() - 1;
                let is_unused = last >= self.spec.primaries && self.owned_by(last).is_empty();
                self.sets.pop_if(|set| is_unused && set.epoch == epoch)?;
            }
            MapChange::BeginMove(new) => self.begin_move(new)?,
            MapChange::FinishMove(id) => {
                let slots = self.slots.as_mut()?;
                let done = slots.moving.take_if(|moving| moving.id == id)?;
                slots.reassign(done.transfer);
            }
            MapChange::CancelMove(id) => {
                _ = self.slots.as_mut()?.moving.take_if(|it| it.id == id)?
            }
            MapChange::Drain(node, true) => _ = self.draining.insert(node),
            MapChange::Drain(node, false) => _ = self.draining.remove(&node),
        }
        Some(())
    }

    fn replace_set(&mut self, next: ReplicaSet) -> Option<()> {
        let index = self.sets.iter().position(|set| set.id() == next.id())?;
        let is_free = |node| self.set_of(node).is_none_or(|set| set == index);
        (next.version == self.sets[index].version + 1 && next.nodes().all(is_free)).then_some(())?;
        let (epoch, old) = (next.epoch, std::mem::replace(&mut self.sets[index], next).epoch);
        if let Some(slots) = self.slots.as_mut().filter(|_| epoch != old) {
            slots.moving.take_if(|moving| moving.epochs.contains(&old));
        }
        Some(())
    }

    fn begin_move(&mut self, new: Move) -> Option<()> {
        let Transfer { from, to, stripes } = new.transfer;
        let epochs = [self.sets.get(from)?.epoch, self.sets.get(to)?.epoch];
        let slots = self.slots.as_mut()?;
        let is_valid = slots.moving.is_none()
            && new.id == slots.last_move + 1
            && new.epochs == epochs
            && to < self.spec.primaries
            && (stripes - slots.owned_by(from)).is_empty();
        is_valid.then(|| (slots.last_move, slots.moving) = (new.id, Some(new)))
    }

    /// Replaces the `spec.cluster` settings. Proposals that were made under the old settings can no
    /// longer commit.
    pub fn set_spec(&mut self, spec: ClusterSpec) {
        if self.spec == spec {
            return;
        }
        if self.spec.primaries != spec.primaries {
            let slots = self.slots.get_or_insert_default();
            (slots.last_move, slots.moving) = (slots.last_move + 1, None);
        }
        self.spec = spec;
        self.sets.iter_mut().for_each(|set| set.version += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_epochs_keep_set_number_and_order() {
        let mut map = ReplicaMap::new(1, ClusterSpec::default(), ReplicaSet::new(1, 1));
        let plain: Epoch = (7 << EPOCH_BITS) | 41;
        assert_eq!(map.next_epoch(plain, 5), plain + 1, "older nodes may be members");

        map.has_unique_epochs = true;
        let first = map.next_epoch(plain, u64::MAX);
        let second = map.next_epoch(first, 0);

        assert!(plain < first && first < second);
        assert_eq!([first, second].map(set_id), [7, 7]);
        assert_eq!([first, second].map(epoch_number), [42, 43]);
        assert_ne!(map.next_epoch(plain, 5), first, "another process has another history");
    }
}
