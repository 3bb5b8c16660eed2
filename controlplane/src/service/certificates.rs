//! Certificates for workloads, from the cluster's authority.

use documents::configuration::Writer;

use super::{ControlPlane, WriteError};
use crate::cluster::{
    AuthorityList, CaExpiry, CertificateRequest, Cluster, IssuedCertificate, WorkloadCa,
    WorkloadCaChange, WorkloadCaRequest,
};

fn alone() -> WriteError {
    let text = "this node is in no cluster, and has no certificate authority; `corelane \
        cluster token` makes it the first node of one";
    WriteError::Refused(text.into())
}

impl ControlPlane {
    /// Signs a certificate for a workload.
    pub(crate) fn issue(
        &self,
        writer: &Writer,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, WriteError> {
        let cluster = self.cluster()?.ok_or_else(alone)?;
        let issued = cluster.issue(request).map_err(WriteError::Refused)?;
        self.record(cluster, writer, &format!("certificate issue {}", request.name))?;
        Ok(issued)
    }

    /// Changes the CA that signs for sidecars and programs.
    pub(crate) fn set_workload_ca(
        &self,
        writer: &Writer,
        request: &WorkloadCaRequest,
    ) -> Result<WorkloadCaChange, WriteError> {
        let cluster = self.cluster()?.ok_or_else(alone)?;
        let change = cluster.set_workload_ca(&request.ca)?;

        let what = match request.ca {
            WorkloadCa::Builtin => "cluster rotate --builtin-workload-ca",
            WorkloadCa::External(_) => "cluster rotate --workload-ca",
        };
        self.record(cluster, writer, what)?;
        Ok(change)
    }

    /// The expiry of the CAs that sign. Empty without a cluster.
    pub fn ca_expiries(&self) -> Vec<CaExpiry> {
        self.cluster.get().map_or_else(Vec::new, Cluster::ca_expiries)
    }

    /// The CA bundle that workloads should trust. Empty without a cluster.
    pub(crate) fn authorities(&self) -> AuthorityList {
        let authorities = self.cluster.get().map_or_else(String::new, Cluster::authorities);
        AuthorityList { authorities }
    }
}
