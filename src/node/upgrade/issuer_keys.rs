//! Passes the public keys of JWT issuers to the new process of an upgrade, so that it accepts
//! tokens at once, even if the issuer is down.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use proxy::ActiveConfig;
use serde::{Deserialize, Serialize};

use super::successor::memory_file;

/// The JSON Web Key Set that was last fetched from one token issuer.
#[derive(Serialize, Deserialize)]
struct IssuerKeys {
    issuer: String,
    jwks_uri: Option<String>,
    key_set: String,
}

/// Writes the public keys of all token issuers into a memfd, for the new process.
pub(super) fn export(config: &ActiveConfig) -> io::Result<File> {
    let entries = config.key_stores().into_iter().filter_map(|(issuer, store)| {
        let (key_set, jwks_uri) = (store.export()?, issuer.jwks_uri.clone());
        Some(IssuerKeys { issuer: issuer.name.clone(), jwks_uri, key_set })
    });
    let file = memory_file("issuer-keys")?;
    file.write_all_at(&serde_json::to_vec(&entries.collect::<Vec<_>>())?, 0)?;
    Ok(file)
}

/// Gives the public keys from the old process to the token issuers whose own key fetch has not
/// succeeded yet.
pub(super) fn import(file: &File, config: &ActiveConfig) -> io::Result<()> {
    let mut json = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut json, 0)?;
    let stores = config.key_stores();
    for IssuerKeys { issuer: name, jwks_uri, key_set } in serde_json::from_slice::<Vec<_>>(&json)? {
        if let Some(store) = stores.get(&routing::config::auth::Issuer { name, jwks_uri }) {
            store.inherit(&key_set);
        }
    }
    Ok(())
}
