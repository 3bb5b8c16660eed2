//! How the load speaks TLS: whom it trusts, and the name that it expects of the server.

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

/// Whose certificates are taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Those that the system trusts, and those of a file.
    Known(Option<PathBuf>),
    /// All of them.
    All,
}

/// See the module's text. Clones resume each other's sessions.
#[derive(Clone, Debug)]
pub(crate) struct ClientTls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl ClientTls {
    /// For a server whose URL says that it speaks TLS.
    ///
    /// # Errors
    /// One line that names the option that is wrong.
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

    /// For a connection of the load.
    pub(crate) fn security(&self, peer: SocketAddr) -> Security {
        Security::Client {
            config: self.config.clone(),
            name: self.name.clone(),
            peer,
            preface: Vec::new(),
        }
    }

    /// For a connection that blocks.
    pub(crate) fn wrap(
        &self,
        stream: TcpStream,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let tls = ClientConnection::new(self.config.clone(), self.name.clone());
        Ok(StreamOwned::new(tls.map_err(io::Error::other)?, stream))
    }
}

/// Adds what to do about a certificate that is not trusted.
pub(crate) fn explain(error: io::Error) -> io::Error {
    match error.to_string() {
        text if text.contains("certificate") => io::Error::other(format!(
            "{text}; --cacert FILE names who may vouch for it, and --insecure takes any"
        )),
        _ => error,
    }
}

fn known(file: Option<&PathBuf>) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    // What cannot be read there vouches for nobody, which the handshake will tell.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let Some(file) = file else { return server_verifier(Arc::new(roots), None) };
    let wrong = |why: String| format!("--cacert {}: {why}", file.display());
    let pem = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
    roots.extend(authorities(&pem).map_err(wrong)?.roots.iter().cloned());
    server_verifier(Arc::new(roots), Some(&pem))
}

/// Takes every certificate, but has the server prove that it is its own.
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
