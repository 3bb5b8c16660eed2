//! Checks and warnings for changes of `spec.cluster`.

use base::replica_map::{Acknowledge, ClusterSpec};
use documents::configuration::{ConfigState, DocumentChange, Writer};

use super::{ControlPlane, WriteError};
use crate::api::Fault;
use crate::cluster::verify::{VerifiedRange, VerifyFailure, VerifyRequest};
use crate::cluster::{ReplicationPlan, SwitchoverFailure, SwitchoverRequest, SwitchoverResult};
use crate::placement::{self, TopologyError};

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

impl ControlPlane {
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
        if !request.force {
            self.check_switchover()?;
        }

        let result = cluster.switch_over(*request)?;
        let what = if request.force { "cluster switchover --force" } else { "cluster switchover" };
        // The roles have changed, so the caller must get the result in any case.
        if let Err(error) = self.record(cluster, writer, what) {
            tracing::warn!(?error, "the audit log lacks a switchover");
        }
        Ok(result)
    }

    /// Compares the copies of a range of slots.
    pub(crate) fn verify(&self, request: &VerifyRequest) -> Result<VerifiedRange, WriteError> {
        let cluster = self.cluster()?.ok_or(VerifyFailure::NotReplicated);

        cluster.and_then(|cluster| cluster.verify(request)).map_err(|failure| match failure {
            VerifyFailure::Primary(..) => WriteError::Unavailable(failure.to_string()),
            _ => WriteError::Refused(failure.to_string()),
        })
    }

    /// Waits until newly written cache replication settings (`spec.cluster`) are in effect, so that
    /// cache writes made after `apply` returns are replicated.
    pub(super) fn await_replication(&self, spec: ClusterSpec, moves_keys: bool) -> Option<Fault> {
        (!self.cluster.get()?.wait_for_replicas(spec, moves_keys)).then(|| {
            warning("not all replicas are in sync yet; `corelane status` shows their progress")
        })
    }
}
