//! The bounded audit log of changes. It names documents but never includes their bodies.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Number of retained audit entries.
const KEPT: usize = 1_000;
/// Maximum number of documents that an entry names.
const NAMED: usize = 10;

/// The author of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The user name, from a token or a client certificate.
    pub name: String,
    /// IP address of the client.
    pub from: String,
}

/// One entry of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// Unix time in milliseconds, by the clock of the node that received the request.
    pub at_ms: u64,
    /// The user who made the change.
    pub by: String,
    /// IP address of the client.
    pub from: String,
    /// The operation, such as `apply`.
    pub what: String,
    /// The resulting revision, if the operation changed documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Effect on the first documents, such as `Service web created`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub documents: Vec<String>,
    /// Number of further documents.
    #[serde(default)]
    pub more: usize,
}

impl AuditEntry {
    /// Creates an audit entry without a revision.
    pub fn new(writer: &Writer, at_ms: u64, what: impl Into<String>) -> Self {
        let Writer { name, from } = writer.clone();
        Self { at_ms, by: name, from, what: what.into(), ..Self::default() }
    }

    /// Adds a revision and its documents to the entry.
    pub(super) fn of_revision(self, revision: u64, all: impl Iterator<Item = String>) -> Self {
        let mut all = all;
        let documents: Vec<String> = all.by_ref().take(NAMED).collect();
        Self { revision: Some(revision), documents, more: all.count(), ..self }
    }
}

/// Formats an entry as in `apply by admin token from 127.0.0.1, revision 7: Service web created and
/// 3 more`.
impl fmt::Display for AuditEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { by, from, what, revision, documents, more, .. } = self;
        write!(f, "{what} by {by} from {from}")?;
        if let Some(revision) = revision {
            write!(f, ", revision {revision}")?;
        }
        if !documents.is_empty() {
            write!(f, ": {}", documents.join(", "))?;
        }
        if *more > 0 { write!(f, " and {more} more") } else { Ok(()) }
    }
}

/// The retained audit entries, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Audit(VecDeque<Arc<AuditEntry>>);

impl Audit {
    pub(super) fn push(&mut self, entry: AuditEntry) {
        self.0.push_back(Arc::new(entry));
        if self.0.len() > KEPT {
            self.0.pop_front();
        }
    }

    pub(super) fn entries(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.0.iter().map(|entry| &**entry)
    }
}
