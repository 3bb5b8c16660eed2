//! Verifies the certificates of clients. It adds two checks to webpki: the expiry of the trusted CAs,
//! and the length of a chain.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::certificate::{Validity, certificates};
use super::{authorities, provider};

/// Maximum number of CAs above a CA whose expiry ends it, too.
const MAX_ISSUERS: usize = 8;

/// The CAs that sign the certificates of clients.
#[derive(Debug)]
pub struct ClientAuthorities {
    roots: Arc<RootCertStore>,
    /// The last valid second of each of `roots`, in Unix time.
    expiries: Vec<u64>,
    next_expiry: u64,
}

/// The names of a CA in DER, and its last valid second.
struct Authority {
    subject: Vec<u8>,
    issuer: Vec<u8>,
    expiry: u64,
}

impl Authority {
    fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        Some(Self {
            subject: certificate.subject().as_raw().to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            expiry: Validity::of(der)?.not_after,
        })
    }
}

/// The latest expiry of the CAs with this name, if there are any.
fn expiry_of(all: &[Authority], name: &[u8]) -> Option<u64> {
    all.iter().filter(|it| it.subject == name).map(|it| it.expiry).max()
}

impl ClientAuthorities {
    /// Parses a bundle of CAs. An intermediate CA expires with its issuer, if the bundle has that.
    ///
    /// # Errors
    /// A one-line message for the operator, if a certificate is invalid.
    pub fn from_pem(pem: &[u8]) -> Result<Arc<Self>, String> {
        let roots = authorities(pem)?;
        let parsed: Option<Vec<Authority>> =
            certificates(pem)?.iter().map(|der| Authority::parse(der)).collect();
        let mut all = parsed.ok_or("a certificate has no valid dates")?;

        for _ in 0..MAX_ISSUERS.min(all.len()) {
            for index in 0..all.len() {
                let issuer_expiry = expiry_of(&all, &all[index].issuer).unwrap_or(u64::MAX);
                all[index].expiry = all[index].expiry.min(issuer_expiry);
            }
        }

        let next_expiry = all.iter().filter_map(|it| expiry_of(&all, &it.subject)).min();
        let expiries = all.iter().map(|it| it.expiry).collect();
        Ok(Arc::new(Self { roots, expiries, next_expiry: next_expiry.unwrap_or(u64::MAX) }))
    }

    /// The earliest expiry of a CA that the bundle has no renewal of, in Unix seconds.
    #[must_use]
    pub fn expiry(&self) -> u64 {
        self.next_expiry
    }

    /// The first expiry of any CA that is still valid at `time`.
    pub(super) fn first_expiry_from(&self, time: u64) -> u64 {
        self.expiries.iter().copied().filter(|expiry| *expiry >= time).min().unwrap_or(u64::MAX)
    }

    /// The CAs that are valid at `time`, unless all are.
    fn without_expired(&self, time: u64) -> Option<RootCertStore> {
        let with_expiries = self.roots.roots.iter().zip(&self.expiries);
        let valid = with_expiries.filter(|(_, expiry)| **expiry >= time);

        let has_expired = self.expiries.iter().any(|expiry| *expiry < time);
        has_expired.then(|| valid.map(|(root, _)| root.clone()).collect())
    }
}

/// Verifies a client against the CAs that have not expired, and with only the first of its
/// intermediate certificates. Further ones are no error, since many clients also send the root.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    authorities: Arc<ClientAuthorities>,
    is_optional: bool,
    max_intermediates: Option<u8>,
}

fn webpki_verifier(
    roots: Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(roots, provider()).build()
}

impl ClientVerifier {
    pub(super) fn new(
        authorities: Arc<ClientAuthorities>,
        is_optional: bool,
        max_intermediates: Option<u8>,
    ) -> Result<Self, VerifierBuilderError> {
        let inner = webpki_verifier(authorities.roots.clone())?;
        Ok(Self { inner, authorities, is_optional, max_intermediates })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let count = intermediates.len().min(self.max_intermediates.map_or(usize::MAX, usize::from));
        let intermediates = &intermediates[..count];
        let verified = self.inner.verify_client_cert(certificate, intermediates, now)?;

        let Some(valid) = self.authorities.without_expired(now.as_secs()) else {
            return Ok(verified);
        };
        let verifier = webpki_verifier(Arc::new(valid)).ok();
        let verified = verifier.map(|it| it.verify_client_cert(certificate, intermediates, now));
        verified.and_then(Result::ok).ok_or(CertificateError::Expired.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::certificate::tests::{PEM, localhost};

    #[test]
    fn a_ca_is_trusted_up_to_its_last_second() {
        let expiry = localhost().1.not_after;
        let authorities = ClientAuthorities::from_pem(PEM.as_bytes()).unwrap();

        assert_eq!(authorities.expiry(), expiry);
        assert!(authorities.without_expired(expiry).is_none());
        assert!(authorities.without_expired(expiry + 1).unwrap().is_empty());
    }
}
