//! Queues the buckets whose changes have yet to be saved, copied or reported.
//!
//! A mark in the bucket keeps it from being queued twice, and from being swept while it is queued.

use std::collections::VecDeque;

use base::link::MemberId;
use base::time::Nanos;

use super::{Place, Store};
use crate::managed::batch::Batch;

/// A set of members, which may also include some that were not added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::managed) struct Recipients(u64);

impl Recipients {
    pub(in crate::managed) const ALL: Self = Self(u64::MAX);

    pub(in crate::managed) fn only(member: MemberId) -> Self {
        Self(1 << (member % u64::from(u64::BITS)))
    }

    pub(in crate::managed) fn include(self, member: MemberId) -> bool {
        self.0 & Self::only(member).0 != 0
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Marks {
    copy_to: Recipients,
    /// Tokens that this node has admitted since its last report.
    unreported: u32,
    is_unsaved: bool,
    /// Whether the bucket is queued for the other clusters.
    is_unshared: bool,
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    reports: VecDeque<Place>,
    copies: VecDeque<Place>,
    saves: VecDeque<Place>,
    shares: VecDeque<Place>,
}

/// The number of buckets in each queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::managed) struct Queued {
    pub(in crate::managed) reports: usize,
    pub(in crate::managed) copies: usize,
    pub(in crate::managed) saves: usize,
    pub(in crate::managed) shares: usize,
}

/// A changed bucket of a durable limit, for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedBucket<'a> {
    /// The bucket's name.
    pub name: &'a [u8],
    /// Time until the bucket is full and the record is obsolete.
    pub lifetime: Nanos,
    /// The encoded bucket state; empty if the bucket has refilled completely.
    pub state: &'a [u8],
}

/// A list of [`SavedBucket`]s, stored without an allocation for each.
#[derive(Debug, Default)]
pub struct SavedBuckets {
    /// The lifetime of each bucket, and the range of its state in `states`.
    buckets: Batch<(Nanos, usize, usize)>,
    states: Vec<u8>,
}

impl SavedBuckets {
    /// Iterates over the buckets in the order in which they were saved.
    pub fn iter(&self) -> impl Iterator<Item = SavedBucket<'_>> {
        self.buckets.iter().map(|(name, (lifetime, start, end))| SavedBucket {
            name,
            lifetime,
            state: &self.states[start..end],
        })
    }

    /// Whether the list has no buckets.
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// Empties the list, and keeps its memory.
    pub fn clear(&mut self) {
        self.buckets.clear();
        self.states.clear();
    }
}

impl Store {
    fn marks(&mut self, place: Place) -> Option<&mut Marks> {
        self.buckets.get_mut(place).map(|(_, bucket)| &mut bucket.marks)
    }

    pub(in crate::managed) fn queued(&self) -> Queued {
        let Queues { reports, copies, saves, shares } = &self.queues;
        Queued {
            reports: reports.len(),
            copies: copies.len(),
            saves: saves.len(),
            shares: shares.len(),
        }
    }

    pub(in crate::managed) fn has_changes(&self) -> bool {
        self.queued() != Queued::default()
    }

    pub(super) fn queue_save(&mut self, place: Place) {
        if self.marks(place).is_some_and(|marks| !std::mem::replace(&mut marks.is_unsaved, true)) {
            self.queues.saves.push_back(place);
        }
    }

    pub(in crate::managed) fn queue_copy(&mut self, name: &[u8], to: Recipients) {
        let Some(place) = self.find(name) else { return };
        let Some(marks) = self.marks(place) else { return };
        let before = marks.copy_to;
        marks.copy_to.0 |= to.0;
        if before == Recipients::default() {
            self.queues.copies.push_back(place);
        }
    }

    pub(in crate::managed) fn queue_share(&mut self, name: &[u8]) {
        let Some(place) = self.find(name) else { return };
        if self.marks(place).is_some_and(|marks| !std::mem::replace(&mut marks.is_unshared, true)) {
            self.queues.shares.push_back(place);
        }
    }

    pub(in crate::managed) fn next_share(&mut self) -> Option<Place> {
        let place = self.queues.shares.pop_front()?;
        self.marks(place)?.is_unshared = false;
        Some(place)
    }

    /// Adds `tokens`, at least one, to the bucket's next report.
    pub(in crate::managed) fn queue_report(&mut self, name: &[u8], tokens: u32) {
        let Some(place) = self.find(name) else { return };
        let Some(marks) = self.marks(place) else { return };
        let before = marks.unreported;
        marks.unreported = before.saturating_add(tokens);
        if before == 0 {
            self.queues.reports.push_back(place);
        }
    }

    pub(in crate::managed) fn next_save(&mut self) -> Option<Place> {
        let place = self.queues.saves.pop_front()?;
        self.marks(place)?.is_unsaved = false;
        Some(place)
    }

    pub(in crate::managed) fn next_copy(&mut self) -> Option<(Place, Recipients)> {
        let place = self.queues.copies.pop_front()?;
        Some((place, std::mem::take(&mut self.marks(place)?.copy_to)))
    }

    /// The next bucket to report, and its unreported tokens.
    pub(in crate::managed) fn next_report(&mut self) -> Option<(Place, u32)> {
        let place = self.queues.reports.pop_front()?;
        Some((place, std::mem::take(&mut self.marks(place)?.unreported)))
    }

    /// Appends a bucket to `saved`, and returns the size of its state.
    pub(in crate::managed) fn save(
        &self,
        place: Place,
        now: Nanos,
        saved: &mut SavedBuckets,
    ) -> usize {
        let Some(name) = self.name(place) else { return 0 };
        let start = saved.states.len();
        let lifetime = self.encode(place, now, &mut saved.states);
        saved.buckets.push(name, (lifetime, start, saved.states.len()));
        saved.states.len() - start
    }
}
