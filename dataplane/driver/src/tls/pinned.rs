//! TLS to a backend that must have one particular certificate, whatever its issuer, names and dates.

#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};

use super::{Identity, ServerIdentity, UpstreamTls, provider};

impl UpstreamTls {
    /// Creates a configuration that only accepts the certificate whose DER form has the hash
    /// `sha256`. `name` is sent as the server name (SNI), and `own` is the client certificate.
    ///
    /// # Errors
    /// A one-line message for the operator, if the name is invalid.
    pub fn pinned(
        sha256: [u8; 32],
        name: Option<String>,
        own: Option<&Identity>,
    ) -> Result<Self, String> {
        let algorithms = provider().signature_verification_algorithms;
        let verifier: Arc<dyn ServerCertVerifier> =
            Arc::new(PinnedCertificate { sha256, algorithms });

        // A hash is no CA bundle, so only configurations with the same pin share connections.
        let identity =
            ServerIdentity { name, alternatives: Vec::new(), authorities: Some(sha256.to_vec()) };
        Self::with_verifier(identity, own, &verifier)
    }
}

#[derive(Debug)]
struct PinnedCertificate {
    sha256: [u8; 32],
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug, thiserror::Error)]
#[error("not the pinned certificate")]
struct NotPinned;

impl ServerCertVerifier for PinnedCertificate {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // rustls offers its hash functions only as parts of cipher suites.
        let suite = TLS13_AES_128_GCM_SHA256.tls13();
        let hash = suite.map(|suite| suite.common.hash_provider.hash(certificate.as_ref()));

        if hash.is_some_and(|hash| hash.as_ref() == &self.sha256[..]) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::Other(OtherError(Arc::new(NotPinned))).into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pinned_certificate_is_accepted() {
        // The hash of "abc", from FIPS 180-2 appendix B.1.
        let halves: [u128; 2] =
            [0xba78_16bf_8f01_cfea_4141_40de_5dae_2223, 0xb003_61a3_9617_7a9c_b410_ff61_f200_15ad];
        let sha256 = halves.map(u128::to_be_bytes).concat().try_into().unwrap();
        let algorithms = provider().signature_verification_algorithms;
        let verifier = PinnedCertificate { sha256, algorithms };

        let name = ServerName::try_from("a.test").unwrap();
        let accepts = |der: &[u8]| {
            let certificate = CertificateDer::from(der);
            verifier.verify_server_cert(&certificate, &[], &name, &[], UnixTime::now()).is_ok()
        };
        assert!(accepts(b"abc"));
        assert!(!accepts(b"abd"));
    }

    #[test]
    fn each_kind_of_verification_has_its_own_connections() {
        let [first, second] =
            [1, 2].map(|byte| UpstreamTls::pinned([byte; 32], None, None).unwrap());

        assert_ne!(first.identity(), second.identity());
        assert_ne!(first.identity(), UpstreamTls::unverified().unwrap().identity());
    }
}
