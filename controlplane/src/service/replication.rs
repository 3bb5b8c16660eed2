//! What a change of `spec.cluster` needs before it is written, and what it warns of.

use base::replica_map::{Acknowledge, ClusterSpec, ReplicaSet};

use super::{ControlPlane, WriteError};
use crate::api::Fault;
use crate::placement::TopologyError;

pub(super) fn warning(text: &str) -> Fault {
    Fault { file: "Keyspace default".into(), line: 0, column: 0, text: text.into() }
}

/// What a user may not expect of a spec.
pub(super) fn advice(spec: ClusterSpec) -> Option<Fault> {
    (spec.replicas == 1 && spec.acknowledge == Acknowledge::Replicas).then(|| {
        warning(
            "with one replica and `acknowledge: replicas`, the cache stops when either node fails, until \
             that node is back or a spare has replaced it; use two replicas",
        )
    })
}

impl ControlPlane {
    /// Checks a new or changed spec against the cluster. Returns the first set of a new map.
    pub(super) fn plan_replication(
        &self,
        spec: ClusterSpec,
    ) -> Result<Option<ReplicaSet>, WriteError> {
        let planned =
            self.cluster()?.ok_or(TopologyError::Alone).and_then(|it| it.plan_replication(spec));
        planned
            .map_err(|error| WriteError::Refused(format!("Keyspace default: spec.cluster {error}")))
    }

    /// Waits until a written spec is in effect, so that writes after `apply` are protected.
    pub(super) fn await_replication(&self, spec: ClusterSpec) -> Option<Fault> {
        (!self.cluster.get()?.wait_for_replicas(spec)).then(|| {
            warning("not all replicas are in sync yet; `corelane status` shows their progress")
        })
    }
}
