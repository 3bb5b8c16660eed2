//! TLS to a backend whose certificate is not checked. It hides the traffic only from passive observers.

#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::{Identity, ServerIdentity, UpstreamSettings, UpstreamTls, provider};

impl UpstreamTls {
    /// Creates a configuration that accepts any certificate.
    ///
    /// # Errors
    /// A one-line message for the operator, if rustls rejects the settings.
    pub fn unverified() -> Result<Self, String> {
        Self::unverified_for(None, None)
    }

    /// Like [`Self::unverified`], with a server name for SNI and a client certificate.
    ///
    /// # Errors
    /// A one-line message for the operator, if the name is invalid.
    pub fn unverified_for(name: Option<String>, own: Option<&Identity>) -> Result<Self, String> {
        // No verifying configuration has an empty CA bundle, so they share no connections with this one.
        let identity =
            ServerIdentity { name, alternatives: Vec::new(), authorities: Some(Vec::new()) };
        Self::with_verifier(identity, own, &any_certificate())
    }

    /// Creates a configuration in which `verifier` alone judges certificates. The `authorities` of
    /// `identity` only keep its connections apart from those of other configurations.
    pub(super) fn with_verifier(
        identity: ServerIdentity,
        own: Option<&Identity>,
        verifier: &Arc<dyn ServerCertVerifier>,
    ) -> Result<Self, String> {
        let roots = Arc::new(RootCertStore::empty());
        let strict =
            Self::new(ServerIdentity { authorities: None, ..identity.clone() }, roots, own)?;

        let [http, http2, tcp] = [&strict.0.http, &strict.0.http2, &strict.0.tcp].map(|config| {
            let mut config = ClientConfig::clone(config);
            config.dangerous().set_certificate_verifier(verifier.clone());
            config.resumption = rustls::client::Resumption::default();
            Arc::new(config)
        });

        Ok(Self(Arc::new(UpstreamSettings { identity, http, http2, tcp, ..(*strict.0).clone() })))
    }

    /// The rustls client configuration without ALPN, for connections that are made outside the
    /// shards' event loops.
    pub fn without_alpn(&self) -> Arc<ClientConfig> {
        self.0.tcp.clone()
    }
}

/// Returns a verifier that accepts any certificate of a server.
pub fn any_certificate() -> Arc<dyn ServerCertVerifier> {
    Arc::new(AnyCertificate(provider().signature_verification_algorithms))
}

/// Does not check the handshake's signature either: an impostor could sign with a certificate of its
/// own, and the check would reject certificates that webpki cannot parse, such as X.509 v1.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
