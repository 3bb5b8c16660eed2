//! Imports a user's own CA, which signs only for workloads.
//!
//! A CA is accepted only if a trial certificate passes the verifier that sidecars use.

use rcgen::KeyPair;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;

use super::certificate::{Authority, NodeKey};

const CERTIFICATE_FILE: &str = "tls.crt";
const ROOTS_FILE: &str = "ca.crt";
/// Maximum size of one file. Every sidecar receives the certificates.
const MAX_FILE_BYTES: usize = 32 << 10;

/// The PEM files of an external CA, with the names that cert-manager gives them.
#[derive(Clone, Copy)]
pub struct ExternalCaFiles<'a> {
    /// `tls.crt`: the signing certificate, followed by further intermediates.
    pub certificate: &'a str,
    /// `tls.key`: the private key of the signing certificate.
    pub key: &'a str,
    /// `ca.crt`: the roots that workloads trust.
    pub roots: &'a str,
}

impl std::fmt::Debug for ExternalCaFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ExternalCaFiles")
    }
}

/// Why an external CA cannot sign for the mesh.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExternalCaError {
    /// A file is too large.
    #[error("{0} has more than {MAX_FILE_BYTES} bytes")]
    TooLarge(&'static str),
    /// A file has no certificate, or a damaged one.
    #[error("{0}: expected X.509 certificates in PEM")]
    Malformed(&'static str),
    /// The key is damaged, encrypted, or of an unsupported type.
    #[error("tls.key: expected an unencrypted P-256, P-384 or RSA key in PEM")]
    MalformedKey,
    /// The signing certificate may not sign certificates.
    #[error("the first certificate of tls.crt is not a CA: it needs CA:TRUE and keyCertSign")]
    NotCa,
    /// The key belongs to another certificate.
    #[error("tls.key does not match the first certificate of tls.crt")]
    KeyMismatch,
    /// A certificate of the chain has expired.
    #[error("a certificate in the chain of the CA has expired")]
    Expired,
    /// A certificate of the chain is not valid yet.
    #[error("a certificate in the chain of the CA is not valid yet")]
    NotValidYet,
    /// The name constraints of the chain reject the trust domain.
    #[error(
        "the name constraints of the CA exclude spiffe://{0}; sidecars accept no constraint on URIs \
         or directory names"
    )]
    NameConstraints(String),
    /// The name constraints of the chain reject a DNS name of a leaf.
    #[error("the name constraints of the CA exclude one of the DNS names")]
    DnsConstraints,
    /// The chain is restricted to servers or to clients.
    #[error("the extended key usage of the CA's chain must allow both serverAuth and clientAuth")]
    KeyUsage,
    /// The verifier finds no valid path to a root.
    #[error("the chain from tls.crt to a root in ca.crt is broken: {0:?}")]
    BrokenChain(webpki::Error),
    /// The trial certificate cannot be signed.
    #[error("the CA cannot sign: {0}")]
    Signing(String),
}

/// The validity period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Validity {
    /// The start of the period.
    pub not_before: i64,
    /// The end of the period.
    pub not_after: i64,
}

impl Validity {
    /// Reads the period of a certificate in DER; `None` if it is malformed.
    pub fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        Some(Self::of(&certificate))
    }

    fn of(certificate: &X509Certificate<'_>) -> Self {
        let validity = certificate.validity();
        Self {
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        }
    }
}

/// The certificates above the leaves of an external CA, in DER.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Chain {
    /// The certificates that a workload sends after its own. Empty if a root signs.
    intermediates: Vec<Vec<u8>>,
    /// The trusted roots, sorted so that their order in the file does not matter.
    roots: Vec<Vec<u8>>,
    /// The period of the certificate that expires first.
    validity: Validity,
}

