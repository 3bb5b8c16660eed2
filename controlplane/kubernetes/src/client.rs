//! Requests to the API server, with JSON bodies and a timeout.

use std::fmt::Display;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request};
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::Value;

use super::{StartError, Stats};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of all requests except lists and watches.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Seconds after which the API server ends a watch, which is then reopened.
pub(super) const WATCH_SECONDS: u32 = 30;
/// Time after which a silent connection is closed. It bounds lists and the start of watches, and
/// evicts dead connections from the pool. An idle watch is silent for [`WATCH_SECONDS`]; five seconds
/// later, kube would start it again without an error.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 4);
/// Minimum interval between logged failures. An outage fails every watch each second.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The longest path and query of a request. It leaves room for the path of the server's own URL.
const MAX_TARGET_BYTES: usize = 32 << 10;

pub(super) const NOT_FOUND: u16 = 404;
pub(super) const CONFLICT: u16 = 409;

/// An error from a request to the Kubernetes API server.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{message} ({code})")]
    Status { code: u16, message: String },
    #[error("{0}")]
    Transport(String),
}

impl ApiError {
    /// The HTTP status, if the API server has responded.
    pub(super) fn code(&self) -> Option<u16> {
        match self {
            Self::Status { code, .. } => Some(*code),
            Self::Transport(_) => None,
        }
    }
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::Status { code: status.code, message: status.message },
            other => Self::Transport(root_cause(&other)),
        }
    }
}

/// The message of the innermost error. The outer layers of kube's errors only name its middleware.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// A connection pool to the API server. Clones share it.
#[derive(Clone)]
pub(super) struct ApiClient {
    pub(super) kube: kube::Client,
    stats: Arc<Stats>,
    last_logged: Arc<Mutex<Option<Instant>>>,
}

impl ApiClient {
    /// Creates the API server client. It never falls back to `~/.kube/config`, whose current
    /// context may be any cluster.
    pub(super) async fn new(file: Option<&Path>, stats: Arc<Stats>) -> Result<Self, StartError> {
        let config = match file {
            Some(path) => read_kubeconfig(path).await.map_err(|error| StartError::Kubeconfig {
                path: path.into(),
                reason: root_cause(&error),
            })?,
            None => kube::Config::incluster()
                .map_err(|error| StartError::NotInCluster(error.to_string()))?,
        };
        Self::with_config(config, SILENCE_TIMEOUT, stats)
    }

    pub(super) fn with_config(
        mut config: kube::Config,
        silence_timeout: Duration,
        stats: Arc<Stats>,
    ) -> Result<Self, StartError> {
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = Some(silence_timeout);
        config.write_timeout = Some(silence_timeout);
        // The callers retry, with shorter pauses than kube's.
        config.default_retry = false;
        config.proxy_url = None;
        tracing::info!("watching the Kubernetes API server at {}", config.cluster_url);
        let kube = kube::Client::try_from(config)
            .map_err(|error| StartError::Credentials(error.to_string()))?;
        Ok(Self { kube: with_bounded_urls(kube), stats, last_logged: Arc::default() })
    }

    pub(super) fn default_namespace(&self) -> &str {
        self.kube.default_namespace()
    }

    /// The object at `path`, or `None` if there is none.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>, ApiError> {
        match self.send(Method::GET, path, Vec::new()).await {
            Err(error) if error.code() == Some(NOT_FOUND) => Ok(None),
            response => response.map(Some),
        }
    }

    pub(super) async fn create(&self, collection: &str, object: &Value) -> Result<Value, ApiError> {
        self.send(Method::POST, collection, object.to_string().into()).await
    }

    /// Applies a JSON merge patch. With `metadata.resourceVersion`, it fails with [`CONFLICT`] if
    /// the object has changed.
    pub(super) async fn patch(&self, path: &str, patch: &Value) -> Result<Value, ApiError> {
        self.send(Method::PATCH, path, patch.to_string().into()).await
    }

    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Value, ApiError> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request =
            Request::builder().method(method).uri(path).header(CONTENT_TYPE, content_type);
        let request = request.body(body).map_err(|error| ApiError::Transport(error.to_string()))?;
        // kube's own methods log a warning for each 404 of an unknown API version.
        let exchange = async {
            let (head, body) = self.kube.send(request.map(Into::into)).await?.into_parts();
            Ok::<_, kube::Error>((head.status, body.collect_bytes().await?))
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let (status, body) =
            response.map_err(|_| ApiError::Transport("the request timed out".into()))??;
        let json = serde_json::from_slice::<Value>(&body);
        if status.is_success() {
            return json.map_err(|error| ApiError::Transport(error.to_string()));
        }
        let message =
            json.unwrap_or_default()["message"].as_str().unwrap_or("the request failed").into();
        Err(ApiError::Status { code: status.as_u16(), message })
    }

    /// Counts a failure, and logs it unless another one was logged recently.
    pub(super) fn report(&self, action: &str, error: &dyn Display) {
        self.stats.errors.fetch_add(1, Ordering::Relaxed);
        let mut last = self.last_logged.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!("Kubernetes: cannot {action}: {error}");
        }
    }
}

/// Makes a request with an overlong URL fail. The API server chooses continue tokens and resource
/// versions, and kube panics if one of them makes a URL longer than 64 KiB.
fn with_bounded_urls(client: kube::Client) -> kube::Client {
    let namespace = client.default_namespace().to_owned();
    let send = move |request: Request<kube::client::Body>| {
        let client = client.clone();
        let bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());

        async move {
            if bytes > MAX_TARGET_BYTES {
                let reason = format!("the API server has asked for a URL of {bytes} bytes");
                return Err(kube::Error::Service(reason.into()));
            }
            client.send(request).await
        }
    };

    kube::Client::new(tower::service_fn(send), namespace)
}

async fn read_kubeconfig(path: &Path) -> Result<kube::Config, kube::config::KubeconfigError> {
    let file = Kubeconfig::read_from(path)?;
    kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await
}
