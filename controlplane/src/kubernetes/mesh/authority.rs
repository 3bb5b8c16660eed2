//! The mesh's CA, which is stored in a Secret, and the control plane's own certificates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::peer::{Authority, LightAcceptor, NodeKey};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;

use super::MeshServer;
use crate::cluster::authorities_pem;
use crate::kubernetes::RETRY_INTERVAL;
use crate::kubernetes::client::{ApiError, CONFLICT};
use crate::kubernetes::objects::text;

/// Age at which our certificates are replaced. They are valid for 72 hours.
const RENEWAL_AGE: Duration = Duration::from_secs(3_600);
/// The entry of the Secret that has the CA's certificate and key.
const SECRET_KEY: &str = "authority.json";

#[derive(Debug, thiserror::Error)]
enum AuthorityError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("{SECRET_KEY} in the Secret is damaged; restore it, or remove it to get a new CA")]
    Damaged,
    #[error("there is no MutatingWebhookConfiguration {0}")]
    NoWebhook(String),
    #[error("{0}")]
    Certificate(String),
}

fn failed(error: impl ToString) -> AuthorityError {
    AuthorityError::Certificate(error.to_string())
}

/// The CA, and the TLS settings of both ports.
pub(super) struct Certificates {
    pub(super) authority: Authority,
    /// The CA's certificate in PEM.
    pub(super) bundle: String,
    pub(super) for_sidecars: LightAcceptor,
    pub(super) for_webhook: Arc<ServerConfig>,
    created: Instant,
}

impl Certificates {
    fn issue(authority: Authority, server: &MeshServer) -> Result<Self, AuthorityError> {
        let key = NodeKey::create().map_err(failed)?;
        let host = format!("{}.{}.svc", server.service.name, server.service.namespace);
        // Loopback is for a webhook configuration with a `url`, beside the API server.
        let hosts = [host, "localhost".into(), "127.0.0.1".into()];
        let uri = format!("spiffe://{}/webhook", server.trust_domain);
        let (certificate, _) = authority
            .sign_names((&uri, &hosts), "corelane webhook", &key.public())
            .map_err(failed)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let for_webhook = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.into()], PrivateKeyDer::Pkcs8(key.to_der().into()))
            .map_err(failed)?;
        Ok(Self {
            for_sidecars: LightAcceptor::new(&authority).map_err(failed)?,
            for_webhook: Arc::new(for_webhook),
            bundle: authorities_pem(&[authority.certificate().to_vec()]),
            authority,
            created: Instant::now(),
        })
    }
}

/// Keeps the Secret, our certificates and the webhook's `caBundle` current.
pub(super) async fn maintain(server: Arc<MeshServer>) {
    let report = |action: &str, error: AuthorityError| {
        if !matches!(&error, AuthorityError::Api(error) if error.code() == Some(CONFLICT)) {
            server.client.report(action, &error);
        }
    };
    loop {
        let current = server.certificates.borrow().clone();
        let known = current.as_ref().map(|it| it.authority.clone());
        let stored = load_or_store(&server, known.clone()).await;
        // Certificates are renewed even while the API server is down.
        let authority = stored.map_err(|error| report("read the mesh's CA", error)).ok().or(known);
        let is_current = |authority: &Authority| {
            current.as_ref().is_some_and(|it| {
                it.authority.certificate() == authority.certificate()
                    && it.created.elapsed() < RENEWAL_AGE
            })
        };
        let renewed =
            authority.filter(|it| !is_current(it)).map(|it| Certificates::issue(it, &server));
        let renewed =
            renewed.and_then(|it| it.map_err(|error| report("issue certificates", error)).ok());
        if let Some(certificates) = renewed.map(Arc::new).or(current) {
            if let Err(error) = publish_bundle(&server, &certificates.bundle).await {
                report("update the webhook's caBundle", error);
            }
            server.certificates.send_replace(Some(certificates));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The CA in the Secret. If that has none, stores `known`, which running sidecars trust, or a new one.
async fn load_or_store(
    server: &MeshServer,
    known: Option<Authority>,
) -> Result<Authority, AuthorityError> {
    let collection = format!("/api/v1/namespaces/{}/secrets", server.service.namespace);
    let path = format!("{collection}/{}", server.service.name);
    let secret = server.client.get(&path).await?;
    if let Some(encoded) = secret.as_ref().and_then(|secret| secret["data"].get(SECRET_KEY)) {
        let stored = STANDARD.decode(text(encoded)).map_err(|_| AuthorityError::Damaged)?;
        return serde_json::from_slice(&stored).map_err(|_| AuthorityError::Damaged);
    }
    let authority = known.map_or_else(Authority::create, Ok).map_err(failed)?;
    let data = json!({SECRET_KEY: STANDARD.encode(json!(authority).to_string())});
    // If another replica is faster, both requests fail with a conflict.
    match secret {
        Some(secret) => {
            let metadata = json!({"resourceVersion": secret["metadata"]["resourceVersion"]});
            server.client.patch(&path, &json!({"metadata": metadata, "data": data})).await?
        }
        None => {
            let secret = json!({"metadata": {"name": server.service.name}, "data": data});
            server.client.create(&collection, &secret).await?
        }
    };
    tracing::info!("the mesh's CA is stored in the Secret {}", server.service);
    Ok(authority)
}

/// The API path of the MutatingWebhookConfiguration with this name.
pub(in crate::kubernetes) fn webhook_path(name: &str) -> String {
    format!("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{name}")
}

async fn publish_bundle(server: &MeshServer, bundle: &str) -> Result<(), AuthorityError> {
    let name = &server.service.name;
    let path = webhook_path(name);
    let configuration = server.client.get(&path).await?;
    let current = configuration.ok_or_else(|| AuthorityError::NoWebhook(name.clone()))?;
    let mut webhooks = current["webhooks"].clone();
    for webhook in webhooks.as_array_mut().into_iter().flatten() {
        webhook["clientConfig"]["caBundle"] = STANDARD.encode(bundle).into();
    }
    if webhooks != current["webhooks"] {
        let metadata = json!({"resourceVersion": current["metadata"]["resourceVersion"]});
        server.client.patch(&path, &json!({"metadata": metadata, "webhooks": webhooks})).await?;
    }
    Ok(())
}
