//! The control state in one file: to keep it elsewhere, and to begin anew with it when all nodes are
//! lost. Documents are in it with their secrets.

use std::path::Path;
use std::sync::Arc;

use raft::stored_file::{self, FileError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ControlPlane, WriteError, now_ms};
use crate::api::{Action, Outcome, Written};
use crate::configuration::{AuditEntry, ConfigState, Writer};
use crate::placement::{REPLICATION_DROPPED, without_replication};
use crate::plan::{PlanError, plan_documents};
use crate::resources::Key;

/// What the file's first line says.
const KIND: &str = "backup";

/// See the module's text.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// When it was made, in milliseconds since 1970.
    pub at_ms: u64,
    /// Documents, history and who has changed what.
    #[schemars(with = "serde_json::Value")]
    state: Arc<ConfigState>,
}

impl Backup {
    /// The revision that it is of.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state.revision()
    }

    /// How many documents it has.
    #[must_use]
    pub fn documents(&self) -> usize {
        self.state.documents().len()
    }

    /// Writes it into a file for its user alone; a file of that name is replaced whole.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn save(&self, path: &Path) -> std::io::Result<()> {
        stored_file::prepare(path, KIND, self)?.commit()
    }

    /// Reads a file.
    ///
    /// # Errors
    /// When it is damaged, is none, or cannot be read.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let missing = || FileError::Io(path.to_owned(), std::io::ErrorKind::NotFound.into());
        stored_file::read(path, KIND)?.ok_or_else(missing)
    }
}

impl ControlPlane {
    /// What this node knows, whether a majority is there or not.
    pub(crate) fn backup(&self, writer: &Writer) -> Backup {
        self.record_request(writer, "cluster backup");
        Backup { at_ms: now_ms(), state: self.known() }
    }

    /// Has the documents of a backup, and no others: as a new revision, or with all revisions where
    /// there is none yet.
    pub(crate) fn restore(&self, writer: &Writer, backup: &Backup) -> Result<Written, WriteError> {
        // The replica map is not in a backup, and its nodes may be gone.
        let Some(state) = without_replication(&backup.state, now_ms()) else {
            return self.restore_documents(writer, backup);
        };
        let mut written =
            self.restore_documents(writer, &Backup { state: state.into(), ..*backup })?;
        written.warnings.push(super::replication::warning(REPLICATION_DROPPED));
        Ok(written)
    }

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
        })
    }
}
