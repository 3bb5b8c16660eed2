//! The HTTP/1.1 client of jobs, notifications, traces and key sets. It reuses connections, and owns
//! the framing of requests, their default headers and the end of a response body.
//!
//! It never pauses or retries because of a response. Callers set their own timeouts, and read
//! [`Response::retry_after`].

mod idle;
mod link;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_LENGTH, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::http::response::Parts;
use hyper::{HeaderMap, Method, Request};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;

use self::idle::IdleLinks;
use self::link::Link;
use crate::http_client::{HttpError, Trusted};

const DEFAULT_USER_AGENT: &str = concat!("corelane/", env!("CARGO_PKG_VERSION"));
/// Idle time from which a request that cannot be sent again avoids a connection. No common server
/// closes an idle connection earlier.
const SAFE_IDLE_TIME: Duration = Duration::from_secs(1);

/// The server to which a request goes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Origin {
    /// A name, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The name that the certificate must have. `None` without TLS, and so without `HTTPS_PROXY`.
    pub tls_name: Option<String>,
}

/// What happens if a reused connection closes before any byte of the response. The server may have
/// closed it for being idle, or may have processed the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resend {
    /// The request is sent once more, on a new connection.
    Once,
    /// The request fails.
    Never,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct SendError {
    /// The address of the server, if there was a direct connection to it.
    pub peer: Option<SocketAddr>,
    /// The failure.
    pub cause: HttpError,
}

/// Why a body was not read whole.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body exceeds this number of bytes.
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    /// The connection has failed, or has ended before the announced length.
    #[error(transparent)]
    Incomplete(#[from] hyper::Error),
}

/// An HTTP client with a pool of idle connections. Use it on one runtime, which drives them.
pub struct Client {
    trusted: Trusted,
    has_title_case: bool,
    idle: Arc<IdleLinks>,
}

impl Client {
    /// Creates a client that reads `trusted` for each new TLS connection.
    pub fn new(trusted: Trusted) -> Self {
        Self { trusted, has_title_case: false, idle: Arc::default() }
    }

    /// Writes header names as `Content-Length` instead of in lower case.
    #[must_use]
    pub fn with_title_case(self) -> Self {
        Self { has_title_case: true, ..self }
    }

    /// Sends a request that has a `Host` header, and a target in origin form.
    ///
    /// # Errors
    /// If no response head arrives. After [`HttpError::Exhausted`], the request can be sent again.
    pub async fn send(
        &self,
        origin: &Origin,
        mut request: Request<Bytes>,
        resend: Resend,
    ) -> Result<Response, SendError> {
        add_default_headers(&mut request);
        let max_idle_time = if resend == Resend::Never { SAFE_IDLE_TIME } else { Duration::MAX };

        while let Some(mut link) = self.idle.take(origin, max_idle_time) {
            let mut error = match link.send(request.clone().map(Full::new)).await {
                Ok(response) => return Ok(self.response(origin, link, response)),
                Err(error) => error,
            };

            let is_unwritten = error.take_message().is_some();
            if is_unwritten {
                continue;
            }
            if resend == Resend::Once && !link.has_received() {
                break;
            }
            return Err(SendError { peer: link.peer, cause: error.into_error().into() });
        }

        let opened = Link::open(origin, &self.trusted, self.has_title_case).await;
        let mut link = opened.inspect_err(|error| {
            if matches!(error.cause, HttpError::Exhausted(_)) {
                self.close_idle();
            }
        })?;
        match link.send(request.map(Full::new)).await {
            Ok(response) => Ok(self.response(origin, link, response)),
            Err(error) => Err(SendError { peer: link.peer, cause: error.into_error().into() }),
        }
    }

    /// Closes the idle connections, to free their descriptors.
    pub fn close_idle(&self) {
        self.idle.clear();
    }

    fn response(
        &self,
        origin: &Origin,
        link: Link,
        response: hyper::Response<Incoming>,
    ) -> Response {
        let (head, body) = response.into_parts();
        let peer = link.peer;
        let lease = Lease { link, origin: origin.clone(), idle: self.idle.clone() };

        Response { head, peer, body, lease: Some(lease) }
    }
}

fn add_default_headers(request: &mut Request<Bytes>) {
    // Some servers respond with 411 if such a request has no length (RFC 9110 section 8.6).
    let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    if expects_body && request.body().is_empty() {
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }

    let user_agent = HeaderValue::from_static(DEFAULT_USER_AGENT);
    request.headers_mut().entry(USER_AGENT).or_insert(user_agent);
}

/// A connection in use, and the pool to which it returns.
struct Lease {
    link: Link,
    origin: Origin,
    idle: Arc<IdleLinks>,
}

/// A response whose body has not been read yet. Its connection is reused once the body has ended,
/// and closed if the response is dropped earlier.
pub struct Response {
    /// The status and the headers.
    pub head: Parts,
    /// The address of the server, unless the connection goes through `HTTPS_PROXY`.
    pub peer: Option<SocketAddr>,
    body: Incoming,
    lease: Option<Lease>,
}

impl Response {
    /// The next part of the body, or `None` at its end.
    ///
    /// # Errors
    /// If the body is incomplete.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(data) = frame?.into_data() {
                return Ok(Some(data));
            }
        }

        if let Some(Lease { link, origin, idle }) = self.lease.take()
            && let Some(link) = link.finish().await
        {
            idle.put(origin, link);
        }
        Ok(None)
    }

    /// The rest of the body.
    ///
    /// # Errors
    /// If the body is incomplete, or has more than `max_bytes`.
    pub async fn bytes(&mut self, max_bytes: usize) -> Result<Vec<u8>, BodyError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if body.len() + chunk.len() > max_bytes {
                return Err(BodyError::TooLarge(max_bytes));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    /// The delay that the header `Retry-After` asks for.
    pub fn retry_after(&self) -> Option<Duration> {
        retry_after(&self.head.headers, Timestamp::now())
    }
}

/// The delay in `Retry-After`, which has seconds or a date (RFC 9110 section 10.2.3).
fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => {
            DateTimeParser::new().parse_timestamp(text).ok()?.duration_since(now).try_into().ok()
        }
    }
}

#[cfg(test)]
mod tests;
