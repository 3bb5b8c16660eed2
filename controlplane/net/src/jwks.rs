//! Fetches the public keys of token issuers, and keeps them current. All fetches share one thread.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use credentials::{KeySet, KeySetError, KeyStore};
use hyper::body::Bytes;
use hyper::{Request, StatusCode, Uri, header};
use routing::config::auth::Issuer;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::http_client::Trusted;
use crate::http_pool::{Client, Origin, Resend, SendError};
use crate::runtime::start_runtime;

/// Timeout of one fetch, including discovery.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between two fetches of an issuer's JWKS, even if its `max-age` is shorter.
const MIN_REFRESH: Duration = Duration::from_secs(5);
const MAX_REFRESH: Duration = Duration::from_secs(300);
/// Initial delay after a failed fetch. The delay doubles with each failure, up to a maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_BODY_BYTES: usize = 1 << 20;

static RUNTIME: LazyLock<std::io::Result<Handle>> = LazyLock::new(|| start_runtime("jwks"));

/// The key store of each issuer.
pub type KeyStores = HashMap<Issuer, Arc<KeyStore>>;

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("no response within {FETCH_TIMEOUT:?}")]
    Timeout,
    #[error("'{0}' is no valid URL")]
    Url(String),
    #[error("{0}: {1}")]
    Http(Uri, Box<SendError>),
    #[error("{0} responded with {1}")]
    Status(Uri, StatusCode),
    #[error("{0}: the body is incomplete, or larger than {MAX_BODY_BYTES} bytes")]
    Body(Uri),
    #[error("the discovery document {0}")]
    Discovery(&'static str),
    #[error(transparent)]
    KeySet(#[from] KeySetError),
}

/// Returns a store for each issuer, reusing those in `previous`. The keys of a new store are fetched
/// in the background for as long as it is in use.
pub fn follow(issuers: &HashSet<Issuer>, previous: &KeyStores, trusted: &Trusted) -> KeyStores {
    let store =
        |issuer: &Issuer| previous.get(issuer).cloned().unwrap_or_else(|| start(issuer, trusted));
    issuers.iter().map(|issuer| (issuer.clone(), store(issuer))).collect()
}

fn start(issuer: &Issuer, trusted: &Trusted) -> Arc<KeyStore> {
    let requested = Arc::new(Notify::new());
    let notify = requested.clone();
    let store = Arc::new(KeyStore::new(move || notify.notify_one()));
    match &*RUNTIME {
        Ok(runtime) => {
            runtime.spawn(refresh(
                issuer.clone(),
                Arc::downgrade(&store),
                requested,
                trusted.clone(),
            ));
        }
        Err(error) => {
            tracing::error!(
                issuer = issuer.name,
                "cannot start the thread that fetches keys: {error}"
            );
            store.complete_fetch(None);
        }
    }
    store
}

async fn refresh(issuer: Issuer, store: Weak<KeyStore>, requested: Arc<Notify>, trusted: Trusted) {
    let client = Client::new(trusted).with_title_case();
    let mut retry_delay: Option<Duration> = None;
    let mut was_empty = false;
    while store.strong_count() > 0 {
        let was_requested = is_requested(&store);
        let fetched = timeout(FETCH_TIMEOUT, fetch(&issuer, &client)).await;
        if !was_requested && is_requested(&store) {
            continue; // the token that has asked meanwhile may be newer than this response
        }
        let (keys, delay) = match fetched.unwrap_or(Err(FetchError::Timeout)) {
            Ok((keys, max_age)) => {
                if !std::mem::replace(&mut was_empty, keys.is_empty()) && was_empty {
                    tracing::warn!(
                        issuer = issuer.name,
                        "the issuer has no signing key of the types RSA with 2,048 bits or more, P-256, P-384, P-521 or Ed25519"
                    );
                } else if retry_delay.is_some() {
                    tracing::info!(issuer = issuer.name, "fetched the keys of the issuer");
                }
                retry_delay = None;
                (Some(keys), max_age.unwrap_or(MAX_REFRESH).clamp(MIN_REFRESH, MAX_REFRESH))
            }
            Err(error) => {
                if retry_delay.is_none() {
                    tracing::warn!(
                        issuer = issuer.name,
                        "cannot fetch the keys of the issuer; earlier ones stay in use: {error}"
                    );
                }
                let delay =
                    retry_delay.map_or(MIN_RETRY_DELAY, |last| MAX_RETRY_DELAY.min(2 * last));
                (None, *retry_delay.insert(delay))
            }
        };
        if let Some(store) = store.upgrade() {
            store.complete_fetch(keys);
        }
        let _ = timeout(delay, requested.notified()).await;
    }
}

/// Whether a fetch of the issuer's JWKS has been requested, which means that JWT validations are
/// waiting for it.
fn is_requested(store: &Weak<KeyStore>) -> bool {
    store.upgrade().is_some_and(|store| store.is_fetching())
}

/// Returns the issuer's keys, and how long they may be cached.
async fn fetch(issuer: &Issuer, client: &Client) -> Result<(KeySet, Option<Duration>), FetchError> {
    let url = match &issuer.jwks_uri {
        Some(url) => url.clone(),
        None => discover(&issuer.name, client).await?,
    };
    let (body, max_age) = get(&url, client).await?;
    Ok((KeySet::parse(&body)?, max_age))
}

/// Finds the URL of an issuer's key set (OpenID Connect Discovery 1.0, section 4).
async fn discover(issuer: &str, client: &Client) -> Result<String, FetchError> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let document: Value = serde_json::from_slice(&get(&url, client).await?.0)
        .map_err(|_| FetchError::Discovery("is not JSON"))?;
    if document["issuer"] != issuer {
        return Err(FetchError::Discovery("names another issuer"));
    }
    match document["jwks_uri"].as_str() {
        Some(url) if url.starts_with("https://") || issuer.starts_with("http://") => Ok(url.into()),
        Some(_) => Err(FetchError::Discovery("has a jwks_uri without https://")),
        None => Err(FetchError::Discovery("has no jwks_uri")),
    }
}

/// Returns the body of a URL with its `max-age`. Redirects are not followed.
async fn get(url: &str, client: &Client) -> Result<(Vec<u8>, Option<Duration>), FetchError> {
    let invalid = || FetchError::Url(url.escape_debug().to_string());
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let authority = uri.authority().ok_or_else(invalid)?;
    let is_tls = uri.scheme_str() != Some("http");
    let host = authority.host().trim_matches(['[', ']']);
    let origin = Origin {
        host: host.to_owned(),
        port: authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
        tls_name: is_tls.then(|| host.to_owned()),
    };

    let request = Request::get(uri.path_and_query().map_or("/", |target| target.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::ACCEPT, "application/json, application/jwk-set+json")
        .header(header::USER_AGENT, "corelane")
        .body(Bytes::new())
        .map_err(|_| invalid())?;
    let response = client.send(&origin, request, Resend::Once).await;
    let mut response = response.map_err(|error| FetchError::Http(uri.clone(), error.into()))?;
    if response.head.status != StatusCode::OK {
        return Err(FetchError::Status(uri.clone(), response.head.status));
    }

    let directives = response.head.headers.get(header::CACHE_CONTROL);
    let mut directives = directives.and_then(|it| it.to_str().ok()).unwrap_or_default().split(',');
    let max_age = directives.find_map(|it| it.trim().strip_prefix("max-age=")?.parse().ok());

    let body = response.bytes(MAX_BODY_BYTES).await.map_err(|_| FetchError::Body(uri.clone()))?;
    Ok((body, max_age.map(Duration::from_secs)))
}
