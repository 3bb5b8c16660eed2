//! Compressed job documents, so that a million of them fit into each node's memory. They are parsed
//! only on demand.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::document::Key;
use super::serialized::SerializedDocument;
use crate::job_compression::{decompress, decompressed_len, shorten};
use crate::packed_map::{PackedMap, put_number, take_number};
use crate::resources::{ReadOnce, Stored};
use crate::schedule::JobName;

/// The `kind` of job documents.
pub const JOB: &str = "ScheduledJob";

/// The compressed documents of all jobs. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobDocuments {
    /// Maps each job name to the revision that created the job, the revision that last changed it,
    /// and its compressed text.
    documents: PackedMap,
    /// Jobs that depend on others.
    dependent: Arc<BTreeSet<JobName>>,
    /// Total size of the uncompressed texts.
    bytes: usize,
}

/// How a job differs from an earlier configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobDifference {
    /// The job is new, or its document has changed.
    Changed,
    /// The job was deleted.
    Removed,
}

/// The user-facing name of a job: `backup`, or `ops/backup` outside the `default` namespace.
pub fn job_name<'a>(namespace: &str, name: &'a str) -> Cow<'a, str> {
    match namespace {
        "default" => name.into(),
        _ => format!("{namespace}/{name}").into(),
    }
}

/// The namespace and the name of a job. Neither has a slash.
pub fn split_name(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("default", name))
}

/// The document key of the job with this name.
pub(crate) fn job_key(name: &str) -> Key {
    let (namespace, name) = split_name(name);
    Key { kind: JOB.into(), namespace: namespace.into(), name: name.into() }
}

fn stored(mut packed: &[u8]) -> Stored {
    let (created, changed) = (take_number(&mut packed), take_number(&mut packed));
    Stored { text: decompress(packed).into(), created, changed, read: ReadOnce::default() }
}

fn short_text(mut packed: &[u8]) -> &[u8] {
    take_number(&mut packed);
    take_number(&mut packed);
    packed
}

impl JobDocuments {
    /// Number of jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.documents.len()
    }

    /// Whether there are no jobs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.documents.is_empty()
    }

    /// Total size of the uncompressed texts.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, name: &str) -> Option<Stored> {
        self.documents.get(name).map(stored)
    }

    /// The uncompressed text of a job.
    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.documents.get(name).map(|packed| decompress(short_text(packed)))
    }

    /// The size of a job's uncompressed text; 0 if there is no such job.
    pub(crate) fn text_bytes(&self, name: &str) -> usize {
        self.documents.get(name).map_or(0, |packed| decompressed_len(short_text(packed)))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.documents.get(name).is_some()
    }

    /// All job names in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.documents.iter().map(|(name, _)| name)
    }

    /// The job names that sort after `name`.
    pub(crate) fn names_after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.documents.iter_after(name).map(|(name, _)| name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, Stored)> {
        self.documents.iter().map(|(name, packed)| (name, stored(packed)))
    }

    /// Jobs that depend on others.
    pub(crate) fn dependent(&self) -> &BTreeSet<JobName> {
        &self.dependent
    }

    pub(crate) fn insert(&mut self, name: &str, document: &Stored) {
        self.add(name, &document.into());
    }

    pub(crate) fn add(&mut self, name: &str, document: &SerializedDocument<'_>) {
        let mut packed = Vec::with_capacity(document.text.len() / 2);
        put_number(document.created, &mut packed);
        put_number(document.changed, &mut packed);
        shorten(&document.text, &mut packed);
        self.forget(name);
        self.bytes += document.text.len();
        self.documents.insert(name, &packed);
        // A false positive only costs an unnecessary parse.
        let references = [r#""dependsOn":["#, r#""withItemsFrom":"#, r#""jobs":["#];
        if references.iter().any(|field| document.text.contains(field)) {
            Arc::make_mut(&mut self.dependent).insert(name.into());
        }
    }

    pub(crate) fn remove(&mut self, name: &str) -> bool {
        self.forget(name);
        self.documents.remove(name)
    }

    fn forget(&mut self, name: &str) {
        if let Some(packed) = self.documents.get(name) {
            self.bytes -= decompressed_len(short_text(packed));
            if self.dependent.contains(name) {
                Arc::make_mut(&mut self.dependent).remove(name);
            }
        }
    }

    /// Whether `self` and `other` have the same job texts, regardless of revisions.
    pub(crate) fn has_texts_of(&self, other: &Self) -> bool {
        let mut is_equal = true;
        self.compare(other, |_, _| is_equal = false);
        is_equal
    }

    /// Calls `see` for each job that was added, changed or removed since `before`.
    pub(crate) fn compare<'a>(
        &'a self,
        before: &'a Self,
        mut see: impl FnMut(&'a str, JobDifference),
    ) {
        self.documents.compare(&before.documents, |name, now, then| match now {
            None => see(name, JobDifference::Removed),
            Some(_) if now.map(short_text) == then.map(short_text) => {}
            Some(_) => see(name, JobDifference::Changed),
        });
    }
}