impl Authority {
    /// Imports a CA that will sign the SPIFFE IDs of `trust_domain`.
    ///
    /// # Errors
    /// If sidecars would reject its certificates.
    pub fn import(files: ExternalCaFiles<'_>, trust_domain: &str) -> Result<Self, ExternalCaError> {
        let mut intermediates = read_certificates(files.certificate, CERTIFICATE_FILE)?;
        let mut roots = read_certificates(files.roots, ROOTS_FILE)?;
        roots.sort();
        roots.dedup();

        let validity = {
            let path = parse_all(&intermediates, CERTIFICATE_FILE)?;
            check_signer(&path[0], files.key)?;
            check_dates(&path, &parse_all(&roots, ROOTS_FILE)?)?
        };

        let certificate = intermediates[0].clone();
        intermediates.retain(|it| !roots.contains(it));
        let chain = Chain { intermediates, roots, validity };

        let authority = Self { certificate, key: files.key.into(), chain: Some(Box::new(chain)) };
        authority.verify_trial_certificate(trust_domain)?;
        Ok(authority)
    }

    /// The certificates that the peers of this CA's workloads must trust, in DER.
    pub fn roots(&self) -> &[Vec<u8>] {
        self.chain.as_ref().map_or(std::slice::from_ref(&self.certificate), |it| &it.roots[..])
    }

    /// The certificates that a workload sends after its own, in DER.
    pub fn intermediates(&self) -> &[Vec<u8>] {
        self.chain.as_ref().map_or(&[][..], |chain| &chain.intermediates[..])
    }

    /// For an external CA, the period of the certificate in its chain that expires first.
    pub fn chain_validity(&self) -> Option<Validity> {
        self.chain.as_ref().map(|chain| chain.validity)
    }

    /// Whether both CAs have the same certificate, intermediates and roots.
    pub fn has_certificates_of(&self, other: &Self) -> bool {
        self.certificate == other.certificate && self.chain == other.chain
    }

    /// Shortens the `wanted` expiry of a leaf, so that the leaf does not outlive an external CA.
    pub(super) fn limit_expiry(
        &self,
        now: OffsetDateTime,
        wanted: OffsetDateTime,
    ) -> Result<OffsetDateTime, ExternalCaError> {
        let Some(validity) = self.chain_validity() else { return Ok(wanted) };
        if validity.not_after <= now.unix_timestamp() {
            return Err(ExternalCaError::Expired);
        }

        let limit = OffsetDateTime::from_unix_timestamp(validity.not_after);
        Ok(limit.map_or(wanted, |limit| limit.min(wanted)))
    }

    fn verify_trial_certificate(&self, trust_domain: &str) -> Result<(), ExternalCaError> {
        let key = NodeKey::create().map_err(|error| ExternalCaError::Signing(error.into()))?;
        let name = format!("spiffe://{trust_domain}/ns/default/sa/default");
        let signed = self.sign_names((&name, &[]), "corelane workload", &key.public());
        let leaf = signed.map_err(ExternalCaError::Signing)?.0;

        self.verify_leaf(&leaf, || ExternalCaError::NameConstraints(trust_domain.into()))
    }

    /// Checks that the name constraints of an external CA allow the DNS names of a new `leaf`.
    pub(super) fn check_dns_names(&self, leaf: &[u8]) -> Result<(), ExternalCaError> {
        match self.chain {
            Some(_) => self.verify_leaf(leaf, || ExternalCaError::DnsConstraints),
            None => Ok(()),
        }
    }

