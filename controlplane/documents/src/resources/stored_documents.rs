//! The parsed model of all stored documents except jobs, updated incrementally.
//!
//! It always equals the result of parsing all documents in order. If an update cannot guarantee
//! that, the model is rebuilt.

use super::documents::{Documents, KeptDocument};
use crate::resources::{DocumentSet, JobDocuments, Key, Stored};

/// Number of changed documents above which rebuilding the parsed model is faster than updating it,
/// since each change needs a linear search.
const MAX_CHANGES: usize = 200;

/// An incrementally updated model of valid stored documents.
#[derive(Debug)]
pub(crate) struct StoredDocuments {
    /// The stored documents that the parsed model was built from. Jobs are left out so that this
    /// cache does not keep them in memory.
    set: DocumentSet,
    read: Documents,
    /// The configuration revision that created the newest document in the model. Documents created
    /// later are appended to the model.
    newest: u64,
}

impl Stored {
    fn document(&self, key: &Key) -> Option<&KeptDocument> {
        self.read.document(key, &self.text)
    }
}

impl StoredDocuments {
    /// Builds the model; `None` if a document is invalid.
    pub(crate) fn of(set: &DocumentSet) -> Option<Self> {
        let mut all = Self { set: set.without_jobs(), read: Documents::default(), newest: 0 };
        for (key, stored) in set.in_order() {
            all.push(stored.created, stored.document(key)?);
        }
        Some(all)
    }

    fn push(&mut self, created: u64, document: &KeptDocument) {
        self.read.add(document);
        self.read.count += 1;
        self.newest = created;
    }

    /// Incrementally updates the model to match `set`, which should differ only slightly; `None` if
    /// a document is invalid.
    pub(crate) fn follow(mut self, set: &DocumentSet) -> Option<Self> {
        let before = std::mem::replace(&mut self.set, set.without_jobs());
        let mut changes = Vec::new();
        set.compare_others(&before, |key, now, then| {
            let is_same = |(now, then): (&Stored, &Stored)| {
                let is_equal = now.created == then.created && now.text == then.text;
                // A copy from another node has no parse result yet, so share ours.
                is_equal && now.read.share(&then.read)
            };
            if !now.zip(then).is_some_and(is_same) {
                changes.push((key, now, then));
            }
        });
        if changes.len() > MAX_CHANGES {
            return Self::of(set);
        }
        let mut new = Vec::new();
        for (key, now, then) in changes {
            let stays = now.zip(then).is_some_and(|(now, then)| now.created == then.created);
            let document = match now {
                Some(now) => Some(now.document(key)?),
                None => None,
            };
            if let Some(then) = then {
                self.read.replace(then.document(key)?, document.filter(|_| stays));
            }
            new.extend(
                now.zip(document).filter(|_| !stays).map(|(it, new)| (it.created, key, new)),
            );
        }
        new.sort_unstable_by_key(|(created, key, _)| (*created, *key));
        if new.first().is_some_and(|(created, ..)| *created <= self.newest) {
            return Self::of(set);
        }
        new.into_iter().for_each(|(created, _, document)| self.push(created, document));
        Some(self)
    }

    /// Runs `work` on the parsed documents with `jobs` temporarily added. `right` holds jobs that
    /// are already known to be valid, and need not be parsed again.
    pub(crate) fn with_jobs<T>(
        &mut self,
        jobs: &JobDocuments,
        right: &JobDocuments,
        work: impl FnOnce(&mut Documents) -> T,
    ) -> T {
        let count = self.read.count;
        self.read.read_jobs(jobs, right);
        let done = work(&mut self.read);
        self.read.forget_jobs();
        self.read.count = count;
        done
    }
}
