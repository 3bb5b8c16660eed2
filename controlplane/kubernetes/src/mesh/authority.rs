//! The mesh's CA, which is stored in a Secret, and the control plane's own certificates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use controlplane::cluster::{authorities_pem, trust_bundle};
use raft::peer::{Authority, LightAcceptor, NodeKey};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::MeshServer;
use super::rotation::Signers;
use crate::RETRY_INTERVAL;
use crate::client::{ApiError, CONFLICT};
use crate::objects::text;

/// Age at which the mesh control plane replaces its own TLS certificates, which are valid for 72
/// hours.
const RENEWAL_AGE: Duration = Duration::from_secs(3_600);
/// The key in the CA Secret that holds the trust anchor's certificate and private key.
const ANCHOR_KEY: &str = "authority.json";
/// The key in the CA Secret that holds the CAs for pod certificates, after the first rotation.
const SIGNERS_KEY: &str = "signers.json";
/// The annotation of the Secret that starts a rotation.
const ROTATE_ANNOTATION: &str = "corelane.dev/rotate";

#[derive(Debug, thiserror::Error)]
enum AuthorityError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("{0} in the Secret is damaged; restore it, or remove it to get a new CA")]
    Damaged(&'static str),
    #[error("there is no MutatingWebhookConfiguration {0}")]
    NoWebhook(String),
    #[error("{0}")]
    Certificate(String),
}

fn failed(error: impl ToString) -> AuthorityError {
    AuthorityError::Certificate(error.to_string())
}

/// The CA certificates and private keys stored in the mesh's Kubernetes Secret.
#[derive(Clone)]
pub(super) struct AuthorityKeys {
    /// The CA that signs the control plane's own certificates. Sidecars pin its fingerprint.
    pub(super) anchor: Authority,
    pub(super) signers: Signers,
}

impl AuthorityKeys {
    /// Creates the key set. Without `signers` (before the first rotation), the trust anchor also
    /// signs pod certificates.
    fn new(anchor: Authority, signers: Option<Signers>) -> Self {
        Self { signers: signers.unwrap_or_else(|| Signers::only(anchor.clone())), anchor }
    }
}

impl PartialEq for AuthorityKeys {
    fn eq(&self, other: &Self) -> bool {
        self.anchor.certificate() == other.anchor.certificate()
            && self.signers.certificates() == other.signers.certificates()
            && self.signers.current.has_certificates_of(&other.signers.current)
    }
}

/// The mesh CAs, and the TLS configurations of the sidecar and webhook ports.
pub(super) struct Certificates {
    pub(super) keys: AuthorityKeys,
    /// The certificates of the CAs that sign pod certificates, in PEM.
    pub(super) bundle: String,
    pub(super) for_sidecars: LightAcceptor,
    pub(super) for_webhook: Arc<ServerConfig>,
    created: Instant,
}

