//! The documents of a configuration, and what each revision has changed.
//!
//! Reads no clock and checks no document: a change brings its time with it and has been checked.
//! The same changes in the same order give the same state on each node.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::audit::{Audit, AuditEntry, Writer};
use super::recorded::{Recorded, RecordedList};
use crate::resources::{DocumentSet, Key, ReadOnce, Stored};

/// Revisions that can be gone back to.
const KEPT_REVISIONS: usize = 100;
/// Bytes of former documents that are kept for them.
const KEPT_BYTES: usize = 16 << 20;

/// All documents and their history. Copies share what is in them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigState {
    revision: u64,
    documents: DocumentSet,
    history: VecDeque<Arc<Revision>>,
    #[serde(default)]
    audit: Audit,
}

/// What is to be written, all or nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The revision that it was checked against.
    pub base: u64,
    /// Random: by it who has had no answer finds out whether it was written.
    #[serde(default)]
    pub id: u64,
    /// Milliseconds since 1970, by the clock of the node that took it.
    pub at_ms: u64,
    /// Who asked for it.
    pub by: String,
    /// From which address.
    #[serde(default)]
    pub from: String,
    /// What was asked for, as in `apply`.
    pub what: String,
    /// The documents.
    pub documents: Vec<DocumentChange>,
}

/// What becomes of one document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentChange {
    /// Which.
    pub key: Key,
    /// Canonical JSON; none to delete it.
    pub text: Option<Arc<str>>,
    /// What it was read as, if it was.
    #[serde(skip)]
    pub read: ReadOnce,
}

impl DocumentChange {
    /// It is to be this.
    pub fn to(key: Key, text: Arc<str>) -> Self {
        Self { key, text: Some(text), read: ReadOnce::default() }
    }

    /// It is to go.
    pub fn delete(key: Key) -> Self {
        Self { key, text: None, read: ReadOnce::default() }
    }
}

/// A change that was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Its number, from 1.
    pub number: u64,
    /// See [`Change::id`].
    #[serde(default)]
    pub id: u64,
    /// See [`Change::at_ms`].
    pub at_ms: u64,
    /// Who asked for it.
    pub by: String,
    /// What was asked for.
    pub what: String,
    /// The documents.
    pub changes: RecordedList,
}

/// Another change came first, so that what was checked is no longer what is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale;

impl ConfigState {
    /// The number of the last change; 0 before the first.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// All documents.
    pub fn documents(&self) -> &DocumentSet {
        &self.documents
    }

    /// The changes that are remembered, the oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Revision> {
        self.history.iter().map(|made| &**made)
    }

    /// Writes a change; the revision that it has made.
    ///
    /// # Errors
    /// When it was checked against another revision. Nothing is written then.
    pub fn write(&mut self, change: Change) -> Result<u64, Stale> {
        if change.base != self.revision {
            return Err(Stale);
        }
        self.revision += 1;
        let number = self.revision;
        let mut changes = RecordedList::default();
        for DocumentChange { key, text, read } in change.documents {
            let before = self.documents.get(&key);
            let present = text.is_some();
            match text {
                Some(text) => {
                    let created = before.as_ref().map_or(number, |before| before.created);
                    self.documents.insert(&key, Stored { text, created, changed: number, read });
                }
                None => self.documents.remove(&key),
            }
            changes.push(&Recorded { key, before, present });
        }
        changes.close();
        let Change { id, at_ms, by, from, what, .. } = change;
        let writer = Writer { name: by.clone(), from };
        let entry = AuditEntry::new(&writer, at_ms, what.clone());
        self.audit.push(entry.of_revision(number, changes.iter().map(|it| it.to_string())));
        self.history.push_back(Arc::new(Revision { number, id, at_ms, by, what, changes }));
        self.forget();
        Ok(number)
    }

    /// Takes over the documents and the history of another one, and shares them.
    pub(crate) fn share_content(&mut self, other: &Self) {
        self.revision = other.revision;
        self.documents = other.documents.clone();
        self.history = other.history.clone();
    }

    /// The revision that a change has made, if it was written.
    pub fn revision_of(&self, id: u64) -> Option<u64> {
        self.history.iter().rev().find(|made| made.id == id).map(|made| made.number)
    }

    /// Remembers a change that makes no revision.
    pub fn record(&mut self, entry: AuditEntry) {
        self.audit.push(entry);
    }

    /// Who has changed what, the oldest first.
    pub fn audit(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.audit.entries()
    }

    /// The documents as they were after a revision; none when that is not remembered.
    pub fn documents_at(&self, revision: u64) -> Option<DocumentSet> {
        let oldest = self.history.front().map_or(self.revision, |first| first.number - 1);
        if !(oldest..=self.revision).contains(&revision) {
            return None;
        }
        let mut documents = self.documents.clone();
        let later = self.history.iter().rev().take_while(|made| made.number > revision);
        // Each names a document once.
        for Recorded { key, before, .. } in later.flat_map(|made| made.changes.iter()) {
            match before {
                Some(before) => documents.insert(&key, before),
                None => documents.remove(&key),
            }
        }
        Some(documents)
    }

    /// What has become of documents since a revision, in order; none when that is not remembered.
    pub fn changes_after(&self, revision: u64) -> Option<Vec<DocumentAfter>> {
        let oldest = self.history.front().map_or(self.revision, |first| first.number - 1);
        if !(oldest..=self.revision).contains(&revision) {
            return None;
        }
        let mut changes = Vec::new();
        // What each document was before the revisions that were gone through already.
        let mut before: HashMap<Key, Option<Stored>> = HashMap::new();
        for made in self.history.iter().rev().take_while(|made| made.number > revision) {
            let recorded: Vec<_> = made.changes.iter().collect();
            for recorded in recorded.into_iter().rev() {
                let after = before.insert(recorded.key.clone(), recorded.before);
                let document = after.unwrap_or_else(|| self.documents.get(&recorded.key));
                changes.push(DocumentAfter { revision: made.number, key: recorded.key, document });
            }
        }
        changes.reverse();
        Some(changes)
    }

    fn forget(&mut self) {
        let size = |revision: &Arc<Revision>| revision.changes.bytes();
        let mut bytes: usize = self.history.iter().map(size).sum();
        // The last one stays, however large: whoever has made a mistake wants to go back.
        while self.history.len() > 1 && (self.history.len() > KEPT_REVISIONS || bytes > KEPT_BYTES)
        {
            bytes -= self.history.pop_front().map_or(0, |oldest| size(&oldest));
        }
    }
}

/// A document as a revision has left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentAfter {
    /// The revision.
    pub revision: u64,
    /// Which document.
    pub key: Key,
    /// None if it was deleted.
    pub document: Option<Stored>,
}
