//! Builds and caches a sidecar's mutual TLS settings for one certificate and one set of CAs, so
//! that sessions can be resumed.

use std::collections::HashMap;
use std::sync::Arc;

use controlplane::mesh::{Credentials, MeshBackend, Snapshot};
use documents::light_member::MemberName;
use driver::tls::{
    Identity, IdentityError, InnerProtocol, MeshTlsError, ServerConfigs, TrustBundle, UpstreamTls,
    mesh_server_config,
};
use proxy::{EndpointGroup, TrustDomains, pod_server_name};

/// Error building TLS settings from a mesh snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("cannot use the service's certificate: {0}")]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Settings(#[from] MeshTlsError),
}

/// Cached mutual TLS settings of a sidecar.
pub(crate) struct MeshTls {
    credentials: Arc<Credentials>,
    identity: Identity,
    /// The trust bundle of the local trust domain, followed by the bundles of other clusters.
    bundles: Vec<TrustBundle>,
    /// TLS client settings, keyed by server name and expected SPIFFE IDs.
    clients: HashMap<(String, Vec<String>), UpstreamTls>,
    /// TLS client settings for direct connections to pods, keyed by pod identity and port.
    pod_clients: HashMap<(MemberName, u16), UpstreamTls>,
    /// TLS server configurations, keyed by whether the port speaks HTTP and whether its Service is
    /// exported to other clusters.
    servers: HashMap<(bool, bool), Arc<ServerConfigs>>,
}

impl MeshTls {
    /// Rebuilds the TLS settings in `current` if the certificate or CAs have changed. Returns the
    /// settings, and whether they are new.
    pub(crate) fn follow<'a>(
        current: &'a mut Option<Self>,
        Snapshot { view, credentials }: &Snapshot,
    ) -> Result<(&'a mut Self, bool), TlsError> {
        let common = &view.common;
        let remotes = common.remotes.values().map(|it| (&it.trust_domain, &it.authorities));
        let bundles: Vec<_> = [(&common.trust_domain, &common.authorities)]
            .into_iter()
            .chain(remotes)
            .map(|(domain, pem)| TrustBundle { domain: domain.clone(), authorities: pem.clone() })
            .collect();
        if let Some(same) =
            current.take_if(|it| it.credentials == *credentials && it.bundles == bundles)
        {
            return Ok((current.insert(same), false));
        }
        let identity =
            Identity::from_pem(credentials.certificate.as_bytes(), credentials.key.as_bytes())?;
        let (credentials, (clients, pod_clients, servers)) =
            (credentials.clone(), Default::default());
        Ok((
            current.insert(Self { credentials, identity, bundles, clients, pod_clients, servers }),
            true,
        ))
    }

    /// When the certificate expires, in Unix seconds.
    pub(crate) fn expiry(&self) -> u64 {
        self.identity.validity().not_after
    }

    /// Returns the TLS server configuration of an inbound port. Only an exported Service accepts
    /// callers from other clusters.
    pub(crate) fn server(
        &mut self,
        is_http: bool,
        is_exported: bool,
    ) -> Result<Arc<ServerConfigs>, TlsError> {
        if let Some(known) = self.servers.get(&(is_http, is_exported)) {
            return Ok(known.clone());
        }
        let within = if is_http { InnerProtocol::Http } else { InnerProtocol::Relayed };
        let remotes = if is_exported { &self.bundles[1..] } else { &[] };
        let config = mesh_server_config(&self.identity, (&self.bundles[0], remotes), within)?;
        self.servers.insert((is_http, is_exported), config.clone());
        Ok(config)
    }

    /// Returns the TLS client settings for connecting to a port of a pod that must prove
    /// `identity`.
    pub(crate) fn pod_client(
        &mut self,
        identity: &MemberName,
        port: u16,
    ) -> Result<UpstreamTls, TlsError> {
        let (key, local) = ((identity.clone(), port), &self.bundles[0]);
        if let Some(known) = self.pod_clients.get(&key) {
            return Ok(known.clone());
        }
        let (name, id) = (pod_server_name(port, &local.domain), identity.spiffe_id(&local.domain));
        let tls = local.client(&self.identity, name, vec![id])?;
        self.pod_clients.insert(key, tls.clone());
        Ok(tls)
    }

    /// Returns the endpoints of the given backends, each with the identity that it must prove.
    pub(crate) fn endpoints(
        &mut self,
        backends: &[MeshBackend],
    ) -> HashMap<String, Vec<EndpointGroup>> {
        let local = self.bundles[0].domain.clone();
        let old = std::mem::take(&mut self.clients);
        let mut group = |backend: &MeshBackend, domain: &str, addresses: &[_]| {
            let name = backend.service.server_name(backend.port, domain);
            let key = (name.clone(), backend.spiffe_ids(domain));
            let create = || {
                let bundle = self.bundles.iter().find(|bundle| bundle.domain == domain)?;
                let tls = bundle.client(&self.identity, name.clone(), key.1.clone());
                tls.inspect_err(|error| tracing::warn!("{name}: {error}")).ok()
            };
            let tls = old.get(&key).or(self.clients.get(&key)).cloned().or_else(create);
            self.clients.extend(tls.clone().map(|tls| (key, tls)));
            // Without settings the group is empty: it must never be called in the clear.
            let addresses = if tls.is_some() { addresses.to_vec() } else { Vec::new() };
            EndpointGroup { addresses, tls, is_remote: domain != local, ..EndpointGroup::default() }
        };
        let groups = |backend: &MeshBackend| {
            let instances = backend.instances.as_ref().map(|it| group(backend, &local, it));
            let reserves = (1..).zip(&backend.reserves).map(|(tier, reserve)| EndpointGroup {
                tier,
                ..group(backend, &reserve.trust_domain, &reserve.addresses)
            });
            (backend.service.backend(backend.port), instances.into_iter().chain(reserves).collect())
        };
        backends.iter().map(groups).collect()
    }

    /// The domains of the trust bundles. Only an exported Service accepts callers from other clusters.
    pub(crate) fn trust(&self, is_exported: bool) -> Arc<TrustDomains> {
        let local = self.bundles[0].domain.clone();
        let remotes = self.bundles[1..].iter().map(|bundle| bundle.domain.clone()).collect();
        Arc::new(TrustDomains { local, remotes, is_exported })
    }
}
