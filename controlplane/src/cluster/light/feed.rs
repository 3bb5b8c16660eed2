//! Connects the node's own proxy to the mesh: its routes call service instances with the identity
//! `corelane/gateway`, and its mesh gateway is registered like an instance.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use documents::light_member::MemberName;
use raft::now_ms;
use raft::peer::NodeKey;

use super::catalog::Sent;
use super::server::LightServer;
use super::state::Registration;
use crate::cluster::DataPlane;
use crate::cluster::member::lock;
use crate::mesh::{Credentials, Instance, Requested, Snapshot, View};

/// How often the node's mesh certificate is checked, and its gateway's lease renewed.
const INTERVAL: Duration = Duration::from_secs(1);

impl LightServer {
    /// Passes each new snapshot of the mesh's services, and each new mesh certificate, to the data
    /// plane.
    pub(super) async fn feed(&self, data_plane: &dyn DataPlane) {
        let (name, mut catalogs) = (MemberName::gateway(), self.catalog.subscribe());
        let (mut view, mut sent) = (View::default(), Sent::default());
        let (mut credentials, mut has_changed) = (None::<Arc<Credentials>>, false);
        loop {
            let _ = tokio::time::timeout(INTERVAL, catalogs.changed()).await;
            let catalog = catalogs.borrow_and_update().clone();
            if catalog.mesh.is_unused() {
                continue;
            }
            has_changed |=
                view.apply(catalog.update((&name, &Requested::All), view.checksum, &mut sent));
            if credentials.as_ref().is_none_or(|it| it.is_due(&view.common, now_ms()))
                && let Some(renewed) = self.certify_gateway().await
            {
                (credentials, has_changed) = (Some(Arc::new(renewed)), true);
            }
            if let Some(credentials) = credentials.clone().filter(|_| has_changed) {
                data_plane.update_mesh(Arc::new(Snapshot { view: view.clone(), credentials }));
                has_changed = false;
            }
        }
    }

    async fn certify_gateway(&self) -> Option<Credentials> {
        let (private, public) = NodeKey::create().ok()?.to_pem();
        let signed = self.member.certify_service(&MemberName::gateway(), public).await.ok()?;
        Some(Credentials::new(private, signed, now_ms()))
    }

    /// Keeps this node's mesh gateway registered, so that it is advertised to other clusters.
    pub(super) async fn register_gateway(&self, listen: SocketAddr) {
        let (service, id) = (MemberName::gateway(), self.member.instance);
        loop {
            self.registrar.renew(id);
            if let Some(address) = self.gateway_address(listen).await {
                let instance = Some(Instance::ready(address, BTreeMap::new()));
                let mesh = self.member.replicated.borrow().mesh.clone();
                if !mesh.is_unused() && mesh.instance(&service, id) != instance.as_ref() {
                    self.registrar.register(Registration::new(service.clone(), id, instance));
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// The advertised address of the mesh gateway. A gateway that listens on all interfaces is
    /// advertised with the host of the node's peer address.
    async fn gateway_address(&self, listen: SocketAddr) -> Option<SocketAddr> {
        if !listen.ip().is_unspecified() {
            return Some(listen);
        }
        let listed = self.member.group.status().members.remove(&self.member.id());
        let peer = listed.unwrap_or_else(|| lock(&self.member.saved).address.clone());
        let resolved = tokio::net::lookup_host(peer).await.ok()?.min_by_key(SocketAddr::is_ipv6)?;
        Some(SocketAddr::new(resolved.ip(), listen.port()))
    }
}
