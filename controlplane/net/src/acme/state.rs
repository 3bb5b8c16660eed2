//! The ACME accounts, certificates, open challenges and failures that all nodes of a cluster share.
//!
//! They are kept apart from the configuration documents, so that a rollback does not touch them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use atomic_file::stored_file::{self, FileError};
use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::schedule::MAX_SKEW;

/// The name of the state's file in the data directory.
const FILE: &str = "acme";

/// Everything that ACME has produced for a node or a cluster. All maps except `accounts` are keyed by host name.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AcmeState {
    /// The number of changes applied to this state so far.
    pub version: u64,
    /// The credentials of the account at each directory URL, in JSON.
    pub accounts: BTreeMap<String, String>,
    /// The newest certificate of each host name.
    pub certificates: BTreeMap<String, Arc<Certificate>>,
    /// The challenges that the CA is about to validate.
    pub challenges: BTreeMap<String, Challenge>,
    /// The failure records of host names whose last certificate order has failed.
    pub failures: BTreeMap<String, Failure>,
}

/// A certificate for one name. Times are Unix seconds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// The certificate and its intermediates, in PEM.
    pub chain: String,
    /// The private key, in PEM.
    pub key: String,
    /// The directory URL of the CA.
    pub directory: String,
    /// When the certificate was received, in Unix seconds.
    pub received: u64,
    /// When the certificate expires, in Unix seconds.
    pub not_after: u64,
    /// The challenge type that validated this certificate. Renewal tries this type first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenge: Option<ChallengeKind>,
}

/// An ACME challenge type: a way to prove control of a host name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeKind {
    /// HTTP-01 (RFC 8555 section 8.3).
    #[serde(rename = "http-01")]
    Http,
    /// TLS-ALPN-01 (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn,
    /// DNS-01 (RFC 8555 section 8.4).
    #[serde(rename = "dns-01")]
    Dns,
}

/// A pending ACME challenge, which every node must be able to answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Challenge {
    /// The challenge type.
    pub kind: ChallengeKind,
    /// The token, a dot, and the thumbprint of the account's key (RFC 8555 section 8.1).
    pub key_authorization: String,
}

/// The failed certificate orders of a host name since its last certificate. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// The directory URL of the CA.
    pub directory: String,
    /// Orders that the CA has rejected, or whose validation has failed. CAs limit these.
    pub rejections: u32,
    /// Consecutive orders that have failed for other reasons, such as an outage.
    pub errors: u32,
    /// The time of the next order, in Unix seconds.
    pub retry_at: u64,
    /// The earliest time to retry the order if the node has restarted since the failure. It may be
    /// sooner than the regular backoff, because operators restart a node to force a retry.
    pub retry_after_restart: u64,
    /// The time of the last failure, in Unix seconds.
    pub failed_at: u64,
    /// The error message of the last failure.
    pub reason: String,
}

/// A change of the [`AcmeState`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AcmeChange {
    /// Stores the account at a CA.
    Account {
        /// The directory URL of the CA.
        directory: String,
        /// The serialized credentials of the account.
        credentials: String,
    },
    /// Sets the pending challenge of a host name, or removes it if `None`.
    Challenge(String, Option<Challenge>),
    /// Stores the new certificate of a host name.
    Issued(String, Arc<Certificate>),
    /// Records a failed order for a host name.
    Failed(String, Failure),
    /// Forgets the failures of a host name that no route uses, and its certificate if that has
    /// expired by `now`.
    Unused {
        /// The host name.
        name: String,
        /// The current time, in Unix seconds.
        now: u64,
    },
}

impl AcmeState {
    /// Reads the state of a data directory, which is empty if the file is missing.
    ///
    /// # Errors
    /// If the file is damaged or unreadable.
    pub fn read(directory: &Path) -> Result<Self, FileError> {
        Ok(stored_file::read(&directory.join(FILE), FILE)?.unwrap_or_default())
    }

