//! A service's mesh certificate and its renewal schedule.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Common, View};

/// A sidecar's mesh configuration, together with its mutual TLS credentials.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The sidecar's current mesh configuration, as received from the control plane.
    pub view: View,
    /// The sidecar's certificate and key.
    pub credentials: Arc<Credentials>,
}

/// A SPIFFE certificate with its key.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Credentials {
    /// The certificate in PEM.
    pub certificate: String,
    /// The private key, as PKCS #8 in PEM.
    pub key: String,
    /// The certificate of the issuing CA, in PEM.
    signer: String,
    /// Unix time in milliseconds at which half of the certificate's lifetime is over.
    renew_at_ms: u64,
}

/// Hides the key from logs.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// A node's response to a certificate request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Signed {
    /// The signed certificate, in PEM.
    pub certificate: String,
    /// The trusted CAs, with the signer first.
    pub authorities: String,
    /// When the certificate expires, in Unix milliseconds.
    pub until_ms: u64,
}

fn first_certificate(pem: &str) -> &str {
    pem.split("-----END").next().unwrap_or_default()
}

impl Credentials {
    pub(crate) fn new(key: String, signed: Signed, now_ms: u64) -> Self {
        let signer = first_certificate(&signed.authorities).to_owned();
        let renew_at_ms = now_ms + signed.until_ms.saturating_sub(now_ms) / 2;
        Self { certificate: signed.certificate, key, signer, renew_at_ms }
    }

    /// Whether the certificate is due for renewal: it is old, or the signing CA has changed.
    pub(crate) fn is_due(&self, common: &Common, now_ms: u64) -> bool {
        now_ms >= self.renew_at_ms || self.signer != first_certificate(&common.authorities)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_at_half_of_its_life_and_for_a_new_signer() {
        let common =
            |authorities: &str| Common { authorities: authorities.into(), ..Common::default() };
        let authorities = "old-----END".into();
        let signed = Signed { certificate: String::new(), authorities, until_ms: 300 };
        let credentials = Credentials::new(String::new(), signed, 100);
        assert!(!credentials.is_due(&common("old-----END new-----END"), 199));
        assert!(credentials.is_due(&common("old-----END"), 200));
        assert!(credentials.is_due(&common("new-----END old-----END"), 100));
    }
}
