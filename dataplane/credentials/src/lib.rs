//! Verifies credentials: JSON Web Tokens, API keys, the passwords of htpasswd files, and the signatures
//! of webhooks.
//!
//! The control plane builds the tables and fetches the keys, and the proxy looks requests up in them.
//! Nothing here does I/O, and no table holds a key or password in the clear.

#![forbid(unsafe_code)]

mod api_keys;
mod htpasswd;
mod jwk;
mod jwt;
mod key_store;
mod pem;
mod secret;
#[cfg(test)]
mod tests;
mod webhook;

use std::collections::HashMap;
use std::sync::Arc;

use routing::config::auth::Issuer;

pub use api_keys::{ApiKeys, KeyDigest};
pub use htpasswd::{BasicCredentials, User, Users};
pub use jwk::{KeySet, KeySetError};
pub use jwt::{TokenError, TokenVerifier, VerifiedToken};
pub use key_store::KeyStore;
pub use pem::escaped_pem;
pub use secret::{Credentials, EntryError, HTPASSWD};
pub use webhook::{SigningKeyError, SigningKeys, SigningKeysByName, WebhookSignature};

/// The credentials of Secrets, by `namespace/name`.
pub type SecretsByName = HashMap<String, Arc<Credentials>>;

/// The credentials and keys that AuthPolicies need in addition to the compiled configuration.
#[derive(Clone, Debug, Default)]
pub struct AuthInputs {
    /// The Secrets that the policies refer to. A missing Secret accepts no credentials.
    pub secrets: SecretsByName,
    /// The public keys of each issuer of tokens.
    pub key_stores: HashMap<Issuer, Arc<KeyStore>>,
    /// The keys of the Enqueue filters with a signature. Without its keys, a filter accepts nothing.
    pub signing_keys: SigningKeysByName,
    /// The `queue.maxBodySize` of the jobs of Enqueue filters, by `namespace/name`.
    pub task_body_limits: HashMap<String, usize>,
}

/// A text without the byte order mark that some editors write.
fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

/// The credentials that follow `scheme` in an `Authorization` value (RFC 9110 section 11.4).
#[must_use]
pub fn strip_scheme<'a>(value: &'a [u8], scheme: &str) -> Option<&'a [u8]> {
    let (own, rest) = value.split_at_checked(scheme.len())?;
    let is_match = own.eq_ignore_ascii_case(scheme.as_bytes()) && matches!(rest, [] | [b' ', ..]);
    is_match.then(|| rest.trim_ascii())
}
