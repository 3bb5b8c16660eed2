//! Ends the mesh connections of a trust domain that is no longer accepted. `tcp::mesh` does the same
//! for relays.
//!
//! Only the domain in the peer's certificate counts. Its chain is not verified again, since a
//! rotation of the CA or an expired certificate must end nothing.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};

use crate::active_config::ActiveConfig;
use crate::backend::target::Target;
use crate::error::ProxyError;
use crate::{Context, HttpProxy};

/// The SPIFFE trust domains with which a member of the mesh may have connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustDomains {
    /// The domain of this cluster.
    pub local: String,
    /// The domains of the RemoteClusters.
    pub remotes: Vec<String>,
    /// Whether the remote domains may also call, because the sidecar's Service is exported.
    pub is_exported: bool,
}

impl TrustDomains {
    /// Whether one of the `names` of a certificate is a SPIFFE ID of the local domain.
    pub(crate) fn is_local(&self, names: &[Box<str>]) -> bool {
        domain_in(names) == Some(&self.local)
    }

    fn accepts(&self, certificate: &[u8], includes_remotes: bool) -> bool {
        let names: Vec<_> = driver::tls::identities(certificate).collect();
        let is_remote = self.remotes.iter().any(|domain| domain_in(&names) == Some(domain));

        self.is_local(&names) || includes_remotes && is_remote
    }
}

fn domain_in(names: &[Box<str>]) -> Option<&str> {
    let id = names.iter().find_map(|name| name.strip_prefix("spiffe://"))?;
    id.split('/').next()
}

impl ActiveConfig {
    /// Whether a sidecar's client has a certificate of a domain that may not call. A handshake can
    /// outlast the trust with which it has begun, so each connection is also checked after it.
    pub(crate) fn distrusts_caller(&self, driver: &impl Driver, client: ConnKey) -> bool {
        let Some((trust, certificate)) = self.trust.as_ref().zip(driver.certificate(client)) else {
            return false;
        };
        !trust.accepts(certificate, trust.is_exported)
    }

    /// Whether the connection `key` to `target` leads into a domain that is not trusted.
    pub(crate) fn distrusts_callee(
        &self,
        driver: &impl Driver,
        key: ConnKey,
        target: &Target,
    ) -> bool {
        let Some(trust) = self.trust.as_ref().filter(|_| target.is_mesh) else { return false };

        match driver.certificate(key) {
            Some(certificate) => !trust.accepts(certificate, true),
            // The handshake is incomplete, and only a trusted domain has endpoints.
            None => self.is_removed(target),
        }
    }
}

/// Resets the connections of clients and to backends that the active configuration distrusts.
pub(crate) fn reset_distrusted<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    let served = proxy.served.get();

    let h1_clients = proxy.h1.clients.iter().map(|client| (client.key, &*client.peer));
    let clients = h1_clients.chain(proxy.h2.clients());
    let callers = clients
        .filter(|(key, peer)| peer.is_member() && served.distrusts_caller(cx.driver, *key))
        .map(|(key, _)| key);

    let h1_backends = proxy.h1.backends.iter().map(|backend| (backend.key, &backend.target));
    let backends = h1_backends.chain(proxy.h2.backends());
    let callees = backends
        .filter(|(key, target)| served.distrusts_callee(cx.driver, *key, target))
        .map(|(key, _)| key);

    for key in callers.chain(callees).collect::<Vec<_>>() {
        reset(proxy, cx, key);
    }
}

/// Resets one connection of a distrusted peer, and ends its exchanges.
pub(crate) fn reset<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>, key: ConnKey) {
    cx.driver.reset(key);

    if let Some(id) = proxy.tunnel_of_client(key) {
        proxy.reset_tunnel(cx, id, ProxyError::Denied);
    } else if proxy.h1.clients.has(key) {
        proxy.close_h1_client(cx, key, Some(ProxyError::Denied));
    } else if proxy.h2.has(key) {
        let error = match proxy.h2.is_client(key) {
            true => ProxyError::Denied,
            false => ProxyError::UpstreamReset,
        };
        proxy.close_h2(cx, key, error);
    } else {
        proxy.h1_backend_ended(cx, key, ProxyError::UpstreamReset);
    }
}
