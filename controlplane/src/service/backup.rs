//! Backup and restore of the control state, for recovery after the loss of all nodes. The file
//! contains the documents with their secrets.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use atomic_file::stored_file::{self, FileError};
use documents::configuration::plan::{PlanError, plan_documents};
use documents::configuration::{AuditEntry, ConfigState, Writer};
use documents::resources::Key;
use documents::schedule::JobName;
use jobs::JobError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ControlPlane, WriteError, now_ms};
use crate::api::{Action, Outcome, Written};
use crate::cluster::Cluster;
use crate::cluster::quotas::{QuotaError, QuotaPage, QuotaStep};
use crate::placement::{
    REPLICATION_DROPPED, declared_source, fit_spec, spec_of, with_replication, without_replication,
};

/// The file kind in the header line.
const KIND: &str = "backup";

/// A backup of the control state.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// The time of the backup, in milliseconds since 1970.
    pub at_ms: u64,
    /// The documents, their history and the audit log.
    #[schemars(with = "serde_json::Value")]
    state: Arc<ConfigState>,
    /// The names of the paused jobs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<String>")]
    paused: BTreeSet<JobName>,
    /// In a request to restore: keep this cluster's `spec.cluster`, or else apply the backup's as far
    /// as the nodes suffice. By default `spec.cluster` is removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    replicates: bool,
}

/// A request to export or import the usage of quotas.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaRequest {
    /// Another member, for its limits with `scope: cluster`. By default all limits of this node.
    pub node: Option<raft::NodeId>,
    /// What to do.
    pub step: QuotaStep,
}

impl Backup {
    /// The configuration revision in the backup.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state.revision()
    }

    /// The number of documents in the backup.
    #[must_use]
    pub fn documents(&self) -> usize {
        self.state.documents().len()
    }

    /// Whether the backup's Keyspace has a `spec.cluster`.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        spec_of(&self.state).is_some()
    }

    /// Makes a restore of this backup leave the cache replicated.
    #[must_use]
    pub fn with_replication(self) -> Self {
        Self { replicates: true, ..self }
    }

    /// A backup of other documents, without paused jobs.
    fn with_state(&self, state: ConfigState) -> Self {
        Self { at_ms: self.at_ms, state: state.into(), paused: BTreeSet::new(), replicates: false }
    }

    /// Atomically writes the backup to `path`, readable only by its owner.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> std::io::Result<()> {
        stored_file::prepare(path, KIND, self)?.commit()
    }

    /// Reads a backup file.
    ///
    /// # Errors
    /// If the file is missing, damaged or not a backup.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let missing = || FileError::Io(path.to_owned(), std::io::ErrorKind::NotFound.into());
        stored_file::read(path, KIND)?.ok_or_else(missing)
    }
}

impl ControlPlane {
    /// Creates a backup of this node's newest state. Works without a quorum.
    pub(crate) fn backup(&self, writer: &Writer) -> Result<Backup, WriteError> {
        self.record_request(writer, "cluster backup");
        Ok(Backup {
            at_ms: now_ms(),
            state: self.known(),
            paused: self.jobs.paused().map_err(unavailable)?,
            replicates: false,
        })
    }

    /// Exports or imports one page of the usage of quotas. Works without a quorum.
    pub(crate) fn transfer_quotas(&self, request: &QuotaRequest) -> Result<QuotaPage, WriteError> {
        let page = match (request.node, self.cluster.get()) {
            (None, _) => request.step.run(self.peer.data_plane.as_ref(), true),
            (Some(node), Some(cluster)) => cluster.transfer_quotas(node, &request.step),
            (Some(_), None) => Err(QuotaError::NoMember),
        };
        let page = page.map_err(|error| match error {
            QuotaError::Damaged | QuotaError::NoMember => WriteError::Refused(error.to_string()),
            _ => WriteError::Unavailable(error.to_string()),
        })?;
        let other_nodes = self.cluster.get().map(Cluster::other_members).unwrap_or_default();
        Ok(QuotaPage { other_nodes, ..page })
    }

