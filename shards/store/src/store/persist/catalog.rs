//! Definitions that belong to the whole node and to no hash slot: ACL users, function libraries and
//! stored settings.
//!
//! Every shard has a full copy, and only shard 0 journals changes. Definitions are stored as bytes;
//! the command layer parses those that have changed.
//!
//! A snapshot or a resync has the whole catalog in one chunk, so the node keeps room for that.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::journal::Record;

/// Prefix of the names under which scripts from SCRIPT LOAD are stored in [`Section::Setting`].
pub const STORED_SCRIPT_PREFIX: &[u8] = b"script ";

/// The length of a [`Record::Defined`] without its name and body.
const RECORD_OVERHEAD_BYTES: usize = 13;
/// Size of a catalog up to which the node's reserve has room for its copies.
const SMALL_BYTES: usize = 1 << 20;
/// The copies of a catalog that may exist at once, as for a snapshot during a resync.
const COPIES: usize = 2;

/// The sum of [`Catalog::encoded_len`] over all shards of this process.
static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The kind of a node-wide definition: ACL user, function library or stored setting. The numbers
/// are stored in files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// An ACL user.
    User = 0,
    /// A library of functions.
    Library = 1,
    /// A setting that CONFIG REWRITE has stored. This section also holds ACL users from a
    /// configuration file, scripts from SCRIPT LOAD, and the version stamps with which primaries
    /// synchronize such definitions.
    Setting = 2,
}

impl Section {
    /// The kind of definition that has this number in files.
    pub fn numbered(number: u8) -> Option<Self> {
        [Self::User, Self::Library, Self::Setting].get(usize::from(number)).copied()
    }
}

/// The name in [`Section::Setting`] of a standby's position in the log of its source.
pub const STANDBY_CURSOR: &[u8] = b"standby cursor";

/// Prefix of the names in [`Section::Setting`] whose removal marks a position in the replication
/// stream for `cluster verify`. No such name is ever stored.
pub const VERIFY_MARKER_PREFIX: &[u8] = b"verify marker ";

/// The kind and name of a node-wide definition, such as an ACL user or function library.
type DefinitionId = (Section, Box<[u8]>);

/// One shard's copy of the node's ACL users and function libraries.
#[derive(Debug, Default)]
pub struct Catalog {
    definitions: BTreeMap<DefinitionId, Box<[u8]>>,
    changed: BTreeSet<DefinitionId>,
    revision: u64,
    encoded_len: usize,
    /// Names in [`Section::Setting`] whose changes have not yet been applied to the node's
    /// settings. Unlike users, settings also take effect on replicas.
    pub changed_settings: BTreeSet<Box<[u8]>>,
}

fn record_len(name: &[u8], body: &[u8]) -> usize {
    RECORD_OVERHEAD_BYTES + name.len() + body.len()
}

impl Drop for Catalog {
    fn drop(&mut self) {
        self.set_encoded_len(0);
    }
}

impl Catalog {
    /// The encoded length of the catalogs of all shards in this process.
    pub fn total_bytes() -> usize {
        TOTAL_BYTES.load(Relaxed)
    }

    /// The memory that must stay free for the copies of a catalog with this [`Self::encoded_len`].
    pub fn room_for_copies(encoded_len: usize) -> usize {
        COPIES * encoded_len.saturating_sub(SMALL_BYTES)
    }

    /// The total length of the encoded [`Self::records`].
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    fn set_encoded_len(&mut self, len: usize) {
        let previous = std::mem::replace(&mut self.encoded_len, len);

        TOTAL_BYTES.fetch_add(len.wrapping_sub(previous), Relaxed);
    }

    /// The total length of the records of one kind of definition.
    pub fn section_len(&self, section: Section) -> usize {
        self.iter(section).map(|(name, body)| record_len(name, body)).sum()
    }

    /// The encoded form of a named ACL user, function library or stored setting.
    pub fn get(&self, section: Section, name: &[u8]) -> Option<&[u8]> {
        self.definitions.get(&(section, name.into())).map(|body| &**body)
    }

    /// The names and encoded forms of all definitions of one kind, sorted by name.
    pub fn iter(&self, section: Section) -> impl Iterator<Item = (&[u8], &[u8])> {
        let all = self.definitions.iter().filter(move |(id, _)| id.0 == section);
        all.map(|((_, name), body)| (&**name, &**body))
    }

    /// Stores an ACL user, function library or setting in encoded form. An empty body removes it.
    pub fn set(&mut self, section: Section, name: &[u8], body: &[u8]) {
        let id = (section, Box::from(name));
        let previous = if body.is_empty() {
            self.definitions.remove(&id)
        } else {
            self.definitions.insert(id.clone(), body.into())
        };

        let removed = previous.map_or(0, |body| record_len(name, &body));
        let added = if body.is_empty() { 0 } else { record_len(name, body) };
        self.set_encoded_len(self.encoded_len + added - removed);

        if section == Section::Setting {
            // The command layer uses neither, and the cursor changes with each batch.
            if name == STANDBY_CURSOR || name.starts_with(VERIFY_MARKER_PREFIX) {
                return;
            }
            self.changed_settings.insert(name.into());
        }
        self.changed.insert(id);
        self.revision += 1;
    }

    /// The number of changes to ACL users, function libraries and stored settings so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Removes all ACL users, function libraries and stored settings.
    pub(crate) fn clear(&mut self) {
        self.set_encoded_len(0);

        for (section, name) in std::mem::take(&mut self.definitions).into_keys() {
            self.set(section, &name, &[]);
        }
    }

    /// Whether an ACL user, function library or stored setting has changed since the last
    /// [`Catalog::take_changed`].
    #[inline]
    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Takes the kinds and names of the ACL users, function libraries and settings that were stored
    /// or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<DefinitionId> {
        std::mem::take(&mut self.changed)
    }

    /// Journal records that recreate all ACL users, function libraries and stored settings, for a
    /// snapshot.
    pub fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let all = self.definitions.iter();
        all.map(|((section, name), body)| Record::Defined { section: *section, name, body })
    }
}
