//! Verifies a server's certificate chain and name.

#![forbid(unsafe_code)]

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
};

use super::resumption::BackendSessions;
use super::{certificates, has_name, provider};

/// Accepts a server whose certificate chains to `roots` or is itself in the PEM bundle `own`, which
/// allows self-signed certificates. The name and the validity period are always checked.
///
/// # Errors
/// If `own` is not valid PEM.
pub fn server_verifier(
    roots: Arc<RootCertStore>,
    own: Option<&[u8]>,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    Ok(Arc::new(KnownServers::new(roots, own, &[])?))
}

/// The server certificate verifier that [`server_verifier`] returns: checks a server's chain and
/// name.
#[derive(Debug)]
pub(super) struct KnownServers {
    roots: Arc<RootCertStore>,
    own: Vec<CertificateDer<'static>>,
    /// Accepted subject alternative names. If not empty, the certificate must match one of them
    /// instead of the server name.
    alternatives: Vec<Alternative>,
    provider: Arc<CryptoProvider>,
    /// The session cache, which is notified of the expiry of each accepted certificate.
    pub(super) sessions: Arc<BackendSessions>,
}

#[derive(Debug)]
enum Alternative {
    Host(ServerName<'static>),
    /// A URI such as a SPIFFE ID, compared byte for byte (github.com/spiffe/spiffe,
    /// standards/X509-SVID.md).
    Uri(String),
}

/// The error for a server certificate that matches none of the accepted subject alternative names.
/// Holds those names.
#[derive(Debug)]
struct OtherNames(String);

impl fmt::Display for OtherNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not for {}", self.0)
    }
}

impl std::error::Error for OtherNames {}

impl KnownServers {
    /// Creates a verifier like [`server_verifier`], which can also require the certificate to match
    /// one of several names.
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        own: Option<&[u8]>,
        alternatives: &[String],
    ) -> Result<Self, String> {
        let own = own.map(certificates).transpose()?.unwrap_or_default();
        let alternative = |name: &String| match ServerName::try_from(name.clone()) {
            Ok(host) => Alternative::Host(host),
            Err(_) => Alternative::Uri(name.clone()),
        };
        let alternatives = alternatives.iter().map(alternative).collect();
        Ok(Self {
            roots,
            own,
            alternatives,
            provider: provider(),
            sessions: Arc::new(BackendSessions::new()),
        })
    }

    fn check_name(
        &self,
        certificate: &CertificateDer<'_>,
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.alternatives.is_empty() {
            return verify_server_name(&parsed, name);
        }
        let is_for = |alternative: &Alternative| match alternative {
            Alternative::Host(host) => verify_server_name(&parsed, host).is_ok(),
            Alternative::Uri(uri) => has_name(certificate, uri.as_bytes()),
        };
        if self.alternatives.iter().any(is_for) {
            return Ok(());
        }
        let names: Vec<_> = self.alternatives.iter().map(Alternative::text).collect();
        Err(CertificateError::Other(OtherError(Arc::new(OtherNames(names.join(" or "))))).into())
    }
}

impl Alternative {
    fn text(&self) -> String {
        match self {
            Self::Host(host) => host.to_str().into_owned(),
            Self::Uri(uri) => uri.clone(),
        }
    }
}

/// Whether the error means that the certificate is expired or not yet valid.
fn is_validity_error(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        )
    )
}

impl ServerCertVerifier for KnownServers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let vouched =
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, algorithms);
        if let Err(reason) = vouched
            && (is_validity_error(&reason) || !self.own.iter().any(|own| own == certificate))
        {
            return Err(reason);
        }
        self.check_name(certificate, name)?;
        self.sessions.track(certificate);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
