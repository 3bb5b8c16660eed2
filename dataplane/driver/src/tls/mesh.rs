//! Mutual TLS between sidecars. Each CA is trusted only for the SPIFFE IDs of its own trust domain.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use super::resumption::ExpiringTickets;
use super::{
    Identity, InnerProtocol, ServerConfigs, ServerIdentity, Tickets, UpstreamTls, authorities,
    identities, provider,
};
use crate::driver::Security;

/// A trust domain and its CA certificates in PEM.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TrustBundle {
    /// The trust domain's name, which is the host part of its SPIFFE IDs.
    pub domain: String,
    /// The CA certificates that may sign the trust domain's SPIFFE IDs, in PEM.
    pub authorities: String,
}

/// Why TLS cannot be set up for the mesh.
#[derive(Debug, thiserror::Error)]
#[error("cannot set up mutual TLS: {0}")]
pub struct MeshTlsError(String);

fn failed(error: impl std::fmt::Display) -> MeshTlsError {
    MeshTlsError(error.to_string())
}

impl TrustBundle {
    /// Builds the TLS client settings for calling a service that has one of the given SPIFFE IDs,
    /// under the given server name.
    ///
    /// # Errors
    /// If the CA certificates or the name are malformed.
    pub fn client(
        &self,
        own: &Identity,
        server_name: String,
        spiffe_ids: Vec<String>,
    ) -> Result<UpstreamTls, MeshTlsError> {
        let roots = authorities(self.authorities.as_bytes()).map_err(failed)?;
        // Without the CAs in the identity, connections and health outlive a rotation.
        let identity =
            ServerIdentity { name: Some(server_name), alternatives: spiffe_ids, authorities: None };
        let mut tls = UpstreamTls::new(identity, roots, Some(own)).map_err(failed)?;
        Arc::make_mut(&mut tls.0).is_mesh = true;
        Ok(tls)
    }
}

impl UpstreamTls {
    /// The TLS client parameters of a tunnel to `peer` that uses `server_name` for SNI; `None` if
    /// that name is malformed.
    pub fn for_tunnel(&self, peer: SocketAddr, server_name: String) -> Option<Security> {
        let (config, name) = (self.0.tcp.clone(), server_name.try_into().ok()?);
        Some(Security::Client { config, name, peer, preface: Vec::new() })
    }
}

/// Settings of a sidecar's inbound port: TLS 1.3, with a client certificate of one of the domains.
///
/// # Errors
/// If CA certificates are malformed.
pub fn mesh_server_config(
    own: &Identity,
    (local, remotes): (&TrustBundle, &[TrustBundle]),
    within: InnerProtocol,
) -> Result<Arc<ServerConfigs>, MeshTlsError> {
    let verifier = |bundle: &TrustBundle| {
        let roots = authorities(bundle.authorities.as_bytes()).map_err(failed)?;
        WebPkiClientVerifier::builder_with_provider(roots, provider()).build().map_err(failed)
    };
    // A remote cluster with malformed CAs must not stop local callers.
    let remotes = remotes.iter().filter_map(|it| Some((it.domain.clone(), verifier(it).ok()?)));
    let local = (local.domain.clone(), verifier(local)?);
    let verifier =
        DomainVerifier { local: local.0.clone(), domains: remotes.chain([local]).collect() };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(failed)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified.clone())));
    if within == InnerProtocol::Http {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    // New ticket keys, so that no session outlives the trust that admitted it.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ticketer = Arc::new(ExpiringTickets::new(&Tickets::new().map_err(failed)?, None));
    config.send_tls13_tickets = 1;
    let is_relayed = within == InnerProtocol::Relayed;
    Ok(Arc::new(ServerConfigs::new(&[], is_relayed, |_| Ok(config.clone())).map_err(failed)?))
}

/// Verifies a client with the CAs of the trust domain that its certificate claims.
#[derive(Debug)]
struct DomainVerifier {
    local: String,
    domains: HashMap<String, Arc<dyn ClientCertVerifier>>,
}

/// The SPIFFE trust domain that a certificate claims in its subject alternative `names`. Only a
/// certificate of the `local` domain may have names besides its SPIFFE ID, because an AccessPolicy
/// accepts a match on any name.
fn claimed_domain<'a>(names: &'a [Box<str>], local: &str) -> Option<&'a str> {
    let mut ids = names.iter().filter_map(|name| name.strip_prefix("spiffe://"));
    let id = ids.next().filter(|_| ids.next().is_none())?;
    let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte));
    let (domain, _) = id.split_once('/').filter(|_| is_plain)?;
    (names.len() == 1 || domain == local).then_some(domain)
}

impl ClientCertVerifier for DomainVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let names: Vec<_> = identities(certificate).collect();
        let verifier = claimed_domain(&names, &self.local).and_then(|it| self.domains.get(it));
        verifier.ok_or(CertificateError::UnknownIssuer)?.verify_client_cert(certificate, chain, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("the mesh needs TLS 1.3".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::claimed_domain;

    #[test]
    fn a_remote_certificate_has_one_name() {
        let domain = |names: &[&str]| {
            let names: Vec<Box<str>> = names.iter().map(|name| (*name).into()).collect();
            claimed_domain(&names, "here").map(str::to_owned)
        };
        assert_eq!(domain(&["spiffe://there/ns/a/sa/b"]).as_deref(), Some("there"));
        assert_eq!(domain(&["shop.test", "spiffe://here/ns/a/sa/b"]).as_deref(), Some("here"));
        assert_eq!(domain(&["spiffe://there/ns/a/sa/b", "spiffe://here/ns/a/sa/b"]), None);
        assert_eq!(domain(&["spiffe://there/ns/a/sa/b", "shop.test"]), None);
        assert_eq!(domain(&["spiffe://there/a\r\nX-Admin: 1"]), None);
        assert_eq!(domain(&["shop.test"]), None);
    }
}
