//! Workload certificates. A workload generates its own key pair and sends the public key. Its name
//! is a SPIFFE ID (github.com/spiffe/spiffe, standards/SPIFFE-ID.md section 2).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use documents::resources::is_server_name;
use raft::peer::{ANY_NODE, Authority, NodeKey, SPIFFE};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum length of a SPIFFE ID, in bytes.
const MAX_LEN: usize = 2_048;
/// The DER prefix of a P-256 public key (RFC 5480 section 2).
const P256: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// Body of `POST /api/v1/certificates`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CertificateRequest {
    /// A SPIFFE ID, as in `spiffe://example.org/shop`.
    pub name: String,
    /// DNS names for clients that do not check the SPIFFE ID.
    #[serde(default)]
    pub dns_names: Vec<String>,
    /// The public half of a P-256 key pair in PEM, as `openssl ec -pubout` writes it.
    pub public_key: String,
}

/// A certificate, and the CAs to trust.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IssuedCertificate {
    /// The certificate in PEM, followed by the intermediates of an external CA.
    pub certificate: String,
    /// The CA certificates that the cluster trusts, in PEM.
    pub authorities: String,
    /// The certificate's expiry, in milliseconds since 1970.
    pub until_ms: u64,
}

/// Response of `GET /api/v1/certificates/authorities`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuthorityList {
    /// The CA certificates that the cluster trusts, in PEM.
    pub authorities: String,
}

/// The key of a workload.
#[derive(Clone)]
pub struct WorkloadKey {
    /// The private key as PKCS #8 in PEM.
    pub private: String,
    /// The public key in PEM.
    pub public: String,
}

impl std::fmt::Debug for WorkloadKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WorkloadKey")
    }
}

impl WorkloadKey {
    /// Generates a P-256 key pair.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn create() -> Result<Self, String> {
        let (private, public) = NodeKey::create()?.to_pem();
        Ok(Self { private, public })
    }
}

impl CertificateRequest {
    /// Issues the requested certificate. `trusted` has all CA certificates in DER.
    ///
    /// # Errors
    /// If the name, a DNS name or the public key is invalid.
    pub fn sign(
        &self,
        authority: &Authority,
        trusted: &[Vec<u8>],
    ) -> Result<IssuedCertificate, String> {
        let Self { name, dns_names, public_key } = self;
        check_name(name)
            .map_err(|reason| format!("name: {reason}, not '{}'", name.escape_debug()))?;
        for dns in dns_names {
            let is_nodes = dns.ends_with(ANY_NODE);
            if !is_server_name(dns) || dns.ends_with('.') || is_nodes {
                let text = "dnsNames: expected a name as in shop.example.org, not";
                return Err(format!("{text} '{}'", dns.escape_debug()));
            }
        }
        let key =
            public_key_of(public_key).ok_or("publicKey: expected a P-256 public key in PEM")?;
        let names = (name.as_str(), &dns_names[..]);
        let (certificate, until_ms) = authority.sign_names(names, "corelane workload", &key)?;

        let certificate =
            pem("CERTIFICATE", &certificate) + &authorities(authority.intermediates());
        let authorities = trust_bundle(trusted, &authority.certificate());
        Ok(IssuedCertificate { certificate, authorities, until_ms })
    }
}

/// Encodes DER certificates as a PEM bundle.
pub fn authorities(trusted: &[Vec<u8>]) -> String {
    trusted.iter().map(|certificate| pem("CERTIFICATE", certificate)).collect()
}

/// Encodes the CAs that workloads trust. `signer` is the certificate of the CA that signs now.
///
/// Workloads renew their certificate when the text up to the end of the first CA changes. So unless
/// that CA is the signer, a line of explanatory text (RFC 7468 section 5.2) identifies the signer.
pub fn trust_bundle(trusted: &[Vec<u8>], signer: &[u8]) -> String {
    let bundle = authorities(trusted);
    if trusted.first().is_none_or(|first| first == signer) {
        return bundle;
    }

    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, signer);
    format!("Signer: {}\n{bundle}", hex::encode(digest.as_ref()))
}