    /// Replaces the state in a data directory.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        stored_file::prepare(&directory.join(FILE), FILE, self)?.commit()
    }

    /// Whether no change was ever applied.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// An error message for each host name whose last certificate order has failed.
    pub fn errors(&self) -> impl Iterator<Item = (&str, String)> {
        self.failures.iter().map(|(name, failure)| {
            let retry = jiff::Timestamp::from_second(failure.retry_at as i64).unwrap_or_default();
            let reason = &failure.reason;
            (&**name, format!("--acme: no new certificate for {name}: {reason}; the next attempt is at {retry}"))
        })
    }

    /// Applies a change, and increments the version.
    pub fn apply(&mut self, change: AcmeChange) {
        self.version += 1;
        match change {
            AcmeChange::Account { directory, credentials } => {
                self.accounts.insert(directory, credentials);
            }
            AcmeChange::Challenge(name, Some(challenge)) => {
                self.challenges.insert(name, challenge);
            }
            AcmeChange::Challenge(name, None) => {
                self.challenges.remove(&name);
            }
            AcmeChange::Issued(name, certificate) => {
                self.challenges.remove(&name);
                self.failures.remove(&name);
                self.certificates.insert(name, certificate);
            }
            AcmeChange::Failed(name, failure) => {
                self.challenges.remove(&name);
                self.failures.insert(name, failure);
            }
            AcmeChange::Unused { name, now } => {
                self.challenges.remove(&name);
                self.failures.remove(&name);
                self.certificates.retain(|its, it| *its != name || it.not_after >= now);
            }
        }
    }

    /// Returns the changes that add this state's ACME accounts and unexpired certificates to
    /// `cluster`, where it lacks them. This happens if the node obtained them before joining, or
    /// has not replayed the whole Raft log since a restart.
    pub fn missing_in(&self, cluster: &Self, now: u64) -> Vec<AcmeChange> {
        let accounts = self.accounts.iter().filter(|(url, _)| !cluster.accounts.contains_key(*url));
        let accounts = accounts.map(|(directory, credentials)| AcmeChange::Account {
            directory: directory.clone(),
            credentials: credentials.clone(),
        });
        let certificates = self.certificates.iter().filter(|(name, own)| {
            // A time in the future comes from a wrong clock, and must not win over a renewal.
            let is_newer = |other: &Arc<Certificate>| {
                other.received < own.received && own.received <= now + MAX_SKEW
            };
            own.not_after >= now && cluster.certificates.get(*name).is_none_or(is_newer)
        });
        let certificates =
            certificates.map(|(name, own)| AcmeChange::Issued(name.clone(), own.clone()));
        accounts.chain(certificates).collect()
    }

    /// Returns the `cluster` state, plus the accounts and certificates that exist only in `self`.
    pub fn merged_into(&self, cluster: &Self, now: u64) -> Self {
        let mut merged = cluster.clone();
        self.missing_in(cluster, now).into_iter().for_each(|change| merged.apply(change));
        Self { version: cluster.version, challenges: cluster.challenges.clone(), ..merged }
    }
}

impl Challenge {
    /// The challenge token, which is the last segment of the path that the CA requests for HTTP-01.
    #[must_use]
    pub fn token(&self) -> &str {
        self.key_authorization.split('.').next().unwrap_or_default()
    }

    /// The self-signed certificate for TLS-ALPN-01 and its PKCS #8 key, in DER (RFC 8737 section 3).
    ///
    /// # Errors
    /// If no key can be generated, or `name` is not ASCII.
    pub fn certificate(&self, name: &str) -> Result<(Vec<u8>, Vec<u8>), rcgen::Error> {
        let hash = digest(&SHA256, self.key_authorization.as_bytes());
        let mut parameters = rcgen::CertificateParams::new([name.to_owned()])?;
        parameters.custom_extensions =
            vec![rcgen::CustomExtension::new_acme_identifier(hash.as_ref())];
        let key = rcgen::KeyPair::generate()?;
        Ok((parameters.self_signed(&key)?.der().to_vec(), key.serialize_der()))
    }
}

impl fmt::Display for ChallengeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "HTTP-01",
            Self::TlsAlpn => "TLS-ALPN-01",
            Self::Dns => "DNS-01",
        })
    }
}

// These types hold private keys.

impl fmt::Debug for AcmeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AcmeState({}, ***)", self.version)
    }
}

impl fmt::Debug for AcmeChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AcmeChange(***)")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::acme) fn certificate(received: u64, not_after: u64) -> Arc<Certificate> {
        let (chain, key, directory) = Default::default();
        Arc::new(Certificate { chain, key, directory, received, not_after, challenge: None })
    }

    #[test]
    fn an_older_cluster_state_loses_no_valid_certificate() {
        let state = |all: &[(&str, u64, u64)]| {
            let mut state = AcmeState::default();
            for (name, received, not_after) in all {
                state.apply(AcmeChange::Issued((*name).into(), certificate(*received, *not_after)));
            }
            state
        };
        let own = state(&[("newer", 5, 50), ("older", 1, 50), ("only", 1, 50), ("expired", 1, 9)]);
        let merged = own.merged_into(&state(&[("newer", 1, 50), ("older", 5, 50)]), 10);
        let received: Vec<_> =
            merged.certificates.iter().map(|(name, it)| (&**name, it.received)).collect();
        assert_eq!((received, merged.version), (vec![("newer", 5), ("older", 5), ("only", 1)], 2));
    }
}
