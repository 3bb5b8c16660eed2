//! All documents of a configuration by kind, namespace and name.
//!
//! Jobs are apart from the others, in less memory, and are given out as copies.

use std::fmt;
use std::sync::Arc;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::document::Key;
use super::job_documents::{JOB, JobDocuments, job_key, job_name};
use super::serialized::{SerializedDocument, SerializedKey};
use super::shared_map::SharedMap;
use crate::resources::Stored;

/// See the module's text. Copies share the documents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DocumentSet {
    others: SharedMap<Arc<Key>, Stored>,
    jobs: JobDocuments,
}

impl DocumentSet {
    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.others.len() + self.jobs.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A document.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Stored> {
        match &*key.kind {
            JOB => self.jobs.get(&job_name(&key.namespace, &key.name)),
            _ => self.others.get(key).cloned(),
        }
    }

    /// Whether there is such a document.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        match &*key.kind {
            JOB => self.jobs.contains(&job_name(&key.namespace, &key.name)),
            _ => self.others.get(key).is_some(),
        }
    }

    /// All but the jobs.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&Key, &Stored)> {
        self.others.iter().map(|(key, stored)| (&**key, stored))
    }

    /// The same in the order in which they are compiled: the oldest first, then by name, as Gateway API has
    /// it for routes that match alike.
    pub(crate) fn in_order(&self) -> Vec<(&Key, &Stored)> {
        let mut all: Vec<_> = self.others().collect();
        // They are in the order of their names, and those of one age stay so.
        all.sort_by_key(|(_, stored)| stored.created);
        all
    }

    /// Calls `see` with documents that are no jobs: all that have changed since, and some others. The document
    /// now, and then.
    pub(crate) fn compare_others<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a Key, Option<&'a Stored>, Option<&'a Stored>),
    ) {
        self.others.compare(&before.others, |key, now, then| see(key, now, then));
    }

    /// The others alone.
    pub(crate) fn without_jobs(&self) -> Self {
        Self { others: self.others.clone(), jobs: JobDocuments::default() }
    }

    /// The jobs.
    #[must_use]
    pub fn jobs(&self) -> &JobDocuments {
        &self.jobs
    }

    /// Whether both make the same configuration: the same texts in the same order.
    pub(crate) fn compiles_as(&self, other: &Self) -> bool {
        let mut is_same = self.others.len() == other.others.len();
        self.compare_others(other, |_, own, theirs| {
            let both = own.zip(theirs);
            is_same &=
                both.is_some_and(|(one, it)| (one.created, &one.text) == (it.created, &it.text));
        });
        is_same && self.jobs.has_texts_of(&other.jobs)
    }

    /// Which documents there are, by kind.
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

    /// The documents whose kinds come before that of jobs, and the others.
    fn around_jobs(&self) -> [impl Iterator<Item = (&Arc<Key>, &Stored)>; 2] {
        let of = |is_before: bool| {
            self.others.iter().filter(move |(key, _)| (*key.kind < *JOB) == is_before)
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

/// JSON's keys are texts, and ours have three parts: a list of pairs.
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

/// Takes one after the other, since all of them as they were written would need much memory.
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
