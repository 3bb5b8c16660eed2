//! Checks and warnings for changes of `spec.cluster`.

use base::replica_map::{Acknowledge, ClusterSpec};
use documents::configuration::plan::PlanError;
use documents::configuration::{ConfigState, DocumentChange, Writer};

use super::{ControlPlane, WriteError};
use crate::api::Fault;
use crate::cluster::{ReplicationPlan, SwitchoverFailure, SwitchoverRequest, SwitchoverResult};
use crate::placement::{self, PairingChange, TopologyError};

pub(super) fn warning(text: &str) -> Fault {
    Fault { file: "Keyspace default".into(), line: 0, column: 0, text: text.into() }
}

/// A warning for cache replication settings (`spec.cluster`) that cannot survive the failure of one
/// node.
pub(super) fn advice(spec: ClusterSpec) -> Option<Fault> {
    (spec.replicas == 1 && spec.acknowledge == Acknowledge::Replicas).then(|| {
        warning(
            "with one replica and `acknowledge: replicas`, the cache stops when either node fails, until \
             that node is back or a spare has replaced it; use two replicas",
        )
    })
}

fn ends_replication(state: &ConfigState, changes: &[DocumentChange]) -> bool {
    placement::removes_spec(changes) && placement::spec_of(state).is_some()
}

/// A warning for changes that remove `spec.cluster`, which ends cache replication.
pub(super) fn split_warning(state: &ConfigState, changes: &[DocumentChange]) -> Option<Fault> {
    ends_replication(state, changes).then(|| {
        warning(
            "without spec.cluster the cache is no longer replicated: each node serves and changes \
             its own copy of the keys. To replicate again, all nodes but one must be empty",
        )
    })
}

/// Rejects a rollback that would end replication, because a second rollback could not undo that.
pub(super) fn check_rollback(
    state: &ConfigState,
    changes: &[DocumentChange],
    revision: u64,
) -> Result<(), PlanError> {
    if !ends_replication(state, changes) {
        return Ok(());
    }
    Err(PlanError::Conflict(format!(
        "revision {revision} has no spec.cluster, so this rollback would end replication and split \
         the cache into a separate copy on each node. If you want that, apply the Keyspace without \
         spec.cluster first"
    )))
}

impl ControlPlane {
    fn pairing_change(&self, changes: &[DocumentChange]) -> Option<PairingChange> {
        placement::pairing_change(self.cluster.get()?.pairing().as_ref(), changes)
    }

    /// A warning for changes that end the pairing, also in a cluster that has become the source.
    pub(super) fn unlink_warning(&self, changes: &[DocumentChange]) -> Option<Fault> {
        let PairingChange::Unlinks(peer) = self.pairing_change(changes)? else { return None };
        Some(warning(&format!(
            "without standbyOf this cluster is unlinked from {peer}, whatever their roles are: both \
             keep their keys and take writes, and neither has a standby"
        )))
    }

    /// Rejects a rollback that would end or begin a pairing. A second rollback could not undo that.
    pub(super) fn check_pairing_rollback(
        &self,
        changes: &[DocumentChange],
        revision: u64,
    ) -> Result<(), PlanError> {
        let effect = match self.pairing_change(changes) {
            None => return Ok(()),
            Some(PairingChange::Unlinks(peer)) => format!("unlink this cluster from {peer}"),
            Some(PairingChange::BecomesStandby(peer)) => {
                format!("replace this cluster's keys with those of {peer}")
            }
        };
        Err(PlanError::Conflict(format!(
            "revision {revision} has another standbyOf, so this rollback would {effect}. If you want \
             that, apply that Keyspace first"
        )))
    }

    /// Validates the effect of `changes` on `spec.cluster`. `spec` is its new value, if it changes.
    pub(super) fn plan_replication(
        &self,
        spec: Option<ClusterSpec>,
        state: &ConfigState,
        changes: &[DocumentChange],
    ) -> Result<ReplicationPlan, WriteError> {
        let cluster = self.cluster.get();
        let pairing = cluster.and_then(|it| it.pairing());
        let paired = placement::check_pairing(
            changes,
            pairing.as_ref(),
            cluster.is_some_and(|it| it.is_sharded()),
        );
        let planned = match spec {
            _ if paired.is_err() => paired.map(|()| ReplicationPlan::default()),
            Some(spec) => {
                self.cluster()?.ok_or_else(|| placement::lone_node_error(changes)).and_then(|it| {
                    it.plan_replication(spec, placement::changed_maxmemory(state, changes))
                })
            }
            None if placement::removes_spec(changes)
                && self.cluster.get().is_some_and(|it| it.is_sharded()) =>
            {
                Err(TopologyError::Sharded)
            }
            None => Ok(ReplicationPlan::default()),
        };
        planned
            .map_err(|error| WriteError::Refused(format!("Keyspace default: spec.cluster {error}")))
    }

    /// Makes this cluster the source of its pairing.
    pub(crate) fn switch_over(
        &self,
        writer: &Writer,
        request: &SwitchoverRequest,
    ) -> Result<SwitchoverResult, WriteError> {
        let cluster = self
            .cluster()?
            .ok_or_else(|| WriteError::Refused(SwitchoverFailure::NotAStandby.to_string()))?;
        let result = cluster.switch_over(*request)?;
        let what = if request.force { "cluster switchover --force" } else { "cluster switchover" };
        // The roles have changed, so the caller must get the result in any case.
        if let Err(error) = self.record(cluster, writer, what) {
            tracing::warn!(?error, "the audit log lacks a switchover");
        }
        Ok(result)
    }

    /// Waits until newly written cache replication settings (`spec.cluster`) are in effect, so that
    /// cache writes made after `apply` returns are replicated.
    pub(super) fn await_replication(&self, spec: ClusterSpec, moves_keys: bool) -> Option<Fault> {
        (!self.cluster.get()?.wait_for_replicas(spec, moves_keys)).then(|| {
            warning("not all replicas are in sync yet; `corelane status` shows their progress")
        })
    }
}
