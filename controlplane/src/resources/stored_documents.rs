//! All stored documents of a configuration but its jobs, as they follow its changes. None of them has an error.
//!
//! Owns that they are what a reading of all of them gives, in the same order. Where that is not certain, all are
//! gone through again.

use super::documents::{Documents, KeptDocument};
use crate::resources::{DocumentSet, JobDocuments, Key, Stored};

/// Changes from which on it takes no longer to go through all documents: each looks for its place among them.
const MOST_CHANGES: usize = 200;

/// See the module's text.
#[derive(Debug)]
pub(crate) struct StoredDocuments {
    /// Without jobs, which would stay in memory with it.
    set: DocumentSet,
    read: Documents,
    /// When the newest came. What is new has its place behind it.
    newest: u64,
}

impl Stored {
    fn document(&self, key: &Key) -> Option<&KeptDocument> {
        self.read.document(key, &self.text)
    }
}

impl StoredDocuments {
    /// Those of a configuration; none if one has an error.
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

    /// The same for another configuration, which has most of them.
    pub(crate) fn follow(mut self, set: &DocumentSet) -> Option<Self> {
        let before = std::mem::replace(&mut self.set, set.without_jobs());
        let mut changes = Vec::new();
        set.compare_others(&before, |key, now, then| {
            let is_same = |(now, then): (&Stored, &Stored)| {
                let is_equal = now.created == then.created && now.text == then.text;
                // It may have come from another node since, and need not be read again.
                is_equal && now.read.share(&then.read)
            };
            if !now.zip(then).is_some_and(is_same) {
                changes.push((key, now, then));
            }
        });
        if changes.len() > MOST_CHANGES {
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

    /// Does something with all documents and these jobs. Those of `right` are known to have no errors together.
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
