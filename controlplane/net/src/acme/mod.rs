//! Gets certificates from an ACME CA (RFC 8555): the stored state, orders and the renewal schedule.
//!
//! ```text
//! host names of routes --> schedule --> order --changes--> state --> TLS and challenges of each node
//! ```
//! The state lives in a file on a single node, and in the Raft log in a cluster. `service` drives
//! the orders.

mod client;
mod dns_hook;
mod external_account;
mod order;
mod renewal_info;
pub mod schedule;
mod state;

use std::net::IpAddr;

pub use external_account::{ExternalAccount, KeyFileError};
pub use order::{AcmeStore, Issuer, OrderError};
pub use state::{AcmeChange, AcmeState, Certificate, Challenge, ChallengeKind, Failure};

use crate::http_client::Trusted;

/// The ACME directory URL of Let's Encrypt.
pub const DEFAULT_DIRECTORY: &str = instant_acme::LetsEncrypt::Production.url();

/// The values of the `--acme` flags.
#[derive(Clone)]
pub struct AcmeSettings {
    /// The contact address of the account.
    pub email: String,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The root CAs for verifying the ACME server's TLS certificate.
    pub trusted: Trusted,
    /// The shell command that sets and removes TXT records.
    pub dns_hook: Option<String>,
    /// The external account binding, for CAs that require one.
    pub external_account: Option<ExternalAccount>,
    /// Whether the node has a port on which it can answer HTTP-01.
    pub has_http: bool,
}

impl AcmeSettings {
    /// Whether a public CA could issue a certificate for a route's host name.
    #[must_use]
    pub fn can_order(&self, host: &str) -> bool {
        let name = host.strip_prefix("*.").filter(|_| self.dns_hook.is_some()).unwrap_or(host);
        name.contains('.')
            && !name.starts_with('*')
            && !name.ends_with(".localhost")
            && name.parse::<IpAddr>().is_err()
    }

    /// The challenge type for the next certificate order of `name`. The first attempt uses
    /// `passed`, the type that succeeded last. Each failed validation moves on to the next usable
    /// type.
    pub fn challenge_kind(
        &self,
        name: &str,
        passed: Option<ChallengeKind>,
        failed_validations: u32,
    ) -> ChallengeKind {
        let is_exact = !name.starts_with("*.");
        let kinds = [
            (ChallengeKind::Http, is_exact && self.has_http),
            (ChallengeKind::TlsAlpn, is_exact),
            (ChallengeKind::Dns, !is_exact || self.dns_hook.is_some()),
        ];
        let usable: Vec<_> = kinds.into_iter().filter(|(_, is_usable)| *is_usable).collect();
        let first = usable.iter().position(|(kind, _)| Some(*kind) == passed).unwrap_or(0);
        usable[(first + failed_validations as usize) % usable.len()].0
    }
}

/// The current Unix time in seconds.
pub fn unix_now() -> u64 {
    raft::now_ms() / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(dns_hook: Option<&str>) -> AcmeSettings {
        AcmeSettings {
            email: String::new(),
            directory: String::new(),
            trusted: std::sync::Arc::new(|| Err(String::new())),
            dns_hook: dns_hook.map(String::from),
            external_account: None,
            has_http: true,
        }
    }

    #[test]
    fn only_public_names_are_ordered() {
        let (plain, hooked) = (settings(None), settings(Some("true")));
        for name in ["*", "shop", "*.com", "a.localhost", "*.a.localhost", "10.0.0.1"] {
            assert!(!plain.can_order(name) && !hooked.can_order(name), "{name}");
        }
        assert!(plain.can_order("example.com") && !plain.can_order("*.example.com"));
        assert!(hooked.can_order("*.example.com"));
    }

    #[test]
    fn failures_rotate_the_challenge() {
        use ChallengeKind::{Dns, Http, TlsAlpn};
        let kinds = |it: AcmeSettings, name| [0, 1, 2].map(|n| it.challenge_kind(name, None, n));
        let renewals = [0, 1].map(|n| settings(None).challenge_kind("a.com", Some(TlsAlpn), n));
        assert_eq!(renewals, [TlsAlpn, Http]);
        assert_eq!(kinds(settings(None), "a.com"), [Http, TlsAlpn, Http]);
        assert_eq!(kinds(settings(Some("true")), "a.com"), [Http, TlsAlpn, Dns]);
        assert_eq!(kinds(settings(Some("true")), "*.a.com"), [Dns; 3]);
    }
}
