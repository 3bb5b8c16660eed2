//! Backups of the control state, for recovery after the loss of all nodes. The file
//! contains the documents with their secrets, and the keys of the cluster's identity.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use atomic_file::stored_file::{self, FileError};
use documents::configuration::plan::PlanError;
use documents::configuration::{ConfigState, Writer};
use documents::schedule::JobName;
use jobs::{
    ExportedRuns, ExportedTasks, JobError, RestoredRuns, RestoredTasks, RunRestoreStep, TaskCursor,
    TaskRestoreStep,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ControlPlane, WriteError, now_ms};
use crate::cluster::features::{Feature, FeatureError};
use crate::cluster::quotas::{QuotaError, QuotaPage, QuotaStep};
use crate::cluster::{Cluster, ClusterIdentity};
use crate::placement::spec_of;

/// The file kind in the header line.
const KIND: &str = "backup";

const TASK_RESTORE: Feature = Feature { name: "restoring tasks", level: 7 };

/// A backup of the control state.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// The time of the backup, in milliseconds since 1970.
    pub at_ms: u64,
    /// The documents, their history and the audit log.
    #[schemars(with = "serde_json::Value")]
    pub(super) state: Arc<ConfigState>,
    /// The names of the paused jobs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub(super) paused: BTreeSet<JobName>,
    /// The cluster's CA, token key, trust domain and revocations. Older releases omit this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Value>")]
    pub(super) identity: Option<ClusterIdentity>,
    /// In a request to restore: if this cluster has no `spec.cluster`, apply the backup's as far as the
    /// nodes suffice. By default such a cluster stays without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) replicates: bool,
    /// In a request for a preview: leave out `before` and `after` of the documents.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) omits_texts: bool,
    /// In a backup of `--all`: the cluster had no tasks, so that the backup needs no file for them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_no_tasks: bool,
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

    /// The pages of `restore --runs` for a backup without them, as its documents and its time imply.
    #[must_use]
    pub fn assumed_runs(&self) -> String {
        jobs::assumed_runs(self.state.documents().jobs().clone().into(), &self.paused, self.at_ms)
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

    /// Makes a restore of this backup leave the identity of the cluster alone.
    #[must_use]
    pub fn without_identity(self) -> Self {
        Self { identity: Some(ClusterIdentity::default()), ..self }
    }

    /// Makes a preview of this backup only name the documents.
    #[must_use]
    pub fn without_texts(self) -> Self {
        Self { omits_texts: true, ..self }
    }

    /// This backup with other documents.
    pub(super) fn with_state(&self, state: ConfigState) -> Self {
        Self { state: state.into(), ..self.clone() }
    }

    /// The part of the cluster's identity that the backup lacks, and the reason.
    #[must_use]
    pub fn missing_identity(&self) -> Option<&'static str> {
        match &self.identity {
            None => Some(
                "the backup lacks the cluster's identity, because the node is starting or runs an \
                 older release",
            ),
            Some(identity) => identity
                .lacks_key()
                .then_some("the backup lacks the key of the CA, because no voter has provided it"),
        }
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
            identity: self.identity_for_backup()?,
            replicates: false,
            omits_texts: false,
            has_no_tasks: false,
        })
    }

    /// Exports one page of the tasks. Works without a quorum.
    pub(crate) fn export_tasks(
        &self,
        writer: &Writer,
        cursor: &TaskCursor,
    ) -> Result<ExportedTasks, WriteError> {
        let page = self.jobs.export_tasks(cursor).map_err(unavailable)?;

        if matches!(cursor, TaskCursor::Start) && page.tasks > 0 {
            self.record_request(writer, "cluster backup of tasks");
        }
        Ok(page)
    }

    /// Carries out a step of restoring the tasks of a backup.
    pub(crate) fn restore_tasks(
        &self,
        writer: &Writer,
        step: &TaskRestoreStep,
    ) -> Result<RestoredTasks, WriteError> {
        let cluster = self.cluster()?;

        // A single node may become a cluster between these two steps.
        if matches!(step, TaskRestoreStep::Begin { .. } | TaskRestoreStep::Finish { .. }) {
            let raised = cluster.map_or(Ok(()), |it| it.require_feature(TASK_RESTORE, false));
            raised.map_err(|error| match error {
                FeatureError::Cluster(error) => error.into(),
                error => WriteError::Refused(error.to_string()),
            })?;
        }
        if matches!(step, TaskRestoreStep::Begin { .. }) {
            self.record_request(writer, "cluster restore --tasks");
        }

        self.jobs.restore_tasks(step).map_err(|error| match error.status {
            409 | 429 | 501 => WriteError::Refused(error.message),
            _ => unavailable(error),
        })
    }

    /// Exports the schedules and unfinished runs of the jobs after `after`. Works without a quorum.
    pub(crate) fn export_runs(&self, after: &str) -> Result<ExportedRuns, WriteError> {
        self.jobs.export_runs(after).map_err(unavailable)
    }

    /// Carries out a step of restoring the schedules and runs of a backup.
    pub(crate) fn restore_runs(&self, step: &RunRestoreStep) -> Result<RestoredRuns, WriteError> {
        self.cluster()?;

        self.jobs.restore_runs(step).map_err(|error| match error.status {
            409 | 429 => WriteError::Refused(error.message),
            501 => WriteError::Plan(PlanError::Missing("an older release schedules jobs".into())),
            _ => unavailable(error),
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
}

pub(super) fn unavailable(error: JobError) -> WriteError {
    WriteError::Unavailable(format!("jobs are unavailable: {}", error.message))
}
