//! Tokens and instances of workers and sidecars, for the admin API.

use std::sync::Arc;

use documents::configuration::Writer;
use documents::light_member::Right;

use super::{ControlPlane, WriteError};
use crate::api::Invitation;
use crate::cluster::{
    Cluster, ExportRequest, InstanceList, RevokeRequest, RevokeTokenRequest, RoleError,
    RoleTokenRequest, TokenList,
};

impl From<RoleError> for WriteError {
    fn from(error: RoleError) -> Self {
        match error {
            RoleError::Cluster(error) => error.into(),
            error => Self::Refused(error.to_string()),
        }
    }
}

fn flags(rights: &[Right]) -> String {
    rights.iter().map(|right| format!(" --share {right}")).collect()
}

impl ControlPlane {
    /// Creates a join token for a worker or sidecar. The first token turns a single node into a
    /// cluster.
    pub(crate) fn invite_light_member(
        self: &Arc<Self>,
        writer: &Writer,
        request: &RoleTokenRequest,
    ) -> Result<Invitation, WriteError> {
        let cluster = self.cluster_or_bootstrap()?;
        let trust_domain = request.trust_domain.clone().or_else(|| self.peer.trust_domain.clone());
        let join = cluster.role_token(&RoleTokenRequest { trust_domain, ..request.clone() })?;
        let what = format!("cluster token for {} {}", request.role, request.name);
        self.record(cluster, writer, &what)?;
        Ok(self.invitation(join))
    }

    pub(crate) fn revoke(
        &self,
        writer: &Writer,
        request: &RevokeRequest,
    ) -> Result<(), WriteError> {
        let cluster = self.cluster()?.ok_or(RoleError::UnknownName(request.name.clone()))?;
        if request.share.is_empty() {
            cluster.revoke(&request.name)?;
        }
        request.share.iter().try_for_each(|right| cluster.revoke_right(&request.name, *right))?;
        self.record(
            cluster,
            writer,
            &format!("cluster revoke {}{}", request.name, flags(&request.share)),
        )
    }

    pub(crate) fn tokens(&self) -> TokenList {
        self.cluster.get().map(Cluster::tokens).unwrap_or_default()
    }

    pub(crate) fn revoke_token(
        &self,
        writer: &Writer,
        request: &RevokeTokenRequest,
    ) -> Result<(), WriteError> {
        let cluster = self.cluster()?.ok_or_else(|| RoleError::UnknownId(request.id.clone()))?;

        cluster.revoke_token(&request.id)?;
        self.record(cluster, writer, &format!("cluster revoke --id {}", request.id))
    }

    /// Returns the RemoteCluster document that other clusters apply to connect to this one. The
    /// first call turns a standalone node into a cluster.
    pub(crate) fn export(
        self: &Arc<Self>,
        writer: &Writer,
        request: &ExportRequest,
    ) -> Result<serde_json::Value, WriteError> {
        let cluster = self.cluster_or_bootstrap()?;
        let document =
            cluster.export(&request.name, &request.share, self.peer.trust_domain.clone())?;
        self.record(
            cluster,
            writer,
            &format!("cluster export {}{}", request.name, flags(&request.share)),
        )?;
        Ok(document)
    }

    /// The state of each RemoteCluster, if this node is the leader.
    pub(crate) fn linked_clusters(&self) -> Vec<crate::cluster::LinkedCluster> {
        self.cluster.get().map(Cluster::linked_clusters).unwrap_or_default()
    }

    pub(crate) fn instances(&self) -> InstanceList {
        let injected = self.service_graph.get().map(|graph| graph.instances());
        injected.or_else(|| self.cluster.get().map(Cluster::instances)).unwrap_or_default()
    }
}
