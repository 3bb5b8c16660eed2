//! The admin port's HTTP/JSON API below `/api/v1`, and the client that the command line uses.
//!
//! Owns the bodies of requests and answers. Who may send them is for `admin` to say.

mod client;
pub mod jobs;
mod token;

pub use client::{CallError, Client, ServerAddress, tls_config};
pub use token::{AdminToken, TOKEN_FILE, read_token};

pub use crate::cluster::{ASK_INTERVAL, Management, NodeStatus};
pub use crate::cluster::{AuthorityList, CertificateRequest, IssuedCertificate, WorkloadKey};
pub use crate::cluster::{
    ExportRequest, InstanceList, InstanceStatus, RevokeRequest, RoleTokenRequest,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::configuration::AuditEntry;
use crate::resources::{Diagnostic, Key, SourceLocation, SourceText};

/// The header in which the command line names its user, for the audit log.
pub(crate) const USER_HEADER: &str = "x-corelane-user";

/// `POST /api/v1/apply`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApplyRequest {
    /// The files.
    pub files: Vec<SourceText>,
    /// Only say what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// `POST /api/v1/delete`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeleteRequest {
    /// Which document.
    #[serde(flatten)]
    pub key: Key,
    /// More documents to delete in the same revision. Of several documents, missing ones are skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Key>,
    /// Only say whether it could be.
    #[serde(default)]
    pub dry_run: bool,
}

/// `POST /api/v1/rollback`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RollbackRequest {
    /// Where to go back to.
    pub revision: u64,
    /// The `revision` in the response to a dry run. The rollback is rejected if there is a newer one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_revision: Option<u64>,
    /// Only say what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// `POST /api/v1/cluster/members`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MembersRequest {
    /// What is to change.
    pub change: Management,
}

/// `GET /api/v1/process`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Process {
    /// The process ID of the node.
    pub pid: u32,
}

/// `POST /api/v1/cluster/token`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Invitation {
    /// What `--join` takes.
    pub join: String,
    /// What to change in it, if this node does not know its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// What a write has done, or would do.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Written {
    /// The revision that is there now.
    pub revision: u64,
    /// Documents that were given or are touched.
    pub documents: Vec<Outcome>,
    /// What has no effect, and was probably meant to have one.
    pub warnings: Vec<Fault>,
    /// The steps that a change of `spec.cluster.primaries` leads to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rebalancing: Vec<String>,
}

/// What becomes of a document.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Which.
    #[serde(flatten)]
    pub key: Key,
    /// See [`Action`].
    pub action: Action,
    /// The document as it was; for a dry run alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<serde_json::Value>,
    /// The document as it would be; for a dry run alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<serde_json::Value>,
}

/// kubectl's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It is new.
    Created,
    /// It is another than before.
    Configured,
    /// It is as before.
    Unchanged,
    /// It is gone.
    Deleted,
}

/// Why a request has no effect.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Refusal {
    /// In words; empty where `errors` say all.
    pub message: String,
    /// What is wrong with the documents.
    #[serde(default)]
    pub errors: Vec<Fault>,
}

/// A [`Diagnostic`] on its way.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Fault {
    /// As the user has named it.
    pub file: String,
    /// From 1; 0 for the file as a whole.
    pub line: u32,
    /// From 1.
    pub column: u32,
    /// What is wrong.
    pub text: String,
}

impl From<&Diagnostic> for Fault {
    fn from(diagnostic: &Diagnostic) -> Self {
        let SourceLocation { file, line, column } = &diagnostic.location;
        let text = diagnostic.text.clone();
        Self { file: file.to_string(), line: *line, column: *column, text }
    }
}

impl From<Fault> for Diagnostic {
    fn from(fault: Fault) -> Self {
        let Fault { file, line, column, text } = fault;
        Self::new(&SourceLocation { file: file.into(), line, column }, text)
    }
}

/// `GET /api/v1/documents`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DocumentList {
    /// The revision they are of.
    pub revision: u64,
    /// Why there may be newer ones elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// With `metadata.resourceVersion` and `status`.
    pub items: Vec<Item>,
}

/// A document and what is known of it.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Item {
    /// Which.
    #[serde(flatten)]
    pub key: Key,
    /// When it was last changed, in milliseconds since 1970; none if that is forgotten.
    pub changed_at_ms: Option<u64>,
    /// The revision that has changed it.
    pub revision: u64,
    /// Nodes that serve it, and nodes that there are.
    pub programmed: (usize, usize),
    /// The document itself.
    pub document: serde_json::Value,
}

/// `GET /api/v1/history`: the newest first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// What is remembered.
    pub revisions: Vec<HistoryEntry>,
}

/// One revision.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HistoryEntry {
    /// Its number.
    pub revision: u64,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// Who asked for it.
    pub by: String,
    /// What was asked for.
    pub what: String,
    /// What became of which document.
    pub changes: Vec<Outcome>,
}

/// `GET /api/v1/audit`: the newest first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditLog {
    /// What is remembered.
    pub entries: Vec<AuditEntry>,
}

/// `GET /api/v1/changes`
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Changes {
    /// The newest revision, which the next request names.
    pub revision: u64,
    /// What has become of documents since, in order.
    pub changes: Vec<DocumentEvent>,
}

/// A document after a revision.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DocumentEvent {
    /// The revision.
    pub revision: u64,
    /// Which document.
    #[serde(flatten)]
    pub key: Key,
    /// The document, without secrets; none if it was deleted.
    pub document: Option<serde_json::Value>,
}

/// `GET /api/v1/status`
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// This version.
    pub version: String,
    /// Where writers on the same machine find their token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<String>,
    /// Why no documents are taken, if so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<String>,
    /// The newest revision that this node knows.
    pub revision: u64,
    /// Why there may be newer ones elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// This node and the others.
    pub nodes: Vec<NodeStatus>,
    /// The Raft group of jobs; none without a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<SchedulerStatus>,
}

/// The Raft group of jobs. Its leader schedules.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SchedulerStatus {
    /// The leader; none without a quorum.
    pub node: Option<u64>,
    /// The voters of the group.
    pub voters: Vec<u64>,
}
