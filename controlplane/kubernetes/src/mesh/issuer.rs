//! Reads the user's own CA from the Secret that `--issuer-secret` names.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::peer::{Authority, ExternalCaError, ExternalCaFiles};
use serde_json::Value;

use super::MeshServer;
use crate::client::ApiError;
use crate::objects::text;

const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// Logs, once in [`WARNING_INTERVAL`], that the signing CA is in the last third of its life.
#[derive(Debug, Default)]
pub(super) struct ExpiryWarning {
    logged_at: Option<Instant>,
}

impl ExpiryWarning {
    pub(super) fn check(&mut self, signer: &Authority) {
        let Some(validity) = signer.chain_validity() else { return };
        let seconds_left = validity.not_after - (raft::now_ms() / 1_000) as i64;
        let is_due = self.logged_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);

        if is_due && seconds_left < (validity.not_after - validity.not_before) / 3 {
            self.logged_at = Some(Instant::now());
            tracing::warn!(
                "the CA of --issuer-secret expires in {} hours; renew the Secret",
                seconds_left.max(0) / 3_600
            );
        }
    }
}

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
