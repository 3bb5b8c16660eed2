//! Reads the `auth-tls-` annotations, with which a host asks its clients for certificates.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use documents::resources::model::Id;
use serde_json::Value;

use super::annotations::Annotations;

const SECRET: &str = "auth-tls-secret";
const VERIFY: &str = "auth-tls-verify-client";
const DEPTH: &str = "auth-tls-verify-depth";
const ERROR_PAGE: &str = "auth-tls-error-page";
const PASS: &str = "auth-tls-pass-certificate-to-upstream";

/// Whether clients need a certificate, from the least strict to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Verification {
    Off,
    Optional,
    Required,
}

/// The settings of an Ingress for client certificates.
pub(crate) struct ClientAuth {
    /// The Secret with `ca.crt`, as it is written. It may be in another namespace.
    pub(crate) secret: Id,
    pub(crate) verification: Verification,
    /// Maximum number of intermediate certificates in a client's chain, if there is one.
    pub(crate) max_intermediates: Option<u8>,
    /// Whether backends get the whole certificate.
    pub(crate) passes_certificate: bool,
}

impl ClientAuth {
    /// Returns `None` without `auth-tls-secret`, and for `optional_no_ca`, which is unsupported.
    pub(super) fn read(id: &Id, annotations: &Annotations<'_>) -> Option<Self> {
        let secret = annotations.get(SECRET)?;
        let (namespace, name) = secret.split_once('/').unwrap_or((&id.namespace, secret));
        let verification = match annotations.get(VERIFY) {
            Some("off") => Verification::Off,
            Some("optional") => Verification::Optional,
            Some("optional_no_ca") => return None,
            _ => Verification::Required,
        };

        Some(Self {
            secret: Id { namespace: namespace.into(), name: name.into() },
            verification,
            max_intermediates: depth(annotations),
            passes_certificate: annotations.flag(PASS) == Some(true),
        })
    }
}

/// The value of `auth-tls-verify-depth`. `None` if it is missing or no number.
fn depth(annotations: &Annotations<'_>) -> Option<u8> {
    let depth: u32 = annotations.get(DEPTH)?.parse().ok()?;
    Some(u8::try_from(depth).unwrap_or(u8::MAX))
}

/// Whether the annotation with this name is one of those that [`ClientAuth`] serves, or one that
/// restricts nothing.
pub(super) fn is_supported(annotations: &Annotations<'_>, name: &str) -> bool {
    match name {
        SECRET | ERROR_PAGE => true,
        DEPTH => annotations.get(SECRET).is_some() && depth(annotations).is_some(),
        VERIFY if !matches!(annotations.get(VERIFY), Some("on" | "optional" | "off")) => false,
        VERIFY | PASS => annotations.get(SECRET).is_some(),
        _ => false,
    }
}

/// The `ca.crt` of a Secret.
pub(crate) struct SecretCa {
    pub(crate) pem: String,
    /// Whether the Secret also has a revocation list, `ca.crl`.
    pub(crate) has_crl: bool,
}

impl SecretCa {
    pub(crate) fn read(data: &Value) -> Option<Self> {
        let pem = STANDARD.decode(data["ca.crt"].as_str()?).ok()?;
        let has_crl = data["ca.crl"].as_str().is_some_and(|crl| !crl.is_empty());
        Some(Self { pem: String::from_utf8(pem).ok()?, has_crl })
    }
}
