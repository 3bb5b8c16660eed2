//! Loads the credentials of a configuration's AuthPolicies, and the public keys of their token
//! issuers.

use std::path::Path;

use credentials::AuthInputs;
use documents::AuthSources;
use net::jwks;

use crate::node::config::upstream_tls::trusted;

/// Builds the authentication inputs for `sources`. Issuers of the `previous` configuration keep
/// their keys. `upstream_ca` has additional CAs for the issuers' servers.
pub(crate) fn inputs(
    sources: &AuthSources,
    previous: &AuthInputs,
    upstream_ca: Option<&Path>,
) -> AuthInputs {
    let trusted = trusted(upstream_ca.map(Path::to_owned));
    let key_stores = jwks::follow(&sources.issuers, &previous.key_stores, &trusted);
    AuthInputs {
        secrets: sources.secrets.clone(),
        key_stores,
        signing_keys: sources.signing_keys.clone(),
        task_body_limits: sources.task_body_limits.clone(),
    }
}
