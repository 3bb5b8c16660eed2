//! A node's copy of the ACME state: follows the cluster, writes the file and informs the data path.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use net::acme::{AcmeChange, AcmeState, AcmeStore, OrderError, unix_now};

use super::ServeState;
use crate::service::{ControlPlane, lock};

pub(super) struct Store {
    plane: Arc<ControlPlane>,
    /// The data directory. Cluster members also keep the ACME state file, so that they can start
    /// without a quorum.
    directory: Option<PathBuf>,
    serve: ServeState,
    copy: Mutex<LocalCopy>,
}

struct LocalCopy {
    state: Arc<AcmeState>,
    /// The cluster's ACME state as of its last merge into this node's copy.
    merged: Option<Arc<AcmeState>>,
    /// The ACME state that the data path currently serves.
    served: Option<Arc<AcmeState>>,
    /// The ACME state last written to the file.
    written: Arc<AcmeState>,
    has_write_failed: bool,
}

impl Store {
    pub(super) fn new(
        plane: Arc<ControlPlane>,
        directory: Option<PathBuf>,
        state: AcmeState,
        serve: ServeState,
    ) -> Self {
        let state = Arc::new(state);
        let written = state.clone();
        let copy =
            LocalCopy { state, merged: None, served: None, written, has_write_failed: false };
        Self { plane, directory, serve, copy: Mutex::new(copy) }
    }

    /// Merges the cluster's newest ACME state into this node's copy, and passes changes on to the
    /// state file and the data path.
    pub(super) fn refresh(&self) {
        let (copy, cluster) = (&mut *lock(&self.copy), self.plane.cluster.get());
        if let Some(newest) = cluster.map(|cluster| cluster.acme_state())
            && copy.merged.as_ref().is_none_or(|merged| !Arc::ptr_eq(merged, &newest))
        {
            copy.state = Arc::new(copy.state.merged_into(&newest, unix_now()));
            copy.merged = Some(newest);
        }
        self.write(copy);
        let is_served = copy.served.as_ref().is_some_and(|served| Arc::ptr_eq(served, &copy.state));
        if !is_served && (self.serve)(copy.state.clone()) {
            copy.served = Some(copy.state.clone());
            if let Some(cluster) = cluster {
                cluster.set_served_acme(copy.state.version);
            }
        }
    }

    /// Writes the ACME state file, unless only challenges have changed. A failed write is retried
    /// at each refresh.
    fn write(&self, copy: &mut LocalCopy) {
        let (old, new) = (&copy.written, &copy.state);
        let is_same = Arc::ptr_eq(old, new)
            || (&old.accounts, &old.certificates, &old.failures)
                == (&new.accounts, &new.certificates, &new.failures);
        let Some(directory) = self.directory.as_ref().filter(|_| !is_same) else {
            copy.written = copy.state.clone();
            return;
        };
        let _no_upgrade_meanwhile = lock(&self.plane.writing);
        if self.plane.require_unreleased().is_err() {
            return;
        }
        match new.write(directory) {
            Ok(()) => (copy.written, copy.has_write_failed) = (copy.state.clone(), false),
            Err(_) if copy.has_write_failed => {}
            Err(error) => {
                tracing::error!("--acme: certificates are served, but cannot be stored: {error}");
                copy.has_write_failed = true;
            }
        }
    }

    /// The ACME accounts and certificates that this node has and its cluster lacks, as changes to
    /// commit.
    pub(super) fn missing_in_cluster(&self) -> Vec<AcmeChange> {
        let Some(cluster) = self.plane.cluster.get() else { return Vec::new() };
        self.state().missing_in(&cluster.acme_state(), unix_now())
    }

    pub(super) fn leader_lacks_acme(&self) -> bool {
        self.plane.cluster.get().is_some_and(|cluster| cluster.leader_lacks_acme())
    }

    /// Applies a change to this node's copy alone.
    pub(super) fn apply_locally(&self, change: AcmeChange) {
        Arc::make_mut(&mut lock(&self.copy).state).apply(change);
        self.refresh();
    }
}

impl AcmeStore for Store {
    fn state(&self) -> Arc<AcmeState> {
        lock(&self.copy).state.clone()
    }

    fn commit(&self, change: AcmeChange) -> Result<(), OrderError> {
        let Some(cluster) = self.plane.cluster().map_err(OrderError::unavailable)? else {
            self.apply_locally(change);
            return Ok(());
        };
        let opens_challenge = matches!(change, AcmeChange::Challenge(_, Some(_)));
        cluster.commit_acme(change).map_err(OrderError::unavailable)?;
        self.refresh();
        if opens_challenge {
            cluster.wait_for_acme(cluster.acme_state().version);
        }
        Ok(())
    }

    fn is_leader(&self) -> bool {
        self.plane.cluster().is_ok_and(|cluster| cluster.is_none_or(|cluster| cluster.is_leader()))
    }
}
