//! Certificates for workloads, from the cluster's authority.

use documents::configuration::Writer;

use super::{ControlPlane, WriteError};
use crate::cluster::{AuthorityList, CertificateRequest, Cluster, IssuedCertificate};

impl ControlPlane {
    /// Signs a certificate for a workload.
    pub(crate) fn issue(
        &self,
        writer: &Writer,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, WriteError> {
        let alone = || {
            let text = "this node is in no cluster, and has no certificate authority; `corelane \
                cluster token` makes it the first node of one";
            WriteError::Refused(text.into())
        };
        let cluster = self.cluster()?.ok_or_else(alone)?;
        let issued = cluster.issue(request).map_err(WriteError::Refused)?;
        self.record(cluster, writer, &format!("certificate issue {}", request.name))?;
        Ok(issued)
    }

    /// The CA bundle that workloads should trust. Empty without a cluster.
    pub(crate) fn authorities(&self) -> AuthorityList {
        let authorities = self.cluster.get().map_or_else(String::new, Cluster::authorities);
        AuthorityList { authorities }
    }
}