impl Certificates {
    fn issue(keys: AuthorityKeys, server: &MeshServer) -> Result<Self, AuthorityError> {
        let authority = &keys.anchor;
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
            for_sidecars: LightAcceptor::new(authority).map_err(failed)?,
            for_webhook: Arc::new(for_webhook),
            bundle: trust_bundle(&keys.signers.certificates(), &keys.signers.current.certificate()),
            keys,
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
    // A step of a rotation counts only from when this replica serves it.
    let mut step_start = Instant::now();
    let mut expiry_warning = super::issuer::ExpiryWarning::default();
    loop {
        let current = server.certificates.borrow().clone();
        let known = current.as_ref().map(|it| it.keys.clone());
        let is_step_over = current.is_some() && step_start.elapsed() >= server.rotation_step;
        let issuer = load_issuer(&server).await;
        let stored = load_or_store(&server, known.clone(), issuer, is_step_over).await;
        if !matches!((&stored, &known), (Ok(stored), Some(known)) if stored == known) {
            step_start = Instant::now();
        }
        // Certificates are renewed even while the API server is down.
        let keys = stored.map_err(|error| report("read the mesh's CA", error)).ok().or(known);
        let is_current = |keys: &AuthorityKeys| {
            current
                .as_ref()
                .is_some_and(|it| it.keys == *keys && it.created.elapsed() < RENEWAL_AGE)
        };
        let renewed = keys.filter(|it| !is_current(it)).map(|it| Certificates::issue(it, &server));
        let renewed =
            renewed.and_then(|it| it.map_err(|error| report("issue certificates", error)).ok());
        if let Some(certificates) = renewed.map(Arc::new).or(current) {
            expiry_warning.check(&certificates.keys.signers.current);

            let anchor = authorities_pem(&[certificates.keys.anchor.certificate().to_vec()]);
            if let Err(error) = publish_bundle(&server, &anchor).await {
                report("update the webhook's caBundle", error);
            }
            server.certificates.send_replace(Some(certificates));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The user's own CA, if one is configured and usable. Otherwise the stored CA goes on signing.
async fn load_issuer(server: &MeshServer) -> Option<Authority> {
    let name = server.issuer_secret.as_deref()?;
    let loaded = super::issuer::load(server, name).await;

    let action = format!("use the CA in the Secret {name}");
    loaded.map_err(|error| server.client.report(&action, &error)).ok()
}

/// Deserializes one data entry of the CA Secret.
fn entry<T: DeserializeOwned>(
    secret: &Value,
    name: &'static str,
) -> Result<Option<T>, AuthorityError> {
    let decode = |encoded| serde_json::from_slice(&STANDARD.decode(text(encoded)).ok()?).ok();
    secret["data"].get(name).map(|it| decode(it).ok_or(AuthorityError::Damaged(name))).transpose()
}

/// Loads the CA keys from the Secret, and advances a rotation if a step is due. If the Secret has
/// no keys, stores `known` (which running sidecars trust) or newly generated keys.
async fn load_or_store(
    server: &MeshServer,
    known: Option<AuthorityKeys>,
    issuer: Option<Authority>,
    is_step_over: bool,
) -> Result<AuthorityKeys, AuthorityError> {
    let collection = format!("/api/v1/namespaces/{}/secrets", server.service.namespace);
    let path = format!("{collection}/{}", server.service.name);
    let secret = server.client.get(&path).await?.unwrap_or_default();
    let mut metadata = json!({"resourceVersion": secret["metadata"]["resourceVersion"]});
    let (keys, change) = match (entry(&secret, ANCHOR_KEY)?, known) {
        (Some(anchor), known) => {
            let mut keys = AuthorityKeys::new(anchor, entry(&secret, SIGNERS_KEY)?);
            if let Some(signers) = issuer.and_then(|issuer| keys.signers.towards(&issuer)) {
                keys.signers = signers;
                (keys, "the CA of --issuer-secret is stored")
            } else {
                let is_requested = server.issuer_secret.is_none()
                    && secret["metadata"]["annotations"][ROTATE_ANNOTATION] == "true";
                match keys.signers.is_rotating() {
                    true if is_step_over && known.as_ref() == Some(&keys) => {}
                    false if is_requested => {
                        metadata["annotations"] = json!({ROTATE_ANNOTATION: null});
                    }
                    _ => return Ok(keys),
                }

                keys.signers = keys.signers.step().map_err(failed)?;
                let phase = keys.signers.phase();
                (keys, phase)
            }
        }
        (None, Some(known)) => (known, "the mesh's CA is stored"),
        (None, None) => (
            AuthorityKeys::new(Authority::create().map_err(failed)?, issuer.map(Signers::only)),
            "the mesh's CA is stored",
        ),
    };
    let encode = |value: Value| STANDARD.encode(value.to_string());
    let signers = (keys != AuthorityKeys::new(keys.anchor.clone(), None))
        .then(|| encode(json!(keys.signers)));
    let mut data = json!({ANCHOR_KEY: encode(json!(keys.anchor)), SIGNERS_KEY: signers});
    // If another replica is faster, both requests fail with a conflict.
    if secret.is_null() {
        data.as_object_mut().into_iter().for_each(|data| data.retain(|_, it| !it.is_null()));
        let secret = json!({"metadata": {"name": server.service.name}, "data": data});
        server.client.create(&collection, &secret).await?;
    } else {
        server.client.patch(&path, &json!({"metadata": metadata, "data": data})).await?;
    }
    tracing::info!("Secret {}: {change}", server.service);
    Ok(keys)
}

/// The API path of the MutatingWebhookConfiguration with this name.
pub(crate) fn webhook_path(name: &str) -> String {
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
