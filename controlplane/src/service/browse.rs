//! Pages of documents and revisions. Their size does not grow with the configuration.

use std::collections::{BTreeMap, HashMap};

use documents::configuration::Revision;
use documents::resources::listed::{mask_change, mask_document};
use documents::resources::{JOB, Key, Stored, split_name};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::ControlPlane;
use super::views::action;
use crate::api::Outcome;
use crate::response::{Growth, NoRoom};

/// Maximum number of changes that the list of revisions names for each revision.
const LISTED_CHANGES: usize = 5;
/// Maximum number of documents in the diff of one revision.
const MAX_DIFF_DOCUMENTS: usize = 50;

/// A search text, and the requested page of its matches.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// Lowercase text that an item must contain.
    pub text: String,
    /// Number of matching items to skip.
    pub offset: usize,
    /// Maximum number of items to return.
    pub limit: usize,
}

impl Search {
    /// Whether the match with this index is on the page.
    pub fn includes(&self, index: usize) -> bool {
        index.checked_sub(self.offset).is_some_and(|position| position < self.limit)
    }

    fn matches(&self, namespace: &str, name: &str) -> bool {
        match self.text.split_once('/') {
            Some((left, right)) => namespace.ends_with(left) && name.starts_with(right),
            None => name.contains(&self.text) || namespace == self.text,
        }
    }
}

/// Response of `GET /api/v1/documents/search`.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct DocumentPage {
    /// The number of documents of each kind that match the text.
    kinds: BTreeMap<String, usize>,
    /// The number of documents that match the text and the kind.
    total: usize,
    /// The documents on the page.
    items: Vec<FoundDocument>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct FoundDocument {
    #[serde(flatten)]
    key: Key,
    /// The revision that last changed the document; 0 for one from a file.
    revision: u64,
    /// The document without its secrets.
    document: Value,
}

/// Response of `GET /api/v1/revisions`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct RevisionList {
    /// The revisions, newest first.
    revisions: Vec<RevisionSummary>,
}

/// A revision with its first changes.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RevisionSummary {
    revision: u64,
    /// Unix time of the revision in milliseconds.
    at_ms: u64,
    /// The user who made the change.
    by: String,
    /// The command, such as `apply`.
    what: String,
    changes: Vec<Outcome>,
    /// Whether the revision has further changes.
    truncated: bool,
}

impl RevisionSummary {
    fn new(revision: &Revision, max_changes: usize) -> Self {
        let mut all = revision.changes.iter();
        let changes = all.by_ref().take(max_changes).map(|change| Outcome {
            action: action(change.before.is_some(), change.present),
            key: change.key,
            before: None,
            after: None,
        });
        Self {
            revision: revision.number,
            at_ms: revision.at_ms,
            by: revision.by.clone(),
            what: revision.what.clone(),
            changes: changes.collect(),
            truncated: all.next().is_some(),
        }
    }
}

fn parse(stored: Option<Stored>, growth: &mut Growth) -> Result<Value, NoRoom> {
    let Some(stored) = stored else { return Ok(Value::Null) };

    growth.add_tree(&stored.text)?;
    Ok(serde_json::from_str(&stored.text).unwrap_or_default())
}

impl ControlPlane {
    pub(crate) fn search_documents(
        &self,
        kind: Option<&str>,
        search: &Search,
    ) -> Result<DocumentPage, NoRoom> {
        let mut page = DocumentPage::default();
        // Counts a document, and returns whether it is on the page.
        let mut count = |own_kind: &str, namespace: &str, name: &str| {
            if !search.matches(namespace, name) {
                return false;
            }
            match page.kinds.get_mut(own_kind) {
                Some(count) => *count += 1,
                None => _ = page.kinds.insert(own_kind.into(), 1),
            }
            let is_match = kind.is_none_or(|kind| kind == own_kind);
            page.total += usize::from(is_match);
            is_match && search.includes(page.total - 1)
        };
        let mut items = Vec::new();
        let mut growth = Growth::default();
        if self.read_only().is_some() {
            for listed in self.data_path.documents().iter() {
                if let Some(key) =
                    listed.key().filter(|key| count(&key.kind, &key.namespace, &key.name))
                {
                    let document = listed.document();

                    growth.add_tree(&document.to_string())?;
                    items.push(FoundDocument { key, revision: 0, document });
                }
            }
            return Ok(DocumentPage { items, ..page });
        }
        let state = self.known();
        let documents = state.documents();
        let others = documents.others().map(|(key, _)| (&*key.kind, (&*key.namespace, &*key.name)));
        let jobs = documents.jobs().names().map(|name| (JOB, split_name(name)));
        for (kind, (namespace, name)) in others.chain(jobs) {
            if count(kind, namespace, name) {
                let key = Key { kind: kind.into(), namespace: namespace.into(), name: name.into() };
                let stored = documents.get(&key);
                let revision = stored.as_ref().map_or(0, |stored| stored.changed);
                let mut document = parse(stored, &mut growth)?;
                mask_document(&mut document);
                items.push(FoundDocument { key, revision, document });
            }
        }
        Ok(DocumentPage { items, ..page })
    }

    pub(crate) fn revisions(&self) -> RevisionList {
        let state = self.known();
        let all = state.history().rev().map(|it| RevisionSummary::new(it, LISTED_CHANGES));
        RevisionList { revisions: all.collect() }
    }

    /// Returns a revision with the old and new version of each changed document, or `None` if it is
    /// outside the history.
    pub(crate) fn revision_diff(&self, number: u64) -> Result<Option<RevisionSummary>, NoRoom> {
        let state = self.known();
        let Some(revision) = state.history().find(|revision| revision.number == number) else {
            return Ok(None);
        };
        let mut summary = RevisionSummary::new(revision, MAX_DIFF_DOCUMENTS);
        // The history stores only former documents: the next change of a document has this result.
        let mut results: HashMap<Key, Option<Option<Stored>>> =
            summary.changes.iter().map(|change| (change.key.clone(), None)).collect();
        let later = state.history().filter(|revision| revision.number > number);
        for change in later.flat_map(|revision| revision.changes.iter()) {
            if let Some(result) = results.get_mut(&change.key) {
                result.get_or_insert(change.before);
            }
        }

        let mut growth = Growth::default();
        for (outcome, change) in summary.changes.iter_mut().zip(revision.changes.iter()) {
            let result = results.remove(&change.key).flatten();
            let result = result.unwrap_or_else(|| state.documents().get(&change.key));
            let mut after = parse(result, &mut growth)?;
            let mut before = parse(change.before, &mut growth)?;
            mask_change(&mut before, &mut after);
            outcome.before = Some(before).filter(|document| !document.is_null());
            outcome.after = Some(after).filter(|document| !document.is_null());
        }
        Ok(Some(summary))
    }
}
