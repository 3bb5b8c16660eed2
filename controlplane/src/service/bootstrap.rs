//! Automatic cluster formation: peer discovery at startup, and the initial configuration.

use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use documents::configuration::Writer;

use super::{ControlPlane, WriteError};
use crate::api::ApplyRequest;
use crate::cluster::{Discovered, Discovery};

/// The author of the first revision.
const AUTHOR: &str = "--initial-config";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl ControlPlane {
    /// Opens the peer port, and waits until this node has joined a cluster or may bootstrap one.
    pub(super) fn discover(
        &self,
        discovery: &Discovery,
        directory: &Path,
    ) -> Result<(Discovered, TcpListener), String> {
        let (listener, has_configuration) = (self.listen()?, self.known().revision() > 0);
        let discovered =
            discovery.run(directory, &self.peer.applicant(&listener), has_configuration);
        Ok((discovered.map_err(|error| format!("--initial-peers: {error}"))?, listener))
    }

    /// Starts admitting nodes that have the cluster secret, and applies `--initial-config` unless
    /// the cluster already has a configuration.
    pub(super) fn follow_discovery(self: &Arc<Self>) -> Result<(), String> {
        let (Some(discovery), Some(cluster)) = (&self.peer.discovery, self.cluster.get()) else {
            return Ok(());
        };
        cluster.enable_discovery(discovery);
        if self.peer.initial_config.is_empty() || self.known().revision() > 0 {
            return Ok(());
        }
        let plane = Arc::downgrade(self);
        let thread = std::thread::Builder::new().name("initial-config".into());
        let spawned = thread.spawn(move || apply_initial_config(&plane));
        spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
    }

    /// Rejects a change that would become the first revision in place of `--initial-config`.
    pub(super) fn require_initial_config(&self, writer: &Writer) -> Result<(), WriteError> {
        if self.peer.initial_config.is_empty()
            || self.known().revision() > 0
            || writer.name == AUTHOR
        {
            return Ok(());
        }
        Err(WriteError::Unavailable(
            "the cluster has not applied --initial-config yet; try again".into(),
        ))
    }

    fn is_leader(&self) -> bool {
        let group = self.cluster.get().map(|cluster| cluster.config_group());
        group.is_some_and(|(node, group)| group.status().leader == Some(node))
    }
}

/// Applies `--initial-config` on the leader. Retries, since replication needs enough nodes and
/// voters first.
fn apply_initial_config(plane: &Weak<ControlPlane>) {
    let writer = Writer { name: AUTHOR.into(), from: "the leader".into() };
    let mut logged = String::new();
    while let Some(plane) = plane.upgrade().filter(|plane| plane.known().revision() == 0) {
        let request = ApplyRequest { files: plane.peer.initial_config.clone(), dry_run: false };
        if plane.is_leader()
            && let Err(error) = plane.apply(&writer, &request)
            && error.to_string() != logged
        {
            logged = error.to_string();
            tracing::info!("--initial-config is not applied yet: {logged}");
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}