    /// Verifies `leaf` as its peers will. `excluded` makes the error for a violated name constraint.
    fn verify_leaf(
        &self,
        leaf: &[u8],
        excluded: impl Fn() -> ExternalCaError,
    ) -> Result<(), ExternalCaError> {
        let leaf = CertificateDer::from(leaf);
        let leaf = webpki::EndEntityCert::try_from(&leaf).map_err(ExternalCaError::BrokenChain)?;

        let roots = borrow_all(self.roots());
        let anchors: Result<Vec<_>, _> =
            roots.iter().map(webpki::anchor_from_trusted_cert).collect();
        let anchors = anchors.map_err(|_| ExternalCaError::Malformed(ROOTS_FILE))?;
        let intermediates = borrow_all(self.intermediates());

        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let algorithms = provider.signature_verification_algorithms.all;
        let now = UnixTime::now();

        for usage in [webpki::KeyUsage::server_auth(), webpki::KeyUsage::client_auth()] {
            let verified =
                leaf.verify_for_usage(algorithms, &anchors, &intermediates, now, usage, None, None);
            verified.map_err(|error| match error {
                webpki::Error::NameConstraintViolation => excluded(),
                webpki::Error::RequiredEkuNotFoundContext(_) => ExternalCaError::KeyUsage,
                other => ExternalCaError::BrokenChain(other),
            })?;
        }
        Ok(())
    }
}

/// Parses a private key in PEM: PKCS #8, SEC 1 or PKCS #1.
pub(super) fn parse_key(pem: &str) -> Result<KeyPair, rcgen::Error> {
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes());
    KeyPair::try_from(&der.map_err(|_| rcgen::Error::CouldNotParseKeyPair)?)
}

/// Decodes a PEM file with at least one certificate.
fn read_certificates(pem: &str, file: &'static str) -> Result<Vec<Vec<u8>>, ExternalCaError> {
    if pem.len() > MAX_FILE_BYTES {
        return Err(ExternalCaError::TooLarge(file));
    }

    let certificates: Result<Vec<Vec<u8>>, _> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|it| it.map(|der| der.to_vec()))
        .collect();
    certificates.ok().filter(|all| !all.is_empty()).ok_or(ExternalCaError::Malformed(file))
}

fn borrow_all(certificates: &[Vec<u8>]) -> Vec<CertificateDer<'_>> {
    certificates.iter().map(|der| CertificateDer::from(&der[..])).collect()
}

fn parse_all<'a>(
    certificates: &'a [Vec<u8>],
    file: &'static str,
) -> Result<Vec<X509Certificate<'a>>, ExternalCaError> {
    let parsed = certificates.iter().map(|der| x509_parser::parse_x509_certificate(der));
    parsed.map(|it| it.map(|(_, it)| it).map_err(|_| ExternalCaError::Malformed(file))).collect()
}

fn check_signer(certificate: &X509Certificate<'_>, key: &str) -> Result<(), ExternalCaError> {
    let may_sign =
        certificate.key_usage().is_ok_and(|it| it.is_none_or(|it| it.value.key_cert_sign()));
    if !certificate.is_ca() || !may_sign {
        return Err(ExternalCaError::NotCa);
    }

    if key.len() > MAX_FILE_BYTES {
        return Err(ExternalCaError::TooLarge("tls.key"));
    }
    let key = parse_key(key).map_err(|_| ExternalCaError::MalformedKey)?;
    if *key.public_key_raw() != *certificate.public_key().subject_public_key.data {
        return Err(ExternalCaError::KeyMismatch);
    }
    Ok(())
}

/// Checks the dates of `path` and its root, and returns the period that ends first. webpki ignores
/// the dates of a root, but OpenSSL does not.
fn check_dates(
    path: &[X509Certificate<'_>],
    roots: &[X509Certificate<'_>],
) -> Result<Validity, ExternalCaError> {
    let own_roots = roots
        .iter()
        .filter(|root| path.iter().any(|it| it.issuer().as_raw() == root.subject().as_raw()));
    let root = own_roots.map(Validity::of).max_by_key(|period| period.not_after);
    let periods: Vec<Validity> = path.iter().map(Validity::of).chain(root).collect();

    let now = OffsetDateTime::now_utc().unix_timestamp();
    if periods.iter().any(|period| period.not_before > now) {
        return Err(ExternalCaError::NotValidYet);
    }

    let first_to_end = periods.into_iter().min_by_key(|period| period.not_after);
    first_to_end.filter(|period| period.not_after > now).ok_or(ExternalCaError::Expired)
}

#[cfg(test)]
mod tests;
