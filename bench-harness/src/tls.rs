//! Client-side TLS configuration for the load generator.

use std::fmt::Debug;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

use dataplane::driver::Security;
use dataplane::tls::{RootCertStore, authorities, server_verifier};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme, StreamOwned,
};

use crate::target::{Scheme, Target};

/// Which server certificates to accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Certificates that chain to the system's roots or to those in an optional PEM file.
    Known(Option<PathBuf>),
    /// Accepts any server certificate.
    All,
}

/// A rustls client configuration and the expected server name. Clones share a session cache.
#[derive(Clone, Debug)]
pub(crate) struct ClientTls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl ClientTls {
    /// Creates the TLS configuration for `target`.
    ///
    /// # Errors
    /// Returns a one-line message if the configuration or the CA file is invalid.
    pub(crate) fn new(target: &Target, trust: &Trust, is_http2: bool) -> Result<Self, String> {
        let wrong = |error: &dyn std::fmt::Display| format!("TLS cannot be set up: {error}");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| wrong(&error))?;
        let builder = match trust {
            Trust::Known(file) => {
                builder.dangerous().with_custom_certificate_verifier(known(file.as_ref())?)
            }
            Trust::All => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider))),
        };
        let mut config = builder.with_no_client_auth();
        if target.scheme == Scheme::Http {
            config.alpn_protocols = vec![if is_http2 { "h2" } else { "http/1.1" }.into()];
        }
        let name = ServerName::try_from(target.host().to_owned()).map_err(|error| wrong(&error))?;
        Ok(Self { config: Arc::new(config), name })
    }

    /// Returns the TLS settings for a load connection to `peer`.
    pub(crate) fn security(&self, peer: SocketAddr) -> Security {
        Security::Client {
            config: self.config.clone(),
            name: self.name.clone(),
            peer,
            preface: Vec::new(),
        }
    }

    /// Wraps a blocking connection in TLS.
    pub(crate) fn wrap(
        &self,
        stream: TcpStream,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let tls = ClientConnection::new(self.config.clone(), self.name.clone());
        Ok(StreamOwned::new(tls.map_err(io::Error::other)?, stream))
    }
}

/// Appends a hint about `--cacert` and `--insecure` to certificate errors.
pub(crate) fn explain(error: io::Error) -> io::Error {
    match error.to_string() {
        text if text.contains("certificate") => io::Error::other(format!(
            "{text}; --cacert FILE adds a trusted CA, and --insecure skips verification"
        )),
        _ => error,
    }
}

fn known(file: Option<&PathBuf>) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    // Skip unreadable system certificates. If one was needed, the handshake fails.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let Some(file) = file else { return server_verifier(Arc::new(roots), None) };
    let wrong = |reason: String| format!("--cacert {}: {reason}", file.display());
    let pem = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
    roots.extend(authorities(&pem).map_err(wrong)?.roots.iter().cloned());
    server_verifier(Arc::new(roots), Some(&pem))
}

/// Accepts any certificate, but still verifies the handshake signature.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
