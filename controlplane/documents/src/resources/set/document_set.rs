//! All documents of a configuration by kind, namespace and name.
//!
//! Jobs are stored separately in compressed form, and are returned as copies.

use std::fmt;
use std::sync::Arc;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::document::Key;
use super::job_documents::{JOB, JobDocuments, job_key, job_name};
use super::serialized::{SerializedDocument, SerializedKey};
use crate::resources::Stored;
use crate::shared_map::SharedMap;

/// The stored documents of one revision. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DocumentSet {
    others: SharedMap<Arc<Key>, Stored>,
    jobs: JobDocuments,
}

impl DocumentSet {
    /// Number of documents, including jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.others.len() + self.jobs.len()
    }

    /// Whether the set has no documents.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the document with this key.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Stored> {
        match &*key.kind {
            JOB => self.jobs.get(&job_name(&key.namespace, &key.name)),
            _ => self.others.get(key).cloned(),
        }
    }

    /// Whether the set has a document with this key.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        match &*key.kind {
            JOB => self.jobs.contains(&job_name(&key.namespace, &key.name)),
            _ => self.others.get(key).is_some(),
        }
    }

    /// All documents except jobs.
    pub fn others(&self) -> impl Iterator<Item = (&Key, &Stored)> {
        self.others.iter().map(|(key, stored)| (&**key, stored))
    }

    /// All documents except jobs in compilation order: oldest first, then by name. The Gateway API
    /// breaks ties between routes this way.
    pub(crate) fn in_order(&self) -> Vec<(&Key, &Stored)> {
        let mut all: Vec<_> = self.others().collect();
        // The sort is stable, so documents of equal age stay ordered by name.
        all.sort_by_key(|(_, stored)| stored.created);
        all
    }

    /// Calls `see(key, new, old)` for every changed document other than a job, and possibly for
    /// unchanged ones.
    pub(crate) fn compare_others<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a Key, Option<&'a Stored>, Option<&'a Stored>),
    ) {
        self.others.compare(&before.others, |key, now, then| see(key, now, then));
    }

    /// The documents other than jobs that were added, edited or removed since `before`.
    pub(crate) fn changed_others<'a>(&'a self, before: &'a Self) -> Vec<&'a Key> {
        let mut keys = Vec::new();
        self.compare_others(before, |key, now, then| {
            if now.map(|it| &it.text) != then.map(|it| &it.text) {
                keys.push(key);
            }
        });
        keys
    }

    /// A copy of the set without its jobs.
    pub(crate) fn without_jobs(&self) -> Self {
        self.with_jobs(JobDocuments::default())
    }

    /// A copy of the set with other jobs.
    pub(crate) fn with_jobs(&self, jobs: JobDocuments) -> Self {
        Self { others: self.others.clone(), jobs }
    }

    /// The ScheduledJob documents.
    #[must_use]
    pub fn jobs(&self) -> &JobDocuments {
        &self.jobs
    }

    /// Whether both sets compile to the same configuration: the same texts in the same order.
    pub(crate) fn compiles_as(&self, other: &Self) -> bool {
        let mut is_same = self.others.len() == other.others.len();
        self.compare_others(other, |_, own, theirs| {
            let both = own.zip(theirs);
            is_same &=
                both.is_some_and(|(one, it)| (one.created, &one.text) == (it.created, &it.text));
        });
        is_same && self.jobs.has_texts_of(&other.jobs)
    }

    /// The keys of all documents, ordered by kind.
    pub fn keys(&self) -> impl Iterator<Item = Arc<Key>> {
        let jobs = self.jobs.names().map(|name| job_key(name).into());
        let [before, after] = self.around_jobs();
        before.map(|(key, _)| key.clone()).chain(jobs).chain(after.map(|(key, _)| key.clone()))
    }

    /// All documents by kind.
    pub fn iter(&self) -> impl Iterator<Item = (Arc<Key>, Stored)> {
        let jobs = self.jobs.iter().map(|(name, stored)| (job_key(name).into(), stored));
        let copy = |(key, stored): (&Arc<Key>, &Stored)| (key.clone(), stored.clone());
        let [before, after] = self.around_jobs();
        before.map(copy).chain(jobs).chain(after.map(copy))
    }

    /// Returns the non-job documents in two groups: those that sort before the jobs, and those
    /// after.
    fn around_jobs(&self) -> [impl Iterator<Item = (&Arc<Key>, &Stored)>; 2] {
        let of = |is_before: bool| {
            let others = self.others.iter().map(|(key, stored)| (key, stored));
            others.filter(move |(key, _)| (*key.kind < *JOB) == is_before)
        };
        [of(true), of(false)]
    }

    pub(crate) fn insert(&mut self, key: &Key, document: Stored) {
        if key.kind == JOB {
            self.jobs.insert(&job_name(&key.namespace, &key.name), &document);
        } else {
            self.others.insert(key.clone().into(), document);
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        if key.kind == JOB {
            self.jobs.remove(&job_name(&key.namespace, &key.name));
        } else {
            self.others.remove(key);
        }
    }
}

/// Serializes as a list of pairs, since JSON keys cannot be structured.
impl Serialize for DocumentSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for DocumentSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Pairs)
    }
}

/// A visitor that deserializes (key, document) pairs one by one, to avoid holding all uncompressed
/// jobs in memory.
struct Pairs;

impl<'de> Visitor<'de> for Pairs {
    type Value = DocumentSet;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("documents with their names")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<DocumentSet, A::Error> {
        let mut documents = DocumentSet::default();
        while let Some((key, document)) =
            pairs.next_element::<(SerializedKey<'de>, SerializedDocument<'de>)>()?
        {
            match &*key.kind {
                JOB => documents.jobs.add(&job_name(&key.namespace, &key.name), &document),
                _ => documents.insert(&key.into(), document.into()),
            }
        }
        Ok(documents)
    }
}
