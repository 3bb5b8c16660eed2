//! The pairing of two clusters, of which one keeps a standby copy of the other's cache.
//!
//! Each cluster stores its own [`Pairing`] in its own Raft group, reads the other's, and reacts to
//! it. What it reads may be outdated, so each rule must hold for any earlier state of the peer.
//!
//! ```text
//! standby   Standby --> Draining ----------------> Source, generation + 1
//!                          \            / end of the stream      \
//! source    Source -------> Sealed ------------------------------> Standby, generation + 1
//! ```

#![forbid(unsafe_code)]

use serde::{Deserialize, Serialize};

use crate::replica_map::{Epoch, ReplicaMap};

/// A cluster's role in a pairing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PairRole {
    /// Accepts writes, and streams them to the standby.
    Source,
    /// A source that rejects writes until the standby has finished or aborted this switchover
    /// attempt. No timeout ends it, because the standby may already accept writes.
    Sealed(u64),
    /// Rejects writes, and follows the source.
    Standby,
    /// A standby that asks the source to seal. The attempt's ID is the version that began it.
    Draining(u64),
    /// The clusters are unlinked. The pairing is kept so that the peer learns of that.
    Ended,
}

impl PairRole {
    /// Whether the cluster's keys are the original.
    pub fn is_source(self) -> bool {
        matches!(self, Self::Source | Self::Sealed(_))
    }

    /// Whether the cluster's keys are the copy.
    pub fn is_standby(self) -> bool {
        matches!(self, Self::Standby | Self::Draining(_))
    }
}

/// Two log positions, each an epoch and an offset, at which both clusters had the same keys. They
/// spare the old source a full resync after a switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The end of the old source's log.
    pub from: (Epoch, u64),
    /// The end of the new source's log before its first write.
    pub to: (Epoch, u64),
}

/// The epochs whose logs continue one another. A cache that restarts empty begins a new lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lineage {
    /// The first epoch of the lineage.
    pub first: Epoch,
    /// The latest epoch that is known to belong to it.
    pub last: Epoch,
    /// Whether it has replaced another lineage since this cluster was last promoted. After the
    /// restore of a disk snapshot, the epochs of that one can be higher than `first`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replacement: bool,
}

/// One cluster's state of a pairing. The JSON form is part of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pairing {
    /// The ID that both clusters use: when `standbyOf` was applied, in Unix milliseconds.
    pub id: u64,
    /// Incremented by each change, also from one pairing to the next, for compare-and-swap. It also
    /// serves as the ID of a switchover attempt.
    pub version: u64,
    /// The name of the other cluster's RemoteCluster.
    pub peer: String,
    /// Whether this cluster's Keyspace names the peer in `standbyOf`.
    pub is_declared: bool,
    /// On a source, whether its standby was last seen to name it in `standbyOf`.
    #[serde(default)]
    pub is_declared_by_standby: bool,
    /// Rises with each promotion. 0 until the source has accepted the pairing.
    pub generation: u64,
    /// This cluster's role.
    pub role: PairRole,
    /// Set if this generation began with a switchover that lost nothing.
    pub handover: Option<Handover>,
    /// The lineage of this cluster's keys.
    pub lineage: Lineage,
}

/// A change of the pairing by the cache's primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PairingProposal {
    /// The [`ReplicaMap::id`] of the proposer.
    pub map_id: u64,
    /// The proposer's epoch. The proposal depends on its keys, so a failover voids it.
    pub epoch: Epoch,
    /// The new state.
    pub next: Pairing,
}

impl PairingProposal {
    /// Applies the proposal. Returns `false` if it is outdated.
    pub fn commit(self, pairing: &mut Option<Pairing>, map: &ReplicaMap) -> bool {
        let is_current = (self.map_id, self.epoch) == (map.id, map.sets[0].epoch)
            && !map.is_sharded()
            && self.next.version == next_version(pairing.as_ref());
        if is_current {
            *pairing = Some(self.next);
        }
        is_current
    }
}

fn next_version(pairing: Option<&Pairing>) -> u64 {
    pairing.map_or(0, |pairing| pairing.version) + 1
}

