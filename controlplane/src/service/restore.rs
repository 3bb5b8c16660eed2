//! Restores a backup of the control state. The running cluster keeps its replication and its pairing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use documents::configuration::plan::{PlanError, plan_documents, require_room};
use documents::configuration::{AuditEntry, ConfigState, Writer};
use documents::resources::Key;
use jobs::JobError;

use super::backup::unavailable;
use super::replication::warning;
use super::{Backup, ControlPlane, WriteError, WriteMode, now_ms};
use crate::api::{Action, Fault, Outcome, Written};
use crate::cluster::Cluster;
use crate::placement::{
    self, REPLICATION_DROPPED, declared_source, fit_spec, spec_of, with_replication,
    without_replication,
};

const WHAT: &str = "cluster restore";
/// How long a scheduler on a busy machine may take to load one job of a graph.
const LOAD_TIME_PER_JOB: Duration = Duration::from_micros(300);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The documents of a backup as this cluster takes them.
struct Fitted {
    state: ConfigState,
    /// The differences from the backup.
    warnings: Vec<Fault>,
}

fn unpaired(remote: &str) -> Fault {
    warning(&format!(
        "a backup has no pairing. If {remote} was the standby, it keeps its copy, which may be newer. \
         To let it follow this cluster again, remove its standbyOf, and then apply that again"
    ))
}

impl ControlPlane {
    /// Reports what [`Self::restore`] would do.
    pub(crate) fn preview_restore(
        &self,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        let identity = self.plan_identity(backup)?;
        let Fitted { state, warnings } = self.fit(backup)?;
        let mode = if backup.omits_texts { WriteMode::Check } else { WriteMode::Preview };
        let mut written = self.write_documents(writer, &state, mode)?;

        written.warnings.extend(warnings);
        written.warnings.extend(identity.warnings);
        Ok(written)
    }

    /// Restores a backup. A cluster that has no identity in use takes over that of the backup.
    pub(crate) fn restore(
        self: &Arc<Self>,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        if let Some(reason) = self.read_only() {
            if backup.documents() > 0 {
                return Err(WriteError::Refused(reason.into()));
            }

            // The node keeps its documents, so only pauses and fencing tokens are left to restore.
            self.record_request(writer, "cluster restore");
            self.jobs.restore(backup.at_ms, backup.paused.clone(), true).map_err(unavailable)?;
            return Ok(Written::default());
        }

        let identity = self.plan_identity(backup)?;
        let mut written = self.restore_with_jobs(writer, backup)?;

        written.warnings.extend(self.restore_identity(identity)?);
        Ok(written)
    }

    /// Restores the documents and the paused jobs of a backup. Fencing tokens continue above all
    /// earlier ones.
    pub(super) fn restore_with_jobs(
        &self,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        if backup.state.documents().jobs().is_empty() && backup.paused.is_empty() {
            return self.restore_configuration(writer, backup);
        }

        // A backup that this cluster refuses must leave no pauses.
        self.require_room(&self.fit(backup)?.state)?;

        match self.notify_scheduler(backup, false) {
            Err(JobError { status: 501, .. }) => {
                let mut written = self.restore_configuration(writer, backup)?;
                let text = "an older release schedules jobs, and restores neither pauses nor fencing tokens";
                written.warnings.push(super::not_served(text.into()));
                return Ok(written);
            }
            notified => notified.map_err(unavailable)?,
        }

        // The pauses of new jobs outlast an error, since a change that timed out may still commit.
        let written = self.restore_configuration(writer, backup)?;
        self.notify_scheduler(backup, true).map_err(unavailable)?;
        Ok(written)
    }

