//! `cluster rotate --workload-ca`: changes the CA that signs for sidecars and programs.

use std::time::Duration;

use raft::peer::{Authority, ExternalCaFiles};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::features::Feature;
use super::issuers::Issuer;
use super::machine::Command;
use super::member::Member;
use super::rotation::{Rotation, RotationError};
use super::{Cluster, ClusterError};

/// The RPC number with which a member passes a [`WorkloadCa`] to the leader.
pub(super) const SET_WORKLOAD_CA: u8 = 84;

const WORKLOAD_CA: Feature = Feature { name: "--workload-ca", level: 6 };
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// The trust domain against which name constraints are checked before the cluster has one.
const PLACEHOLDER_DOMAIN: &str = "cluster.local";

/// Body of `POST /api/v1/cluster/workload-ca`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct WorkloadCaRequest {
    /// The CA that signs for sidecars and programs from now on.
    pub ca: WorkloadCa,
}

/// A CA for sidecars and programs.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum WorkloadCa {
    /// The CA of the nodes.
    Builtin,
    /// The user's own CA.
    External(ExternalCa),
}

/// The files of the user's own CA, in PEM.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExternalCa {
    /// The signing certificate, followed by further intermediates.
    pub certificate: String,
    /// The private key of the signing certificate.
    pub key: String,
    /// The roots that workloads trust.
    pub roots: String,
}

/// Hides the key from logs.
impl std::fmt::Debug for ExternalCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ExternalCa")
    }
}

/// Response of `POST /api/v1/cluster/workload-ca`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct WorkloadCaChange {
    /// Whether a rotation has begun, because the roots change. Otherwise the CA signs already.
    pub rotates: bool,
}

impl Member {
    /// Changes the CA of workloads. Call this on the leader.
    pub(super) async fn set_workload_ca(
        &self,
        ca: &WorkloadCa,
    ) -> Result<WorkloadCaChange, RotationError> {
        let status = self.group.status();
        if !self.leads(&status) {
            return Err(RotationError::NoLeader);
        }

        let authority = match ca {
            WorkloadCa::Builtin => None,
            WorkloadCa::External(ca) => Some(self.import_ca(ca)?),
        };
        self.require_feature(WORKLOAD_CA).await?;

        let current = self.workload_issuer();
        if let Some(authority) = &authority
            && let Some(issuer) = Issuer::of(authority)
            && current.is_some_and(|current| current.roots == issuer.roots)
        {
            let _changing = self.changing_ca.lock().await;
            self.add_keys(vec![authority.clone()], &status).await?;
            self.agree(&Command::ReplaceIssuer(issuer)).await?;
            return Ok(WorkloadCaChange { rotates: false });
        }

        self.rotate(&status, Rotation::WorkloadCa(authority)).await?;
        Ok(WorkloadCaChange { rotates: true })
    }

    fn import_ca(&self, ca: &ExternalCa) -> Result<Authority, RotationError> {
        let domain = self.replicated.borrow().mesh.trust_domain().to_owned();
        let domain = if domain.is_empty() { PLACEHOLDER_DOMAIN } else { domain.as_str() };

        let files =
            ExternalCaFiles { certificate: &ca.certificate, key: &ca.key, roots: &ca.roots };
        Ok(Authority::import(files, domain)?)
    }

    async fn set_workload_ca_through_leader(
        &self,
        ca: &WorkloadCa,
    ) -> Result<WorkloadCaChange, RotationError> {
        let status = self.group.status();
        let leader = status.leader.ok_or(RotationError::NoLeader)?;
        if leader == self.id() {
            return self.set_workload_ca(ca).await;
        }

        // An older leader would only say that it does not know the call.
        self.check_feature(WORKLOAD_CA).await?;

        let address = status.members.get(&leader).ok_or(RotationError::NoLeader)?;
        let changed = self.ask((leader, address), SET_WORKLOAD_CA, ca, FORWARD_TIMEOUT).await;
        changed.map_err(RotationError::Leader)
    }
}

impl Cluster {
    /// Changes the CA that signs for sidecars and programs.
    pub(crate) fn set_workload_ca(
        &self,
        ca: &WorkloadCa,
    ) -> Result<WorkloadCaChange, ClusterError> {
        let changed = self.runtime.block_on(self.member.set_workload_ca_through_leader(ca));
        changed.map_err(|error| ClusterError::Failed(error.to_string()))
    }
}
