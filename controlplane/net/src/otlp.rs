//! Exports spans to an OpenTelemetry collector, as OTLP over HTTP in JSON.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, StatusCode, Uri};
use serde_json::{Value, json};

use crate::http_client::Trusted;
use crate::http_pool::{Client, Origin, Resend, SendError};

/// Default collector port (IANA: otlp-http).
const DEFAULT_PORT: u16 = 4318;
/// Timeout of one attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a batch is retried. Later spans queue meanwhile, and are dropped when their queue is full.
const RETRY_WINDOW: Duration = Duration::from_secs(5);
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
/// Maximum pause that a `Retry-After` can cause.
const MAX_PAUSE: Duration = Duration::from_secs(3_600);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The URL of a collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    is_tls: bool,
    /// The host of the URL. An IPv6 address keeps its brackets.
    host: String,
    port: u16,
    path: String,
}

/// Why spans cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The URL is malformed.
    #[error("expected http://HOST:PORT or https://HOST:PORT, as in http://127.0.0.1:4318")]
    Url,
    /// An environment variable is malformed.
    #[error("{0}: expected NAME=VALUE pairs, separated by commas")]
    Variable(&'static str),
    /// The exporter's runtime cannot be created.
    #[error(transparent)]
    Runtime(#[from] std::io::Error),
    /// The request got no response.
    #[error("{0}")]
    Transport(String),
    /// The pause of an earlier `Retry-After` has not ended.
    #[error("the collector has asked for a pause")]
    Paused,
    /// The collector rejected the spans.
    #[error("the collector responds with {status}")]
    Rejected {
        /// The status of the response.
        status: StatusCode,
        /// The `Retry-After` header of the response.
        retry_after: Option<Duration>,
    },
}

impl From<SendError> for ExportError {
    fn from(error: SendError) -> Self {
        Self::Transport(error.to_string())
    }
}

impl FromStr for Collector {
    type Err = ExportError;

    fn from_str(url: &str) -> Result<Self, ExportError> {
        let uri: Uri = url.parse().map_err(|_| ExportError::Url)?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) =
            (uri.scheme_str(), uri.authority())
        else {
            return Err(ExportError::Url);
        };
        let (host, is_tls) = (authority.host().to_owned(), scheme == "https");
        let port = match authority.as_str().strip_prefix(&host) {
            Some("") if is_tls => Some(443),
            Some("") => Some(DEFAULT_PORT),
            Some(_) => authority.port_u16(),
            None => None, // credentials belong into OTEL_EXPORTER_OTLP_HEADERS
        };
        let port = port.filter(|_| !host.is_empty()).ok_or(ExportError::Url)?;
        let path = uri.path_and_query().map(|path| path.as_str()).filter(|path| path.len() > 1);
        Ok(Self { is_tls, host, port, path: path.unwrap_or("/v1/traces").to_owned() })
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}{}", self.host, self.port, self.path)
    }
}

/// Sends batches of spans, blocking its thread.
pub struct Exporter {
    collector: Collector,
    headers: HeaderMap,
    /// The JSON of the OTLP resource, which identifies this process.
    resource: String,
    client: Client,
    runtime: tokio::runtime::Runtime,
    /// Whether exports are currently failing. Batches are then not retried, so that a dead
    /// collector cannot delay a shutdown.
    is_failing: bool,
    /// The end of the pause that the collector has asked for. Batches are dropped until then.
    paused_until: Instant,
}

impl Exporter {
    /// Creates an exporter, reading the `OTEL_*` variables for headers and resource attributes.
    /// `service` is the default of `service.name`.
    ///
    /// # Errors
    /// When the variable for headers is malformed.
    pub fn new(collector: Collector, service: &str, trusted: Trusted) -> Result<Self, ExportError> {
        let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Ok(Self {
            collector,
            headers: headers(&env)?,
            resource: resource(service, &env).to_string(),
            client: Client::new(trusted).with_title_case(),
            runtime: crate::runtime::build_intermittent_runtime()?,
            is_failing: false,
            paused_until: Instant::now(),
        })
    }

    /// The collector's URL.
    pub fn collector(&self) -> &Collector {
        &self.collector
    }

