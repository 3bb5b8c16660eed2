//! Reads the user's own CA from the Secret that `--issuer-secret` names.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::peer::{Authority, ExternalCaError, ExternalCaFiles};
use serde_json::Value;

use super::MeshServer;
use crate::client::ApiError;
use crate::objects::text;

#[derive(Debug, thiserror::Error)]
pub(super) enum IssuerError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the Secret does not exist")]
    NoSecret,
    #[error("the Secret has no {0} in PEM")]
    NoEntry(&'static str),
    #[error(transparent)]
    Invalid(#[from] ExternalCaError),
}

/// Reads and checks the CA in the Secret `name` of the control plane's namespace.
pub(super) async fn load(server: &MeshServer, name: &str) -> Result<Authority, IssuerError> {
    let path = format!("/api/v1/namespaces/{}/secrets/{name}", server.service.namespace);
    let secret = server.client.get(&path).await?.ok_or(IssuerError::NoSecret)?;

    let certificate = entry(&secret, "tls.crt")?;
    let key = entry(&secret, "tls.key")?;
    let roots = entry(&secret, "ca.crt")?;

    let files = ExternalCaFiles { certificate: &certificate, key: &key, roots: &roots };
    Ok(Authority::import(files, &server.trust_domain)?)
}

fn entry(secret: &Value, name: &'static str) -> Result<String, IssuerError> {
    let bytes = secret["data"].get(name).and_then(|encoded| STANDARD.decode(text(encoded)).ok());
    bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(IssuerError::NoEntry(name))
}