    /// Tells the scheduler of a restore. It does not respond while it loads jobs, which for a large
    /// graph takes longer than the timeout of a call.
    fn notify_scheduler(&self, backup: &Backup, is_applied: bool) -> Result<(), JobError> {
        let jobs = self.known().documents().jobs().len();
        let deadline = Instant::now() + LOAD_TIME_PER_JOB.mul_f64(jobs as f64);

        loop {
            match self.jobs.restore(backup.at_ms, backup.paused.clone(), is_applied) {
                Err(JobError { status: 503, .. }) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    /// Replaces all documents: as a new revision, or with the backup's history if there is no
    /// revision yet.
    fn restore_configuration(
        &self,
        writer: &Writer,
        backup: &Backup,
    ) -> Result<Written, WriteError> {
        let Fitted { state, warnings } = self.fit(backup)?;

        let mut written = if self.known().revision() > 0 {
            self.write_documents(writer, &state, WriteMode::Commit)?
        } else if spec_of(&state).is_none() {
            self.adopt_history(writer, state)?
        } else {
            // Only a change can begin replication, since it places the first copies.
            let history = self.fit_links(&backup.state).state;
            self.adopt_history(writer, without_replication(&history, now_ms()).unwrap_or(history))?;
            self.write_documents(writer, &state, WriteMode::Commit)?
        };

        written.warnings.extend(warnings);
        Ok(written)
    }

    fn fit(&self, backup: &Backup) -> Result<Fitted, WriteError> {
        let pairing = self.cluster.get().and_then(Cluster::pairing);
        if backup.replicates && pairing.as_ref().is_some_and(|pairing| pairing.role.is_standby()) {
            return Err(WriteError::Refused(
                "this cluster is a standby, and takes no keys. Run `corelane cluster switchover` first, \
                 or restore only the backup's configuration file, without --all"
                    .into(),
            ));
        }

        let Fitted { state, mut warnings } = self.fit_links(&backup.state);
        let current = self.known();
        let saved = spec_of(&state);
        if pairing.is_none() && saved.is_some() && declared_source(&state).is_none() {
            warnings.extend(placement::remotes_sharing_keys(&state).iter().map(|it| unpaired(it)));
        }

        let full_members = || self.nodes().0.iter().filter(|node| !node.proxy_only).count();
        let fitting = || fit_spec(saved.filter(|_| backup.replicates)?, full_members());

        // The replica map is not in a backup, and its nodes may be gone.
        let Some(spec) = spec_of(&current).or_else(fitting) else {
            let unreplicated = without_replication(&state, now_ms());
            warnings.extend(unreplicated.is_some().then(|| warning(REPLICATION_DROPPED)));

            let state = unreplicated.unwrap_or(state);
            let state = placement::with_protection(&state, &current, now_ms()).unwrap_or(state);
            return Ok(Fitted { state, warnings });
        };

        let fitted = with_replication(&state, &current, spec, now_ms())
            .ok_or_else(|| WriteError::Refused("the backup's Keyspace is invalid".into()))?;
        if let Some(source) = declared_source(&state).filter(|_| declared_source(&fitted).is_none())
        {
            warnings.push(warning(&format!(
                "`standbyOf: {source}` of the backup is not restored, because a standby takes no keys"
            )));
        }
        if saved != Some(spec) {
            let spec = serde_json::to_string(&spec).unwrap_or_default();
            let text = format!("spec.cluster is {spec} in this cluster, unlike in the backup");
            warnings.push(warning(&text));
        }
        Ok(Fitted { state: fitted, warnings })
    }

    /// Drops the RemoteCluster that describes this cluster, as the backup of a linked cluster has it,
    /// and keeps that of this cluster's source or standby.
    fn fit_links(&self, saved: &ConfigState) -> Fitted {
        let mut fitted = Fitted { state: saved.clone(), warnings: Vec::new() };
        let Some(cluster) = self.cluster.get() else { return fitted };

        if let Some(own) = placement::remote_with_domain(saved, &cluster.trust_domain())
            && let Some(state) = placement::without_remote(saved, &own, now_ms())
        {
            let text = format!(
                "RemoteCluster {own} describes this cluster, so it is skipped, and removed from \
                 `sharedWith` and `failover`"
            );
            fitted = Fitted { state, warnings: vec![super::not_served(text)] };
        }

        let current = self.known();
        let peer = cluster.pairing().map(|pairing| pairing.peer).or(declared_source(&current));
        if let Some(peer) = peer
            && let Some(state) = placement::with_remote_of(&fitted.state, &current, &peer, now_ms())
        {
            fitted.state = state;
        }
        fitted
    }

    pub(super) fn write_documents(
        &self,
        writer: &Writer,
        wanted: &ConfigState,
        mode: WriteMode,
    ) -> Result<Written, WriteError> {
        self.write(writer, WHAT, mode, |state| {
            plan_documents(&self.compiler, state, wanted.documents())
        })
    }

    fn require_room(&self, wanted: &ConfigState) -> Result<(), WriteError> {
        require_room(self.known().documents(), wanted.documents()).map_err(WriteError::Plan)
    }

    fn adopt_history(
        &self,
        writer: &Writer,
        mut state: ConfigState,
    ) -> Result<Written, WriteError> {
        self.require_room(&state)?;
        self.compiler
            .load_state(&state, 0)
            .map_err(|errors| WriteError::Plan(PlanError::Wrong(errors)))?;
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
