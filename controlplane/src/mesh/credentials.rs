//! A service's mesh certificate and its renewal schedule.

use std::sync::Arc;

use raft::peer::is_premature;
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
    /// The expiry in Unix milliseconds; 0 in the file of an older release.
    #[serde(default)]
    until_ms: u64,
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

/// When to renew a certificate that arrives at `now_ms`: after half of its remaining life. If it seems
/// to have expired, this clock may be ahead, so no time on it can be trusted.
pub fn renewal_time(until_ms: u64, now_ms: u64) -> u64 {
    until_ms.checked_sub(now_ms).map_or(0, |left_ms| now_ms + left_ms / 2)
}

impl Credentials {
    pub(crate) fn new(key: String, signed: Signed, now_ms: u64) -> Self {
        let signer = first_certificate(&signed.authorities).to_owned();
        let until_ms = signed.until_ms;

        Self {
            certificate: signed.certificate,
            key,
            signer,
            renew_at_ms: renewal_time(until_ms, now_ms),
            until_ms,
        }
    }

    /// Whether the certificate is due for renewal: it is old or not valid yet, or the signing CA has
    /// changed.
    pub(crate) fn is_due(&self, common: &Common, now_ms: u64) -> bool {
        now_ms >= self.renew_at_ms
            || is_premature(self.until_ms, now_ms)
            || self.signer != first_certificate(&common.authorities)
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

    #[test]
    fn a_certificate_from_a_time_with_a_wrong_clock_is_renewed() {
        const DAY_MS: u64 = 86_400_000;
        let is_due = |until_day: u64, received_day: u64| {
            let until_ms = until_day * DAY_MS;
            let signed =
                Signed { certificate: String::new(), authorities: String::new(), until_ms };
            let credentials = Credentials::new(String::new(), signed, received_day * DAY_MS);
            credentials.is_due(&Common::default(), 100 * DAY_MS)
        };

        assert!(!is_due(103, 100));
        assert!(is_due(133, 130), "both clocks were ahead");
        assert!(is_due(133, 100), "the node's clock was ahead");
        assert!(is_due(103, 130), "this clock was ahead");
    }
}
