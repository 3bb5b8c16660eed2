//! A shard's rules while its node is the primary of a standby cluster, or of a sealed source.

#![forbid(unsafe_code)]

use store::{ChangeKind, Store};

use super::Shard;

/// The error for a write. Clients recognise its first word, and look for the primary again.
pub const STANDBY_READ_ONLY: &str = "READONLY You can't write against a read only replica. This \
    cluster is a standby, or is becoming one";

impl Shard {
    /// Whether the shard serves clients, but another node decides all changes of its keys.
    #[inline]
    pub fn follows_writer(&self) -> bool {
        self.replica.is_some() || self.store.keeps_expired
    }

    /// Runs `change`, which applies the source's writes. Clients with CLIENT TRACKING get their
    /// invalidations, but no keyspace notifications are published, as the commands are unknown.
    pub fn with_invalidations<T>(&mut self, change: impl FnOnce(&mut Store) -> T) -> T {
        self.notify_changes();
        self.store.note_changes(self.has_trackers());
        let result = change(&mut self.store);
        let changes = self.store.take_changes();
        self.invalidate(&changes, None);
        if changes.iter().any(|change| change.what == ChangeKind::Emptied) {
            self.invalidate_client_caches();
        }
        self.update_hooks();
        result
    }
}
