//! Node certificates. A node generates its own key pair and sends the public key. Its certificate
//! names it `spiffe://corelane/node/N` as a client, and `node-N.corelane.internal` as a server.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls::pki_types::{CertificateDer, ServerName};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::external_ca::{self, Chain};
use super::issuer_name;
use crate::NodeId;

/// A DNS name in every node's certificate, for joining nodes that do not know the server's node ID.
pub const ANY_NODE: &str = "corelane.internal";
/// The SPIFFE ID of the CA (X509-SVID, section 3.2).
const TRUST_DOMAIN: &str = "spiffe://corelane";
/// The prefix of a node's SPIFFE ID, before its node ID.
pub const SPIFFE: &str = "spiffe://corelane/node/";

/// Lifetime of a node's certificate. It is renewed after half of its lifetime, so it survives a
/// day-long outage of the control plane.
pub const VALID: Duration = Duration::hours(72);
/// Tolerated clock skew, which covers a clock set to another time zone's time.
pub const SKEW: Duration = Duration::hours(26);
/// Lifetime of the CA certificate.
const AUTHORITY_VALID: Duration = Duration::days(3_650);

/// Whether a certificate that expires at `until_ms` is not valid yet, or only just: it was signed while
/// a clock was far ahead.
pub fn is_premature(until_ms: u64, now_ms: u64) -> bool {
    let longest = VALID + SKEW - Duration::HOUR;
    i128::from(until_ms) - i128::from(now_ms) > longest.whole_milliseconds()
}

/// Why a key or a CA cannot be generated.
#[derive(Debug, thiserror::Error)]
#[error("a certificate cannot be made: {0}")]
pub struct GenerateError(#[from] rcgen::Error);

/// Lets callers that still return a message use `?`.
impl From<GenerateError> for String {
    fn from(error: GenerateError) -> Self {
        error.to_string()
    }
}

/// Formats an error from generating a key or certificate.
fn text(error: rcgen::Error) -> String {
    GenerateError(error).into()
}

/// A CA with its private key: the cluster's own, or an external one. Only voters hold it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Authority {
    /// The CA certificate, in DER.
    pub(super) certificate: Vec<u8>,
    /// The private key in PEM. That of a generated CA is PKCS #8.
    pub(super) key: String,
    /// The path to the roots of an external CA; `None` for a generated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) chain: Option<Box<Chain>>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority")
    }
}

impl Authority {
    /// Generates a self-signed CA.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn create() -> Result<Self, GenerateError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = authority_parameters();
        parameters.subject_alt_names.push(SanType::URI(TRUST_DOMAIN.try_into()?));
        let certificate = parameters.self_signed(&key)?;
        Ok(Self { certificate: certificate.der().to_vec(), key: key.serialize_pem(), chain: None })
    }

    /// The CA certificate, which every node trusts.
    pub fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone().into()
    }

    /// The HMAC key with which the cluster signs its access tokens, such as join tokens. It is the
    /// CA's private key.
    pub fn secret(&self) -> &[u8] {
        self.key.as_bytes()
    }

    /// Issues a node's certificate. Returns it with its expiry in Unix milliseconds.
    ///
    /// # Errors
    /// If `public_key` is not a P-256 key.
    pub fn sign(&self, node: NodeId, public_key: &[u8]) -> Result<(Vec<u8>, u64), String> {
        let names = [server_name(node), ANY_NODE.into()];
        let title = format!("corelane node {node}");
        self.sign_names((&format!("{SPIFFE}{node}"), &names), &title, public_key)
    }

    /// Issues a certificate for a SPIFFE ID and the given DNS names.
    ///
    /// # Errors
    /// If `public_key` is not a P-256 key, or a name is invalid.
    pub fn sign_names(
        &self,
        (uri, dns): (&str, &[String]),
        title: &str,
        public_key: &[u8],
    ) -> Result<(Vec<u8>, u64), String> {
        let issuer = self.issuer().map_err(text)?;
        let public_key = PublicKey(public_key);
        if public_key.0.len() != 65 || public_key.0[0] != 4 {
            return Err("expected the public key of a P-256 key pair".into());
        }
        let mut wanted = CertificateParams::new(dns).map_err(text)?;
        wanted.subject_alt_names.push(SanType::URI(uri.try_into().map_err(text)?));
        wanted.distinguished_name.push(DnType::CommonName, title);
        let now = OffsetDateTime::now_utc();
        wanted.not_before = now - SKEW;
        wanted.not_after = self.limit_expiry(now, now + VALID).map_err(|it| it.to_string())?;
        wanted.is_ca = IsCa::ExplicitNoCa; // X509-SVID, section 4.1
        wanted.use_authority_key_identifier_extension = true;
        wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        wanted.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let mut certificate = wanted.signed_by(&public_key, &issuer).map_err(text)?.der().to_vec();
        if self.chain.is_some() {
            certificate = issuer_name::correct(&certificate, &self.certificate, issuer.key())
                .map_err(text)?;
        }
        if !dns.is_empty() {
            self.check_dns_names(&certificate).map_err(|error| error.to_string())?;
        }

        let until_ms = wanted.not_after.unix_timestamp().unsigned_abs() * 1_000;
        Ok((certificate, until_ms))
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
        let key = external_ca::parse_key(&self.key)?;

        match self.chain {
            Some(_) => Issuer::from_ca_cert_der(&self.certificate(), key),
            None => Ok(Issuer::new(authority_parameters(), key)),
        }
    }
}

fn authority_parameters() -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, "corelane cluster");
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let now = OffsetDateTime::now_utc();
    (parameters.not_before, parameters.not_after) = (now - SKEW, now + AUTHORITY_VALID);
    parameters
}

/// The key of a node, which never leaves it.
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a P-256 key pair.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn create() -> Result<Self, GenerateError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// The public key, as an uncompressed point.
    pub fn public(&self) -> Vec<u8> {
        self.0.public_key_raw().to_vec()
    }

    /// The private key, as PKCS #8 in DER.
    pub fn to_der(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// The private key (PKCS #8) and the public key, both in PEM.
    pub fn to_pem(&self) -> (String, String) {
        (self.0.serialize_pem(), self.0.public_key_pem())
    }
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

fn server_name(node: NodeId) -> String {
    format!("node-{node}.{ANY_NODE}")
}

/// The TLS server name of `node`, or of any node for `None`.
pub(super) fn expected_name(node: Option<NodeId>) -> ServerName<'static> {
    let name = node.map_or_else(|| ANY_NODE.to_owned(), server_name);
    // Letters, digits, dots and a hyphen.
    ServerName::try_from(name).unwrap_or_else(|_| unreachable!("a valid name"))
}

/// Returns the node ID in a certificate, whose signature TLS must have verified.
pub(super) fn node_of(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_uri_names().find_map(|uri| uri.strip_prefix(SPIFFE)?.parse().ok())
}
