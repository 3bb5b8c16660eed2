//! Collects key changes for keyspace notifications (`notify-keyspace-events`).
//!
//! The store records a change where it happens, whether a command or a timer caused it, and the
//! command layer names the event. While disabled, this costs one branch.

#![forbid(unsafe_code)]

use base::ids::DbId;

use super::db::Due;
use super::{Key, Store};

/// The kind of a change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created. A separate `Changed` follows for its value.
    Created,
    /// The key's value changed.
    Changed {
        /// Whether the same write set an expiry.
        expires: bool,
    },
    /// The key's expiry was set (`true`) or removed (`false`).
    Expiry(bool),
    /// The key was deleted.
    Removed,
    /// The key was deleted because its collection became empty.
    Emptied,
    /// The key expired.
    Expired,
    /// The key was evicted.
    Evicted,
    /// Fields of the key's hash expired.
    PartsExpired,
}

/// A change to one key.
#[derive(Debug)]
pub struct KeyChange {
    /// The key's database.
    pub db: DbId,
    /// The key's name.
    pub key: Box<[u8]>,
    /// What happened to the key.
    pub what: ChangeKind,
}

impl Store {
    /// Enables or disables the collection of key changes.
    pub fn note_changes(&mut self, on: bool) {
        if on != self.changes.is_some() {
            self.changes = on.then(Vec::new);
            self.parts_mut().for_each(|db| db.created = false);
        }
    }

    /// Whether any change is waiting for [`Store::take_changes`].
    #[inline]
    pub fn has_changes(&self) -> bool {
        self.changes.as_ref().is_some_and(|changes| !changes.is_empty())
    }

    /// Takes the changes collected since the last call.
    pub fn take_changes(&mut self) -> Vec<KeyChange> {
        self.changes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Records a key change for keyspace notifications, if they are enabled. A new value also
    /// releases the refresh lock that CL.FETCH may have granted on the key.
    #[inline]
    pub(super) fn notify(&mut self, db: DbId, key: Key<'_>, what: ChangeKind) {
        if matches!(what, ChangeKind::Changed { .. }) {
            self.refreshes.end(db, key);
        }
        if self.changes.is_some() {
            self.note_for_others(db, key, what);
        }
    }

    fn note_for_others(&mut self, db: DbId, key: Key<'_>, what: ChangeKind) {
        if let Some(changes) = &mut self.changes {
            let created = &mut self.dbs[usize::from(db.0)].part_mut(key.at.slot).created;
            if matches!(what, ChangeKind::Changed { .. }) && std::mem::take(created) {
                changes.push(KeyChange { db, key: key.bytes.into(), what: ChangeKind::Created });
            }
            changes.push(KeyChange { db, key: key.bytes.into(), what });
        }
    }

    /// Records a change within a collection, and the key's deletion if it became empty.
    pub(super) fn notify_changed(&mut self, db: DbId, key: Key<'_>, what: ChangeKind) {
        if self.changes.is_some() {
            self.notify(db, key, what);
            if !self.db(db, key.at.slot).contains(key) {
                self.notify(db, key, ChangeKind::Emptied);
            }
        }
    }

    /// Records the expiry of a key or of its hash fields.
    pub(super) fn notify_expired(&mut self, db: DbId, key: Key<'_>, due: Due) {
        match due {
            Due::Nothing => {}
            Due::Key => self.notify(db, key, ChangeKind::Expired),
            _ => self.notify_changed(db, key, ChangeKind::PartsExpired),
        }
    }
}