impl Pairing {
    fn new(previous: Option<&Self>, id: u64, peer: &str, role: PairRole) -> Self {
        Self {
            id,
            version: next_version(previous),
            peer: peer.into(),
            is_declared: role == PairRole::Standby,
            is_declared_by_standby: role == PairRole::Source,
            generation: u64::from(role == PairRole::Source),
            role,
            handover: None,
            lineage: Lineage::default(),
        }
    }

    /// Whether the clusters are linked.
    pub fn is_live(&self) -> bool {
        self.role != PairRole::Ended
    }

    /// The next version of this state, with `role`.
    #[must_use]
    pub fn with_role(&self, role: PairRole) -> Self {
        Self { version: self.version + 1, role, ..self.clone() }
    }

    /// The change that a Keyspace with this `standby_of` causes, if any. The field begins and ends a
    /// pairing, but never changes the roles in one.
    pub fn declare(own: Option<&Self>, standby_of: Option<&str>, at_ms: u64) -> Option<Self> {
        match (own.filter(|own| own.is_live()), standby_of) {
            // After a switchover, the field may move to the cluster that is the standby now.
            (Some(own), None) if own.role.is_source() && own.is_declared_by_standby => {
                own.is_declared.then(|| Self { is_declared: false, ..own.with_role(own.role) })
            }
            (Some(own), None) => own.is_declared.then(|| own.with_role(PairRole::Ended)),
            (None, None) => None,
            (Some(own), Some(peer)) if own.peer == peer => {
                (!own.is_declared).then(|| Self { is_declared: true, ..own.with_role(own.role) })
            }
            (_, Some(peer)) => {
                let id = own.map_or(0, |own| own.id + 1).max(at_ms);
                Some(Self::new(own, id, peer, PairRole::Standby))
            }
        }
    }

    /// The change that makes this cluster the source of a new standby, the RemoteCluster `name`.
    pub fn accept(own: Option<&Self>, name: &str, peer: &Self) -> Option<Self> {
        let is_free = own.is_none_or(|own| match own.role {
            PairRole::Ended => own.id != peer.id,
            role => role.is_source() && own.peer == name && own.id < peer.id,
        });
        (is_free && peer.role == PairRole::Standby && peer.generation == 0).then(|| Self {
            is_declared: own.is_some_and(|own| own.is_live() && own.is_declared),
            ..Self::new(own, peer.id, name, PairRole::Source)
        })
    }

    /// Whether `peer` has become the source of a later generation.
    pub fn is_superseded_by(&self, peer: &Self) -> bool {
        peer.id == self.id && peer.generation > self.generation && peer.role.is_source()
    }

    /// The change with which this cluster reacts to the state of its peer, if any.
    pub fn reconcile(&self, peer: &Self) -> Option<Self> {
        use PairRole::{Draining, Ended, Sealed, Source, Standby};
        if peer.id != self.id || !self.is_live() {
            return None;
        }
        if self.is_superseded_by(peer) {
            let handover = peer.handover.filter(|_| matches!(self.role, Sealed(_)));
            return Some(Self { generation: peer.generation, handover, ..self.with_role(Standby) });
        }
        let is_declared_by_standby = peer.is_declared && peer.role.is_standby();
        let has_changed = is_declared_by_standby != self.is_declared_by_standby;
        let role = match (self.role, peer.role) {
            (_, Ended) if !self.is_declared => Ended,
            (Sealed(_), Ended) => Source,
            (Source, Ended) if has_changed => Source,
            _ if peer.generation != self.generation => return None,
            (Source, Standby) if has_changed => Source,
            (Source, Draining(attempt)) => Sealed(attempt),
            (Sealed(old), Draining(attempt)) if attempt > old => Sealed(attempt),
            (Sealed(attempt), Standby) if peer.version > attempt => Source,
            _ => return None,
        };
        Some(Self { is_declared_by_standby, ..self.with_role(role) })
    }

    /// The change that makes this cluster the source of a new generation.
    #[must_use]
    pub fn promote(&self, handover: Option<Handover>) -> Self {
        // The standby of a sealed source may already have taken the next generation.
        let step = if matches!(self.role, PairRole::Sealed(_)) { 2 } else { 1 };
        Self {
            generation: self.generation + step,
            handover,
            is_declared_by_standby: false,
            lineage: Lineage { is_replacement: false, ..self.lineage },
            ..self.with_role(PairRole::Source)
        }
    }

