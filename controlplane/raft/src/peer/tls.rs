//! What TLS needs of a node: who it is, whom it trusts, and how both are checked.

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

/// The SHA-256 of an authority's certificate.
pub type Fingerprint = [u8; 32];

/// Who a node is.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its number.
    pub node: NodeId,
    /// Certificates of the authorities that it trusts, DER.
    pub authorities: Vec<Vec<u8>>,
    /// Its own, DER.
    pub certificate: Vec<u8>,
    /// When that ends, in milliseconds since 1970.
    pub until_ms: u64,
    /// PKCS #8.
    pub key: Vec<u8>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity of node {}", self.node)
    }
}

/// Both sides of TLS for one node; none for one that is in no cluster yet. A renewed certificate
/// holds for new connections.
#[derive(Debug, Default)]
pub struct Endpoint {
    sides: RwLock<Option<Arc<Sides>>>,
    /// Where other nodes are. A long-lived [`super::Peer`] may have been made with an older address.
    addresses: RwLock<HashMap<NodeId, String>>,
    pub(super) link_handler: OnceLock<Arc<dyn LinkHandler>>,
    pub(super) light_handler: OnceLock<LightHandler>,
    pub(super) probe_responder: OnceLock<ProbeResponder>,
    is_closed: watch::Sender<bool>,
}

#[derive(Debug)]
pub(super) struct Sides {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

impl Endpoint {
    /// Is this node from here on, or has a renewed certificate.
    ///
    /// # Errors
    /// In words, when key and certificates do not fit; all stays as it was.
    pub fn identify(&self, identity: &Identity) -> Result<(), String> {
        let sides = sides(identity).map_err(|error| error.to_string())?;
        *self.sides.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(sides));
        Ok(())
    }

    /// Fails all further calls, and cancels the tasks of [`Self::until_closed`].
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

    /// New connections to this node go to this address.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let mut addresses = self.addresses.write().unwrap_or_else(PoisonError::into_inner);
        addresses.insert(node, address.into());
    }

    /// Where connections to a node go, if that was said.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Sets who gets the data links of the peer port. Only the first call counts.
    pub fn set_link_handler(&self, handler: Arc<dyn LinkHandler>) {
        let _ = self.link_handler.set(handler);
    }

    /// Sets who gets the connections of light members. Only the first call counts.
    pub fn set_light_handler(&self, handler: LightHandler) {
        let _ = self.light_handler.set(handler);
    }

    /// Sets who responds to probes. Only the first call counts.
    pub fn set_probe_responder(&self, responder: ProbeResponder) {
        let _ = self.probe_responder.set(responder);
    }

    /// The secret of the probe responder, if there is one.
    pub fn shared_secret(&self) -> Option<&SharedSecret> {
        self.probe_responder.get().map(|responder| &responder.secret)
    }

    /// The current settings for data links; `None` outside a cluster.
    pub fn link_tls(&self) -> Option<LinkTls> {
        let sides = self.sides().ok()?;
        Some(LinkTls { client: sides.client.clone(), server: sides.server.clone() })
    }

    pub(super) fn sides(&self) -> io::Result<Arc<Sides>> {
        let sides = self.sides.read().unwrap_or_else(PoisonError::into_inner).clone();
        sides.ok_or_else(|| io::Error::other("this node is in no cluster"))
    }
}

fn crypto() -> Arc<CryptoProvider> {
    Arc::new(provider::default_provider())
}

fn sides(identity: &Identity) -> Result<Sides, Error> {
    let mut roots = RootCertStore::empty();
    for authority in &identity.authorities {
        roots.add(authority.clone().into())?;
    }
    let roots = Arc::new(roots);
    // The authority goes with it, for who knows its fingerprint alone.
    let chain: Vec<CertificateDer<'static>> = std::iter::once(&identity.certificate)
        .chain(&identity.authorities)
        .map(|certificate| certificate.clone().into())
        .collect();
    let key = || PrivateKeyDer::Pkcs8(identity.key.clone().into());
    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto())
        .allow_unauthenticated() // who joins has no certificate yet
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
    Ok(Sides { client: Arc::new(client), server: Arc::new(server) })
}

/// What is known of a cluster before one belongs to it.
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

/// For a client without a certificate that knows the authority's fingerprint.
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
