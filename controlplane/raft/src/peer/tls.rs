//! Mutual TLS between nodes: a node's identity, its trusted CAs and the rustls configurations.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use aws_lc_rs::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs as provider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{LightHandler, LinkHandler, LinkTls, ProbeResponder, SharedSecret};
use crate::NodeId;

/// The SHA-256 of a CA certificate.
pub type Fingerprint = [u8; 32];

/// A node's certificate, private key and trusted CAs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node's ID in its cluster.
    pub node: NodeId,
    /// The trusted CA certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// The node's certificate, in DER.
    pub certificate: Vec<u8>,
    /// The certificate's expiry, in Unix milliseconds.
    pub until_ms: u64,
    /// The private key, in PKCS #8.
    pub key: Vec<u8>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity of node {}", self.node)
    }
}

/// A node's TLS configurations and peer addresses, shared by all its connections. A renewed
/// certificate applies to new connections.
#[derive(Debug, Default)]
pub struct Endpoint {
    sides: RwLock<Option<Arc<PeerTlsConfigs>>>,
    /// The current address of each node. A long-lived [`super::Peer`] may hold an older one.
    addresses: RwLock<HashMap<NodeId, String>>,
    pub(super) link_handler: OnceLock<Arc<dyn LinkHandler>>,
    pub(super) light_handler: OnceLock<LightHandler>,
    pub(super) probe_responder: OnceLock<ProbeResponder>,
    is_closed: watch::Sender<bool>,
}

#[derive(Debug)]
pub(super) struct PeerTlsConfigs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

impl Endpoint {
    /// Sets or renews this node's identity.
    ///
    /// # Errors
    /// If the key and certificates do not match. The previous identity stays in use.
    pub fn identify(&self, identity: &Identity) -> Result<(), String> {
        let sides = sides(identity).map_err(|error| error.to_string())?;
        *self.sides.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(sides));
        Ok(())
    }

    /// Makes all further RPCs to other nodes fail, and cancels the tasks run by
    /// [`Self::until_closed`].
    pub fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Runs `task` until it ends or the endpoint is closed.
    pub fn until_closed<F: Future>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let (mut is_closed, task) = (self.is_closed.subscribe(), Box::pin(task));
        async move {
            tokio::select! {
                biased;
                true = async { is_closed.wait_for(|it| *it).await.is_ok() } => {}
                _ = task => {}
            }
        }
    }

    /// Sets the address for new connections to `node`.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let mut addresses = self.addresses.write().unwrap_or_else(PoisonError::into_inner);
        addresses.insert(node, address.into());
    }

    /// The address set by [`Self::set_address`], if any.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Sets the handler for other nodes' data plane connections to the peer port. Only the first
    /// call has an effect.
    pub fn set_link_handler(&self, handler: Arc<dyn LinkHandler>) {
        let _ = self.link_handler.set(handler);
    }

    /// Sets the handler for connections from workers and sidecars. Only the first call has an
    /// effect.
    pub fn set_light_handler(&self, handler: LightHandler) {
        let _ = self.light_handler.set(handler);
    }

    /// Sets the responder for discovery probes. Only the first call has an effect.
    pub fn set_probe_responder(&self, responder: ProbeResponder) {
        let _ = self.probe_responder.set(responder);
    }

    /// The cluster secret that authenticates discovery probes, if discovery is enabled.
    pub fn shared_secret(&self) -> Option<&SharedSecret> {
        self.probe_responder.get().map(|responder| &responder.secret)
    }

    /// The current TLS settings for data plane connections between nodes; `None` outside a cluster.
    pub fn link_tls(&self) -> Option<LinkTls> {
        let sides = self.sides().ok()?;
        Some(LinkTls { client: sides.client.clone(), server: sides.server.clone() })
    }

    pub(super) fn sides(&self) -> io::Result<Arc<PeerTlsConfigs>> {
        let sides = self.sides.read().unwrap_or_else(PoisonError::into_inner).clone();
        sides.ok_or_else(|| io::Error::other("this node is in no cluster"))
    }
}

fn crypto() -> Arc<CryptoProvider> {
    Arc::new(provider::default_provider())
}

fn sides(identity: &Identity) -> Result<PeerTlsConfigs, Error> {
    let mut roots = RootCertStore::empty();
    for authority in &identity.authorities {
        roots.add(authority.clone().into())?;
    }
    let roots = Arc::new(roots);
    // The chain includes the CA, for joining nodes that know only its fingerprint.
    let chain: Vec<CertificateDer<'static>> = std::iter::once(&identity.certificate)
        .chain(&identity.authorities)
        .map(|certificate| certificate.clone().into())
        .collect();
    let key = || PrivateKeyDer::Pkcs8(identity.key.clone().into());
    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto())
        .allow_unauthenticated() // a joining node has no certificate yet
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let server = ServerConfig::builder_with_provider(crypto())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain.clone(), key())?;
    let client = ClientConfig::builder_with_provider(crypto())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key())?;
    Ok(PeerTlsConfigs { client: Arc::new(client), server: Arc::new(server) })
}

/// A rustls verifier that accepts servers whose CA has the pinned fingerprint. Used by clients that
/// are not cluster members, and so lack the CA certificate.
#[derive(Debug)]
struct PinnedAuthority {
    fingerprint: Fingerprint,
    crypto: Arc<CryptoProvider>,
}

/// The SHA-256 of a DER certificate.
pub fn fingerprint(certificate: &[u8]) -> Fingerprint {
    let mut sum = [0; 32];
    sum.copy_from_slice(digest(&SHA256, certificate).as_ref());
    sum
}

/// A client configuration without a certificate that trusts only the CA with `fingerprint`.
pub(super) fn pinned(fingerprint: Fingerprint) -> Result<Arc<ClientConfig>, Error> {
    let verifier = PinnedAuthority { fingerprint, crypto: crypto() };
    let client = ClientConfig::builder_with_provider(crypto())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(Arc::new(client))
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = others.iter().find(|other| fingerprint(other) == self.fingerprint);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots.into(), self.crypto.clone());
        let verifier = verifier.build().map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(certificate, &[], name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.3 alone is spoken here".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.crypto.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.crypto.signature_verification_algorithms.supported_schemes()
    }
}
