//! Which replica set owns which slots, and the moves that balance them.

#![forbid(unsafe_code)]

use serde::{Deserialize, Serialize};

use crate::ids::SlotId;
use crate::replica_map::Epoch;
use crate::stripes::{STRIPES, StripeSet, stripe_of};

/// A transfer of stripes (groups of 64 slots) between two replica sets, which are identified by
/// their index in the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// Index of the replica set that currently owns the slots.
    pub from: usize,
    /// Index of the replica set that receives the slots.
    pub to: usize,
    /// The slots to transfer.
    pub stripes: StripeSet,
}

/// One attempt at a [`Transfer`] of hash slots between replica sets. It is cancelled if the source
/// or the target gets a new primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The slot migration's ID, which increases with each migration started in this replica map.
    pub id: u64,
    /// The slots to move, with their source and target replica sets.
    pub transfer: Transfer,
    /// The epochs of the source and the target replica set when the slot migration began.
    pub epochs: [Epoch; 2],
}

/// The assignment of slots to replica sets, and the slot move in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlotMap {
    /// The index of the owning replica set for each stripe (a group of 64 hash slots).
    owners: Vec<u8>,
    /// Version of the slot assignment, incremented on each change of ownership.
    pub version: u64,
    /// The ID of the most recently started slot move.
    pub last_move: u64,
    /// The slot move in progress. There is at most one.
    pub moving: Option<Move>,
    /// The ID of the most recently created replica set.
    pub last_set: u32,
}

impl Default for SlotMap {
    /// Assigns all slots to the first replica set.
    fn default() -> Self {
        Self { owners: vec![0; STRIPES], version: 0, last_move: 0, moving: None, last_set: 0 }
    }
}

impl SlotMap {
    /// The index of the replica set that owns a hash slot.
    pub fn owner(&self, slot: SlotId) -> usize {
        self.owners[usize::from(stripe_of(slot))].into()
    }

    /// The slots that the replica set at index `set` owns.
    pub fn owned_by(&self, set: usize) -> StripeSet {
        (0..=u8::MAX)
            .filter(|stripe| usize::from(self.owners[usize::from(*stripe)]) == set)
            .collect()
    }

    /// Assigns the slots of `transfer` to its target replica set.
    pub fn reassign(&mut self, transfer: Transfer) {
        for stripe in transfer.stripes.stripes() {
            self.owners[usize::from(stripe)] = transfer.to as u8;
        }
        self.version += 1;
    }

    /// The fewest slot transfers after which the first `primaries` replica sets own equal shares,
    /// to within one stripe (64 slots).
    pub fn plan(&self, primaries: usize) -> Vec<Transfer> {
        let sets =
            self.owners.iter().map(|owner| usize::from(*owner) + 1).fold(primaries, usize::max);
        let mut owned: Vec<StripeSet> = (0..sets).map(|set| self.owned_by(set)).collect();
        // The largest sets keep the remainder.
        let mut by_size: Vec<usize> = (0..primaries).collect();
        by_size.sort_by_key(|set| std::cmp::Reverse(owned[*set].len()));
        let mut quota = vec![0; sets];
        for (rank, set) in by_size.into_iter().enumerate() {
            quota[set] = STRIPES / primaries + usize::from(rank < STRIPES % primaries);
        }
        let mut plan = Vec::new();
        for from in 0..sets {
            for to in (0..primaries).rev() {
                let surplus = owned[from].len().saturating_sub(quota[from]);
                let count = surplus.min(quota[to].saturating_sub(owned[to].len()));
                if count > 0 {
                    let stripes: StripeSet = owned[from].stripes().rev().take(count).collect();
                    (owned[from], owned[to]) = (owned[from] - stripes, owned[to] | stripes);
                    plan.push(Transfer { from, to, stripes });
                }
            }
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replanning after each moved stripe (64 slots), as nodes do, moves no more slots than the
    /// initial plan.
    #[test]
    fn rebalancing_moves_the_fewest_stripes() {
        let mut map = SlotMap::default();
        for (primaries, fewest) in
            [(2, 128), (3, 85), (2, 85), (5, 153), (4, 51), (1, 192), (40, 249)]
        {
            let planned: usize = map.plan(primaries).iter().map(|it| it.stripes.len()).sum();
            let mut moved = 0;
            while let Some(&transfer) = map.plan(primaries).last() {
                assert_eq!(transfer.stripes - map.owned_by(transfer.from), StripeSet::EMPTY);
                map.reassign(Transfer {
                    stripes: transfer.stripes.stripes().take(1).collect(),
                    ..transfer
                });
                moved += 1;
            }
            assert_eq!((planned, moved), (fewest, fewest), "to {primaries} primaries");
            let sizes: Vec<usize> = (0..primaries).map(|set| map.owned_by(set).len()).collect();
            assert_eq!(sizes.iter().sum::<usize>(), STRIPES);
            assert!(sizes.iter().all(|size| size - STRIPES / primaries <= 1), "{sizes:?}");
        }
    }
}