    /// The change that adds a primary's `epoch` to the lineage. `oldest` is the first epoch of its log.
    #[must_use]
    pub fn with_epoch(&self, epoch: Epoch, oldest: Epoch) -> Self {
        let lineage = match oldest <= self.lineage.last {
            true => Lineage { last: epoch, ..self.lineage },
            false => Lineage { first: epoch, last: epoch, is_replacement: self.lineage.last != 0 },
        };
        Self { lineage, ..self.with_role(self.role) }
    }
}

#[cfg(test)]
mod tests {
    use super::PairRole::{Draining, Ended, Sealed, Source, Standby};
    use super::*;

    /// A source and its standby.
    fn paired() -> (Pairing, Pairing) {
        let new = Pairing::declare(None, Some("east"), 1_000).unwrap();
        let source = Pairing::accept(None, "west", &new).unwrap();
        let standby = new.reconcile(&source).unwrap();
        (source, standby)
    }

    #[test]
    fn applying_a_document_again_keeps_role_and_generation() {
        let (source, standby) = paired();
        let promoted = standby.promote(None);
        assert_eq!(Pairing::declare(Some(&promoted), Some("east"), 2_000), None);
        let demoted = source.reconcile(&promoted).unwrap();
        assert_eq!(Pairing::declare(Some(&demoted), None, 2_000), None);
        let declared = Pairing::declare(Some(&source), Some("west"), 2_000).unwrap();
        assert_eq!((declared.role, declared.generation), (Source, 1));
    }

    #[test]
    fn removing_the_field_unlinks_both_clusters_and_a_new_pairing_can_begin() {
        let (source, standby) = paired();
        let ended = Pairing::declare(Some(&standby), None, 500).unwrap();
        let freed = source.reconcile(&ended).unwrap();
        assert_eq!((ended.role, freed.role), (Ended, Ended));
        let again = Pairing::declare(Some(&ended), Some("east"), 500).unwrap();
        for own in [&source, &freed] {
            assert_eq!(Pairing::accept(Some(own), "west", &again).unwrap().id, again.id);
        }
        assert_eq!(Pairing::accept(Some(&source), "asia", &again), None, "it has a standby");
        assert_eq!(Pairing::accept(None, "west", &standby), None, "a new cluster has other keys");
    }

    #[test]
    fn the_field_can_move_to_the_new_standby_without_unlinking() {
        let (source, standby) = paired();
        let promoted = standby.promote(None);
        let demoted = source.reconcile(&promoted).unwrap();
        assert_eq!(promoted.reconcile(&demoted), None);
        assert_eq!(Pairing::declare(Some(&promoted), None, 0).unwrap().role, Ended);

        let declared = Pairing::declare(Some(&demoted), Some("west"), 0).unwrap();
        let informed = promoted.reconcile(&declared).unwrap();
        let moved = Pairing::declare(Some(&informed), None, 0).unwrap();
        assert_eq!((moved.role, moved.generation, moved.is_declared), (Source, 2, false));
        assert_eq!((moved.reconcile(&declared), declared.reconcile(&moved)), (None, None));

        let ended = Pairing::declare(Some(&declared), None, 0).unwrap();
        assert_eq!(moved.reconcile(&ended).unwrap().role, Ended);
        let left = informed.reconcile(&ended).unwrap();
        assert_eq!(Pairing::declare(Some(&left), None, 0).unwrap().role, Ended);
    }

    #[test]
    fn an_outdated_state_of_the_standby_does_not_unseal_the_source() {
        let (source, standby) = paired();
        let draining = standby.with_role(Draining(standby.version + 1));
        let sealed = source.reconcile(&draining).unwrap();
        assert_eq!(sealed.role, Sealed(draining.version));
        assert_eq!(sealed.reconcile(&standby), None);
        assert_eq!(sealed.reconcile(&draining.with_role(Standby)).unwrap().role, Source);
        assert!(sealed.promote(None).generation > draining.promote(None).generation);
    }
}
