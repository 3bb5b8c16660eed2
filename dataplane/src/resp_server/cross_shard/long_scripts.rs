//! What the shards know about each other's long scripts.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use shards::lock_table::OpId;

/// The node's long scripts.
#[derive(Debug, Default)]
#[repr(align(128))] // read for each operation, and rarely written
pub(crate) struct LongScripts {
    /// Number of shards on which a long script runs.
    shards: AtomicU32,
    /// Number of shards with a *blocker*: a long script that has its locks and is not busy yet.
    blockers: AtomicU32,
    /// Number of blockers that have ended or become busy.
    ended_blockers: AtomicU32,
}

/// What one shard has added to [`LongScripts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnScripts {
    pub(super) is_long: bool,
    /// The shard's oldest blocker.
    pub(super) blocker: Option<OpId>,
}

impl LongScripts {
    #[inline]
    pub(in crate::resp_server) fn any(&self) -> bool {
        self.shards.load(Relaxed) > 0
    }

    /// Replaces a shard's `own` contribution.
    pub(super) fn update(&self, own: &mut OwnScripts, new: OwnScripts) {
        let old = std::mem::replace(own, new);
        if old == new {
            return;
        }
        let change = |old: bool, new: bool| u32::from(new).wrapping_sub(old.into());
        self.shards.fetch_add(change(old.is_long, new.is_long), Relaxed);
        self.blockers.fetch_add(change(old.blocker.is_some(), new.blocker.is_some()), Relaxed);
        if old.blocker.is_some() && old.blocker != new.blocker {
            self.ended_blockers.fetch_add(1, Relaxed);
        }
    }

    /// Whether a request for all slots should stay out of the log, where it would stop all keys while
    /// it waits for a script. `ended` belongs to the request, which waits for one blocker at most.
    pub(super) fn holds_back(&self, ended: &mut Option<u32>) -> bool {
        let now = self.ended_blockers.load(Relaxed);
        *ended.get_or_insert(now) == now && self.blockers.load(Relaxed) > 0
    }
}
