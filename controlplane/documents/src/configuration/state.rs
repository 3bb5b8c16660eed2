//! The stored documents and their revision history.
//!
//! A deterministic state machine: each change carries its timestamp and is already validated, so
//! the same changes give the same state on every node.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::audit::{Audit, AuditEntry, Writer};
use super::recorded::{Recorded, RecordedList};
use crate::resources::{DocumentSet, Key, ReadOnce, Stored};

/// Maximum number of revisions available for rollback.
const KEPT_REVISIONS: usize = 100;
/// Maximum bytes of previous document versions in the history.
const KEPT_BYTES: usize = 16 << 20;

/// All documents and their history. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigState {
    revision: u64,
    documents: DocumentSet,
    history: VecDeque<Arc<Revision>>,
    #[serde(default)]
    audit: Audit,
    /// The secret that signs session cookies. It is created with the first route that needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    session_key: Option<Secret>,
}

/// A random 32-byte secret key, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret([u8; 32]);

impl Secret {
    /// A new key from the system's random number generator.
    pub fn generate() -> Option<Self> {
        let mut bytes = [0; 32];
        aws_lc_rs::rand::fill(&mut bytes).ok().map(|()| Self(bytes))
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(***)")
    }
}

/// An atomic change of documents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The revision against which the change was validated.
    pub base: u64,
    /// Random ID, by which a writer that got no response finds out whether the change was
    /// committed.
    #[serde(default)]
    pub id: u64,
    /// Unix time in milliseconds, by the clock of the node that received the request.
    pub at_ms: u64,
    /// The user who made the change.
    pub by: String,
    /// IP address of the client.
    #[serde(default)]
    pub from: String,
    /// The operation, such as `apply`.
    pub what: String,
    /// Documents to write or delete.
    pub documents: Vec<DocumentChange>,
}

/// A write or deletion of one document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentChange {
    /// The document to change.
    pub key: Key,
    /// The document as canonical JSON; `None` to delete it.
    pub text: Option<Arc<str>>,
    /// Cached parse result of `text`.
    #[serde(skip)]
    pub read: ReadOnce,
}

impl DocumentChange {
    /// Creates or replaces a document.
    pub fn to(key: Key, text: Arc<str>) -> Self {
        Self { key, text: Some(text), read: ReadOnce::default() }
    }

    /// Deletes a document.
    pub fn delete(key: Key) -> Self {
        Self { key, text: None, read: ReadOnce::default() }
    }
}

/// A committed change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Revision number, from 1.
    pub number: u64,
    /// The [`Change::id`] of the change.
    #[serde(default)]
    pub id: u64,
    /// The time of the change; see [`Change::at_ms`].
    pub at_ms: u64,
    /// The user who made the change.
    pub by: String,
    /// The operation, such as `apply`.
    pub what: String,
    /// Undo records of the changed documents.
    pub changes: RecordedList,
}

/// Error: another change was committed after this one was validated.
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

    /// The secret that signs session cookies, once a route has `sessionPersistence`.
    pub fn session_key(&self) -> Option<&[u8]> {
        self.session_key.as_ref().map(|key| &key.0[..])
    }

    /// Stores the secret for session cookies, unless a secret is already stored.
    pub fn offer_session_key(&mut self, key: Secret) {
        self.session_key.get_or_insert(key);
    }

    /// The retained revisions, oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Revision> {
        self.history.iter().map(|created| &**created)
    }

    /// Commits a change and returns its revision.
    ///
    /// # Errors
    /// The change was validated against another revision. Nothing is written.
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

    /// Replaces this state's revision, documents and history with those of `other`, sharing their
    /// memory.
    pub fn share_content(&mut self, other: &Self) {
        self.revision = other.revision;
        self.documents = other.documents.clone();
        self.history = other.history.clone();
    }

    /// This state with other documents. It has no history, which would not lead to them.
    pub(super) fn with_documents(&self, documents: DocumentSet) -> Self {
        Self { documents, history: VecDeque::new(), ..self.clone() }
    }

    /// The revision of the change with this ID, if it was committed.
    pub fn revision_of(&self, id: u64) -> Option<u64> {
        self.history.iter().rev().find(|created| created.id == id).map(|created| created.number)
    }

    /// Adds an audit entry for an operation that creates no revision.
    pub fn record(&mut self, entry: AuditEntry) {
        self.audit.push(entry);
    }

    /// The audit log, oldest first.
    pub fn audit(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.audit.entries()
    }

    /// The documents as of `revision`; `None` if it is outside the history.
    pub fn documents_at(&self, revision: u64) -> Option<DocumentSet> {
        let oldest = self.history.front().map_or(self.revision, |first| first.number - 1);
        if !(oldest..=self.revision).contains(&revision) {
            return None;
        }
        let mut documents = self.documents.clone();
        let later = self.history.iter().rev().take_while(|created| created.number > revision);
        // A revision records each document at most once, so the order within it is irrelevant.
        for Recorded { key, before, .. } in later.flat_map(|created| created.changes.iter()) {
            match before {
                Some(before) => documents.insert(&key, before),
                None => documents.remove(&key),
            }
        }
        Some(documents)
    }

    /// Document changes since `revision`, in order; `None` if it is outside the history.
    pub fn changes_after(&self, revision: u64) -> Option<Vec<DocumentAfter>> {
        let oldest = self.history.front().map_or(self.revision, |first| first.number - 1);
        if !(oldest..=self.revision).contains(&revision) {
            return None;
        }
        let mut changes = Vec::new();
        // Each document's version before the revisions visited so far (newest first).
        let mut before: HashMap<Key, Option<Stored>> = HashMap::new();
        for created in self.history.iter().rev().take_while(|created| created.number > revision) {
            let recorded: Vec<_> = created.changes.iter().collect();
            for recorded in recorded.into_iter().rev() {
                let after = before.insert(recorded.key.clone(), recorded.before);
                let document = after.unwrap_or_else(|| self.documents.get(&recorded.key));
                changes.push(DocumentAfter {
                    revision: created.number,
                    key: recorded.key,
                    document,
                });
            }
        }
        changes.reverse();
        Some(changes)
    }

    fn forget(&mut self) {
        let size = |revision: &Arc<Revision>| revision.changes.bytes();
        let mut bytes: usize = self.history.iter().map(size).sum();
        // Always keep the last revision, however large, so that a mistake can be rolled back.
        while self.history.len() > 1 && (self.history.len() > KEPT_REVISIONS || bytes > KEPT_BYTES)
        {
            bytes -= self.history.pop_front().map_or(0, |oldest| size(&oldest));
        }
    }
}

/// A document's version after a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentAfter {
    /// The revision that made the change.
    pub revision: u64,
    /// The changed document.
    pub key: Key,
    /// The new version; `None` if it was deleted.
    pub document: Option<Stored>,
}