    /// Restores the documents and the paused jobs of a backup. Fencing tokens continue above all
    /// earlier ones.
    pub(crate) fn restore(&self, writer: &Writer, backup: &Backup) -> Result<Written, WriteError> {
        if backup.state.documents().jobs().is_empty() {
            return self.restore_configuration(writer, backup);
        }
        let notify_scheduler =
            |paused, is_applied| self.jobs.restore(backup.at_ms, paused, is_applied);
        match notify_scheduler(backup.paused.clone(), false) {
            Err(JobError { status: 501, .. }) => {
                let mut written = self.restore_configuration(writer, backup)?;
                let text = "an older release schedules jobs, and restores neither pauses nor fencing tokens";
                written.warnings.push(super::not_served(text.into()));
                return Ok(written);
            }
            notified => notified.map_err(unavailable)?,
        }
        let restored = self.restore_configuration(writer, backup);
        let paused = if restored.is_ok() { backup.paused.clone() } else { BTreeSet::new() };
        let notified = notify_scheduler(paused, true);
        restored.and_then(|written| notified.map(|()| written).map_err(unavailable))
    }

    /// Restores the documents, with the `spec.cluster` that the request asks for.
    fn restore_configuration(
        &self,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        let (current, saved) = (self.known(), spec_of(&backup.state));
        let fitted = || fit_spec(saved?, self.nodes().0.len());
        let Some(spec) = spec_of(&current).or_else(fitted).filter(|_| backup.replicates) else {
            return self.restore_unreplicated(writer, backup);
        };
        if current.revision() == 0 {
            self.restore_unreplicated(writer, backup)?; // adopts the history
        }
        let state = with_replication(&backup.state, &current, spec, now_ms())
            .ok_or_else(|| WriteError::Refused("the backup's Keyspace is invalid".into()))?;
        let dropped = declared_source(&backup.state).filter(|_| declared_source(&state).is_none());
        let mut written = self.restore_documents(writer, &backup.with_state(state))?;
        if let Some(source) = dropped {
            let text = format!(
                "`standbyOf: {source}` of the backup is not restored, because a standby takes no keys"
            );
            written.warnings.push(super::replication::warning(&text));
        }
        if saved.is_some_and(|saved| saved != spec) {
            let spec = serde_json::to_string(&spec).unwrap_or_default();
            let text = format!("spec.cluster is {spec} in this cluster, unlike in the backup");
            written.warnings.push(super::replication::warning(&text));
        }
        Ok(written)
    }

    /// Restores a backup without its `spec.cluster`, because the replica map is not in a backup and
    /// its nodes may be gone.
    fn restore_unreplicated(
        &self,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        let Some(state) = without_replication(&backup.state, now_ms()) else {
            return self.restore_documents(writer, backup);
        };
        let mut written = self.restore_documents(writer, &backup.with_state(state))?;
        written.warnings.push(super::replication::warning(REPLICATION_DROPPED));
        Ok(written)
    }

    /// Replaces all documents with those of `backup`: as a new revision, or with its whole history
    /// if there is no revision yet.
    fn restore_documents(&self, writer: &Writer, backup: &Backup) -> Result<Written, WriteError> {
        const WHAT: &str = "cluster restore";
        if self.known().revision() > 0 {
            return self.write(writer, WHAT, false, |state| {
                plan_documents(&self.compiler, state, backup.state.documents())
            });
        }
        self.compiler
            .load_state(&backup.state, 0)
            .map_err(|errors| WriteError::Plan(PlanError::Wrong(errors)))?;
        let mut state = ConfigState::clone(&backup.state);
        state.record(AuditEntry::new(writer, now_ms(), WHAT));
        let state = Arc::new(state);
        self.adopt(&state)?;
        let created = |key: Arc<Key>| Outcome {
            key: Key::clone(&key),
            action: Action::Created,
            before: None,
            after: None,
        };
        Ok(Written {
            revision: state.revision(),
            documents: state.documents().keys().map(created).collect(),
            warnings: self.warnings(state.revision()),
            rebalancing: Vec::new(),
        })
    }
}

fn unavailable(error: JobError) -> WriteError {
    WriteError::Unavailable(format!("jobs are unavailable: {}", error.message))
}
