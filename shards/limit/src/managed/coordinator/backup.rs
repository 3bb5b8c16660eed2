//! Reads a shard's durable buckets for a backup, and merges those of a backup into them.
//!
//! Merging counts each token once, so a backup may hold several nodes' copies of one bucket, and may
//! be restored repeatedly.

use base::time::{Nanos, Now};

use super::Coordinator;
use crate::managed::store::SavedBuckets;
use crate::{LimitRule, Scope};

/// Number of places in the bucket table that one step of an export visits.
const STEP_PLACES: usize = 256;
/// Size of the exported states that ends a step early.
const STEP_BYTES: usize = 64 << 10;

/// The limits whose buckets a node exports or imports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupScope {
    /// All durable limits.
    All,
    /// The durable limits that the nodes of a cluster share.
    Cluster,
}

impl BackupScope {
    fn includes(self, rule: &LimitRule) -> bool {
        rule.is_durable() && (self == Self::All || rule.scope != Scope::Node)
    }
}

/// Why a bucket of a backup was not imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportError {
    /// The shard's configuration has no such limit.
    UnknownLimit,
    /// The limit has its maximum number of buckets.
    NoRoom,
}

impl<T: Copy> Coordinator<T> {
    /// Adds the buckets of one step, from the table position `from`, to `out`. An export starts at 0.
    /// Returns the position of the next step, if there is one.
    pub fn export(
        &self,
        from: u32,
        scope: BackupScope,
        now: Nanos,
        out: &mut SavedBuckets,
    ) -> Option<u32> {
        let (mut place, mut bytes) = (from.min(u32::MAX - 1), 0);
        for _ in 0..STEP_PLACES {
            let rule = self.store.name(place).and_then(|name| self.policies.managed(name));
            if rule.is_some_and(|rule| scope.includes(rule)) {
                bytes += self.store.save(place, now, out);
            }
            place = self.store.place_after(place)?;
            if bytes >= STEP_BYTES {
                break;
            }
        }
        Some(place)
    }

    /// Merges a bucket that was exported `age` ago, unless other members keep it.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn import(
        &mut self,
        (name, state, age): (&[u8], &[u8], Nanos),
        scope: BackupScope,
        now: Now,
    ) -> Result<(), ImportError> {
        let rule = self.policies.managed(name).ok_or(ImportError::UnknownLimit)?;
        let is_kept_elsewhere = rule.scope == Scope::Strict
            && self.view.replicas(name).count() == 2
            && self.view.home(name) != self.view.own.id;
        if is_kept_elsewhere || !scope.includes(rule) {
            return Ok(());
        }
        if self.store.find(name).is_none() && !self.store.has_room(name) {
            return Err(ImportError::NoRoom);
        }
        self.passes.count_change();
        self.store.merge(rule, name, state, age, now);
        Ok(())
    }
}
