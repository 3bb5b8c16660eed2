//! Backup and restore of the control state, for recovery after the loss of all nodes. The file
//! contains the documents with their secrets.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use raft::stored_file::{self, FileError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ControlPlane, WriteError, now_ms};
use crate::api::{Action, Outcome, Written};
use crate::configuration::plan::{PlanError, plan_documents};
use crate::configuration::{AuditEntry, ConfigState, Writer};
use crate::jobs::JobError;
use crate::placement::{REPLICATION_DROPPED, without_replication};
use crate::resources::Key;
use crate::schedule::JobName;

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
        })
    }

    /// Restores the documents and the paused jobs of a backup. Fencing tokens continue above all
    /// earlier ones.
    pub(crate) fn restore(&self, writer: &Writer, backup: &Backup) -> Result<Written, WriteError> {
        if backup.state.documents().jobs().is_empty() {
            return self.restore_unreplicated(writer, backup);
        }
        let notify_scheduler =
            |paused, is_applied| self.jobs.restore(backup.at_ms, paused, is_applied);
        match notify_scheduler(backup.paused.clone(), false) {
            Err(JobError { status: 501, .. }) => {
                let mut written = self.restore_unreplicated(writer, backup)?;
                let text = "an older release schedules jobs, and restores neither pauses nor fencing tokens";
                written.warnings.push(super::not_served(text.into()));
                return Ok(written);
            }
            notified => notified.map_err(unavailable)?,
        }
        let restored = self.restore_unreplicated(writer, backup);
        let paused = if restored.is_ok() { backup.paused.clone() } else { BTreeSet::new() };
        let notified = notify_scheduler(paused, true);
        restored.and_then(|written| notified.map(|()| written).map_err(unavailable))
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
        let backup = Backup { at_ms: backup.at_ms, state: state.into(), paused: BTreeSet::new() };
        let mut written = self.restore_documents(writer, &backup)?;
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
