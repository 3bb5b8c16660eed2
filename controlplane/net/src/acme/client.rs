//! Sends ACME requests with the control plane's HTTP client.
//!
//! instant-acme panics on some responses, which would end the node. It sees none of those.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{HOST, RETRY_AFTER};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};

use super::schedule::MAX_RETRY_AFTER;
use super::unix_now;
use crate::http_client::{Connection, Trusted, tls_builder};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

/// The HTTP client of one ACME order. Clones share the last `Retry-After`.
#[derive(Clone)]
pub(super) struct CaClient {
    trusted: Trusted,
    /// The `Retry-After` of the CA's last response in seconds, or 0. Recorded here because
    /// instant-acme's errors do not include it.
    retry_after: Arc<AtomicU64>,
}

impl CaClient {
    pub(super) fn new(trusted: Trusted) -> Self {
        Self { trusted, retry_after: Arc::default() }
    }

    /// The seconds that the last response has asked us to wait.
    pub(super) fn retry_after(&self) -> Option<u64> {
        Some(self.retry_after.load(Ordering::Relaxed)).filter(|seconds| *seconds > 0)
    }

    /// The body of a successful GET, as JSON.
    pub(super) async fn get_json(&self, url: &str) -> Option<serde_json::Value> {
        let request =
            Request::get(url).header("user-agent", "corelane").body(Full::default()).ok()?;
        let response = self.send(request).await.ok().filter(|it| it.status().is_success())?;
        serde_json::from_slice(response.body()).ok()
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, BoxError> {
        let url = request.uri().clone();
        self.retry_after.store(0, Ordering::Relaxed);
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(request)).await;
        let response =
            response.map_err(|_| format!("{url}: no response within {REQUEST_TIMEOUT:?}"))?;
        let mut response = response.map_err(|error| format!("{url}: {error}"))?;

        let delay = retry_after(response.headers()).unwrap_or(0).min(MAX_RETRY_AFTER);
        self.retry_after.store(delay, Ordering::Relaxed);
        // instant-acme would add it to the clock unchecked.
        response.headers_mut().remove(RETRY_AFTER);

        let is_problem = response.body().trim_ascii_start().starts_with(b"{");
        if response.status().as_u16() >= 400 && !is_problem {
            return Err(format!("{url}: status {}", response.status()).into());
        }
        Ok(response)
    }

    async fn exchange(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Bytes>, BoxError> {
        let url = request.uri().clone();
        let authority = url.authority().ok_or("the URL has no host")?;
        let host = authority.host().trim_matches(['[', ']']);
        let is_tls = url.scheme_str() != Some("http");
        request.headers_mut().insert(HOST, authority.as_str().parse()?);
        *request.uri_mut() = url.path_and_query().map_or("/", |target| target.as_str()).parse()?;
        let roots = is_tls.then(|| (self.trusted)()).transpose()?;
        let tls = roots.map(|roots| (Arc::new(tls_builder(roots).with_no_client_auth()), host));
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let response = Connection::open_url(host, port, is_tls).await?.send(tls, request).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        Ok(Response::from_parts(head, body))
    }
}

impl HttpClient for CaClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            // All other requests of an order are HEAD or POST (RFC 8555 section 6.3).
            let is_for_directory = head.method == Method::GET;

            let response = client.send(Request::from_parts(head, Full::new(body.to_bytes()))).await;
            let (parts, body) = response.map_err(instant_acme::Error::Other)?.into_parts();
            if is_for_directory && !parts.status.is_success() {
                let cause = format!("the CA's directory has the status {}", parts.status);
                return Err(instant_acme::Error::Other(cause.into()));
            }
            if is_for_directory && !has_nonce_url(&body) {
                return Err("the CA's directory has no valid URL in newNonce".into());
            }
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

fn has_nonce_url(directory: &[u8]) -> bool {
    let directory: serde_json::Value = serde_json::from_slice(directory).unwrap_or_default();
    directory["newNonce"].as_str().is_some_and(|url| url.parse::<Uri>().is_ok())
}

/// The delay in a `Retry-After` header, which has seconds or a date (RFC 9110 section 10.2.3).
fn retry_after(headers: &HeaderMap) -> Option<u64> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    value.parse().ok().or_else(|| {
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?;
        u64::try_from(date.as_second()).ok()?.checked_sub(unix_now())
    })
}
