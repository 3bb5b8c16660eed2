//! The CA of a controller's replicas. The first replica stores it in the Secret `SERVICE-replicas`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use documents::resources::model::Id;
use raft::peer::Authority;
use serde_json::json;
use tokio::sync::watch;

use crate::RETRY_INTERVAL;
use crate::client::{ApiClient, ApiError, CONFLICT};
use crate::objects::text;

/// The entry of the Secret that has the CA's certificate and key.
const AUTHORITY_KEY: &str = "authority.json";
/// Interval at which the CA's Secret is read again. Emptying the Secret replaces the CA.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum SecretError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("{AUTHORITY_KEY} is damaged; remove it to get a new CA")]
    Damaged,
    #[error("{0}")]
    Certificate(String),
}

/// Loads or creates the controller replicas' CA in the Secret `SERVICE-replicas`, and periodically
/// reloads it into `current`.
pub(super) async fn follow(
    client: ApiClient,
    service: Id,
    current: watch::Sender<Option<Authority>>,
) {
    let secret = Id { name: format!("{}-replicas", service.name), ..service };
    loop {
        let pause = match load_or_create(&client, &secret).await {
            Ok(authority) => {
                current.send_replace(Some(authority));
                REFRESH_INTERVAL
            }
            // Another replica has stored its CA first.
            Err(SecretError::Api(error)) if error.code() == Some(CONFLICT) => Duration::ZERO,
            Err(error) => {
                client.report(&format!("use the Secret {secret}"), &error);
                RETRY_INTERVAL
            }
        };
        tokio::time::sleep(pause).await;
    }
}

async fn load_or_create(client: &ApiClient, id: &Id) -> Result<Authority, SecretError> {
    let collection = format!("/api/v1/namespaces/{}/secrets", id.namespace);
    let path = format!("{collection}/{}", id.name);
    let secret = client.get(&path).await?;
    if let Some(encoded) = secret.as_ref().and_then(|it| it["data"].get(AUTHORITY_KEY)) {
        let json = STANDARD.decode(text(encoded)).map_err(|_| SecretError::Damaged)?;
        return serde_json::from_slice(&json).map_err(|_| SecretError::Damaged);
    }
    let authority = Authority::create().map_err(|error| SecretError::Certificate(error.into()))?;
    let data = json!({AUTHORITY_KEY: STANDARD.encode(json!(authority).to_string())});
    match secret {
        Some(secret) => {
            let metadata = json!({"resourceVersion": secret["metadata"]["resourceVersion"]});
            client.patch(&path, &json!({"metadata": metadata, "data": data})).await?
        }
        None => {
            client
                .create(&collection, &json!({"metadata": {"name": id.name}, "data": data}))
                .await?
        }
    };
    tracing::info!("Secret {id}: the CA of the replicas is stored");
    Ok(authority)
}
