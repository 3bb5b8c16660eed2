//! Prefetching for commands with many keys, such as MGET and DEL.

#![forbid(unsafe_code)]

use store::Key;

use crate::command::{CommandError, Context};

/// Number of keys that are prefetched together, so that their CPU cache misses overlap.
const CHUNK: usize = 32;
/// Minimum number of keys in a command for prefetching their entries to pay off. The first key has
/// already been prefetched before the command runs.
const MIN_KEYS: usize = 3;

impl<'a> Context<'a> {
    /// Visits every `step`th argument as a key, with its argument index. Prefetches their entries.
    #[inline]
    pub(super) fn for_each_key(
        &mut self,
        step: usize,
        mut visit: impl FnMut(&mut Self, usize, Key<'a>) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let mut indexes = (1..self.args.len()).step_by(step);
        while indexes.len() >= MIN_KEYS {
            let mut keys = [self.key(1); CHUNK];
            let keys = &mut keys[..indexes.len().min(CHUNK)];
            let (store, db) = (&self.shard.store, self.session.db);
            for (key, n) in keys.iter_mut().zip(indexes.clone()) {
                *key = self.key(n);
                store.prefetch_head(db, key.at);
            }
            keys.iter().for_each(|key| store.prefetch_line(db, key.at));
            keys.iter_mut().for_each(|key| key.hint = store.prefetch_entry(db, key.at));
            for (key, n) in keys.iter().zip(&mut indexes) {
                visit(self, n, *key)?;
            }
        }
        indexes.try_for_each(|n| {
            let key = self.key(n);
            visit(self, n, key)
        })
    }
}