    /// Sends spans, given as one JSON object on each line, and retries as OTLP/HTTP specifies.
    ///
    /// # Errors
    /// The failure of the last attempt.
    pub fn export(&mut self, spans: &[u8]) -> Result<(), ExportError> {
        if Instant::now() < self.paused_until {
            return Err(ExportError::Paused);
        }

        let body = Bytes::from(body(&self.resource, spans));
        let deadline = Instant::now() + RETRY_WINDOW;
        let mut backoff = FIRST_BACKOFF;
        loop {
            let result = self.runtime.block_on(async {
                let late =
                    |_| ExportError::Transport(format!("no response within {REQUEST_TIMEOUT:?}"));
                tokio::time::timeout(REQUEST_TIMEOUT, self.post(body.clone()))
                    .await
                    .map_err(late)?
            });
            let pause = match &result {
                Err(ExportError::Transport(_)) => Some(backoff),
                Err(ExportError::Rejected { status, retry_after })
                    if matches!(status.as_u16(), 429 | 502..=504) =>
                {
                    let requested = retry_after.unwrap_or_default().min(MAX_PAUSE);
                    self.paused_until = Instant::now() + requested;
                    Some(requested.max(backoff))
                }
                _ => None,
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let Some(pause) = pause.filter(|pause| !self.is_failing && *pause < left) else {
                self.is_failing = result.is_err();
                return result;
            };
            std::thread::sleep(pause);
            backoff *= 2;
        }
    }

    async fn post(&self, body: Bytes) -> Result<(), ExportError> {
        let Collector { is_tls, host, port, path } = &self.collector;
        let mut request = Request::post(path)
            .header(header::HOST, format!("{host}:{port}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|_| ExportError::Url)?;
        request.headers_mut().extend(self.headers.clone());

        let host = host.trim_matches(['[', ']']).to_owned();
        let origin = Origin { tls_name: is_tls.then(|| host.clone()), host, port: *port };
        let mut response = self.client.send(&origin, request, Resend::Once).await?;

        // Only the status matters, but the connection is reused only after the whole body.
        _ = response.bytes(MAX_RESPONSE_BYTES).await;
        match response.head.status {
            status if status.is_success() => Ok(()),
            status => Err(ExportError::Rejected { status, retry_after: response.retry_after() }),
        }
    }
}

fn body(resource: &str, spans: &[u8]) -> Vec<u8> {
    let head = format!(
        r#"{{"resourceSpans":[{{"resource":{resource},"scopeSpans":[{{"scope":{{"name":"corelane"}},"spans":["#
    );
    let list = spans.trim_ascii_end().iter().map(|byte| if *byte == b'\n' { b',' } else { *byte });
    head.bytes().chain(list).chain(*b"]}]}]}").collect()
}

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Parses a variable of the form `a=1,b=percent%20encoded`.
fn pairs(name: &'static str, env: Environment<'_>) -> Result<Vec<(String, String)>, ExportError> {
    let pair = |text: &str| {
        let (key, value) = text.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
        let value = percent_encoding::percent_decode_str(value.trim()).decode_utf8().ok()?;
        Some((key.trim().to_owned(), value.into_owned()))
    };
    let text = env(name).unwrap_or_default();
    let items = text.split(',').filter(|item| !item.trim().is_empty());
    items.map(|item| pair(item).ok_or(ExportError::Variable(name))).collect()
}

fn headers(env: Environment<'_>) -> Result<HeaderMap, ExportError> {
    let mut headers = HeaderMap::new();
    for variable in ["OTEL_EXPORTER_OTLP_HEADERS", "OTEL_EXPORTER_OTLP_TRACES_HEADERS"] {
        for (name, value) in pairs(variable, env)? {
            let header =
                HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
            let (name, value) = header.ok_or(ExportError::Variable(variable))?;
            headers.insert(name, value);
        }
    }
    Ok(headers)
}

fn resource(service: &str, env: Environment<'_>) -> Value {
    let host = host_info::hostname();
    let defaults = [
        ("service.name", service.to_owned()),
        ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
        ("service.instance.id", format!("{host}:{}", std::process::id())),
        ("host.name", host),
    ];
    let mut attributes = defaults.map(|(key, value)| (key.to_owned(), value)).to_vec();
    let named = env("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name));
    // The OpenTelemetry specification says to discard a malformed value.
    let given = pairs("OTEL_RESOURCE_ATTRIBUTES", env)
        .inspect_err(|error| tracing::warn!("{error}; it is ignored"));
    for (key, value) in given.unwrap_or_default().into_iter().chain(named) {
        match attributes.iter_mut().find(|(known, _)| *known == key) {
            Some((_, old)) => *old = value,
            None => attributes.push((key, value)),
        }
    }
    let attribute = |(key, value)| json!({"key": key, "value": {"stringValue": value}});
    json!({"attributes": Vec::from_iter(attributes.into_iter().map(attribute))})
}

#[cfg(test)]
mod tests;