/// The certificates of a [`trust_bundle`], without the line that identifies the signer.
pub fn certificates_of(bundle: &str) -> &str {
    &bundle[bundle.find("-----BEGIN").unwrap_or(0)..]
}

/// Checks that `name` is a SPIFFE ID that is not reserved for nodes.
fn check_name(name: &str) -> Result<(), String> {
    let expected = "expected a SPIFFE ID, as in spiffe://example.org/shop";
    let rest = name.strip_prefix("spiffe://").filter(|_| name.len() <= MAX_LEN).ok_or(expected)?;
    let (domain, path) = rest.split_once('/').ok_or(expected)?;
    let in_domain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c);
    let in_path = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let is_part = |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(in_path);
    if domain.is_empty() || !domain.chars().all(in_domain) || !path.split('/').all(is_part) {
        return Err(expected.into());
    }
    if format!("{name}/").starts_with(SPIFFE) {
        return Err(format!("expected an ID outside {SPIFFE}, which is for nodes"));
    }
    Ok(())
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line) + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines.collect::<String>())
}

/// Extracts the uncompressed point from a P-256 public key in PEM.
fn public_key_of(pem: &str) -> Option<Vec<u8>> {
    let text = pem.trim().strip_prefix("-----BEGIN PUBLIC KEY-----")?;
    let text = text.strip_suffix("-----END PUBLIC KEY-----")?;
    let text: String = text.split_whitespace().collect();
    let der = STANDARD.decode(text).ok()?;
    der.strip_prefix(&P256).filter(|point| point.len() == 65).map(<[u8]>::to_vec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_workloads() {
        for (name, is_right) in [
            ("spiffe://example.org/shop", true),
            ("spiffe://corelane/ns/a/sa/b_C.1", true),
            ("spiffe://corelane/nodes/1", true),
            ("spiffe://corelane/node/1", false),
            ("spiffe://corelane/node", false),
            ("spiffe://example.org", false),
            ("spiffe://example.org/", false),
            ("spiffe://example.org/a/", false),
            ("spiffe://example.org/a/../b", false),
            ("spiffe://Example.org/a", false),
            ("spiffe:///a", false),
            ("spiffe://a:1/b", false),
            ("spiffe://a/%41", false),
            ("https://example.org/a", false),
        ] {
            assert_eq!(check_name(name).is_ok(), is_right, "{name}");
        }
    }

    #[test]
    fn a_new_intermediate_changes_the_start_of_the_bundle() {
        let roots = [vec![1]];
        let first_line =
            |signer: u8| trust_bundle(&roots, &[signer]).lines().next().map(String::from);

        assert_eq!(trust_bundle(&roots, &[1]), authorities(&roots));
        assert_ne!(first_line(2), first_line(3));
        assert!(trust_bundle(&roots, &[2]).ends_with(&authorities(&roots)));
    }

    #[test]
    fn only_valid_requests_are_signed() {
        let authority = Authority::create().unwrap();
        let trusted = [authority.certificate().to_vec()];
        let public_key = WorkloadKey::create().unwrap().public;
        let name = "spiffe://example.org/shop".to_owned();
        let request = CertificateRequest { name, dns_names: vec!["shop.test".into()], public_key };
        let issued = request.sign(&authority, &trusted).unwrap();
        assert!(issued.certificate.starts_with("-----BEGIN CERTIFICATE-----\n"));
        let refused = |change: fn(&mut CertificateRequest)| {
            let mut request = request.clone();
            change(&mut request);
            request.sign(&authority, &trusted).unwrap_err()
        };
        assert!(
            refused(|it| it.dns_names[0] = "node-1.corelane.internal".into()).contains("dnsNames")
        );
        assert!(refused(|it| it.public_key = "x".into()).contains("publicKey"));
        assert!(refused(|it| it.name = "shop".into()).contains("SPIFFE"));
    }
}
