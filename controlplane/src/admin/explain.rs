//! The route that explains what the proxy would do with a request.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::routing::post;
use axum::{Extension, Router};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::limits::{parse, require};
use super::routes::{Routes, json_text, rejection, response};
use super::{Role, Visitor};

/// Path of the route that explains a request.
pub const EXPLAIN_REQUEST: &str = "/api/v1/requests/explain";

/// A request that is not sent.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RequestToExplain {
    /// The method, such as GET.
    pub method: String,
    /// The URL, with http:// or https://.
    pub url: String,
    /// Headers, each as `Name: value`.
    #[serde(default)]
    pub headers: Vec<String>,
    /// The client's address; by default 127.0.0.1.
    pub client: Option<IpAddr>,
}

/// The decisions about a request, in the order in which the proxy makes them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RequestExplanation {
    /// The decisions, up to the one that ends the request.
    pub steps: Vec<ExplanationStep>,
    /// The status, if the proxy would respond itself.
    pub status: Option<u16>,
    /// The end of the request, in one sentence.
    pub result: String,
}

/// One decision about a request.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExplanationStep {
    /// listener, route, authentication, access, limits, filters or backend.
    pub phase: String,
    /// The decision with its reason.
    pub text: String,
}

/// A [`RequestToExplain`] as a client would send it.
pub struct RequestHead {
    /// The request head, serialized as HTTP/1.1.
    pub text: String,
    /// The URL's port, or the default of its scheme.
    pub port: u16,
    /// Whether the URL has `https://`.
    pub uses_tls: bool,
    /// The client's address.
    pub client: IpAddr,
}

/// Why a request cannot be explained. The messages contain no header value.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRequest {
    /// The method is not a valid HTTP token.
    #[error("expected a method such as GET")]
    Method,
    /// The URL is malformed or relative.
    #[error("expected a URL as in http://example.com/path, without credentials")]
    Url,
    /// The header at this 1-based position is malformed.
    #[error("header {0}: expected 'Name: value'")]
    Header(usize),
    /// The proxy's parser rejects the request.
    #[error("{0}")]
    Rejected(String),
}

/// Explains how the node's proxy would handle a request. Calls may block.
pub trait ExplainsRequests: Send + Sync + 'static {
    /// Explains a request without sending it.
    ///
    /// # Errors
    /// The proxy's parser rejects the request.
    fn explain_request(&self, request: &RequestHead) -> Result<RequestExplanation, InvalidRequest>;
}

impl RequestToExplain {
    fn head(&self) -> Result<RequestHead, InvalidRequest> {
        let method: Method = self.method.parse().map_err(|_| InvalidRequest::Method)?;
        let url: Uri = self.url.parse().map_err(|_| InvalidRequest::Url)?;
        let (uses_tls, authority) = match (url.scheme_str(), url.authority()) {
            (Some(scheme @ ("http" | "https")), Some(it)) if !it.as_str().contains('@') => {
                (scheme == "https", it)
            }
            _ => return Err(InvalidRequest::Url),
        };
        let query = url.query().map_or_else(String::new, |query| format!("?{query}"));
        let (mut text, mut has_host) =
            (format!("{method} {}{query} HTTP/1.1\r\n", url.path()), false);
        for (line, number) in self.headers.iter().zip(1..) {
            let header = line.split_once(':').filter(|(name, value)| {
                name.parse::<HeaderName>().is_ok()
                    && HeaderValue::from_bytes(value.as_bytes()).is_ok()
            });
            has_host |=
                header.ok_or(InvalidRequest::Header(number))?.0.eq_ignore_ascii_case("host");
            text.extend([line, "\r\n"]);
        }
        if !has_host {
            text.extend(["Host: ", authority.as_str(), "\r\n"]);
        }
        Ok(RequestHead {
            text: text + "\r\n",
            port: authority.port_u16().unwrap_or(if uses_tls { 443 } else { 80 }),
            uses_tls,
            client: self.client.unwrap_or([127, 0, 0, 1].into()),
        })
    }
}

/// Builds the router that serves [`EXPLAIN_REQUEST`].
pub fn router(proxy: Arc<dyn ExplainsRequests>) -> Router {
    let explain = move |Extension(visitor): Extension<Visitor>, headers: HeaderMap, body: Bytes| {
        response(move || {
            // The response tells whether credentials are valid. A node without a data directory has no token.
            if !visitor.is_on_loopback {
                require(&visitor, Role::Read)?;
            }
            let request: RequestToExplain = parse(&headers, &body)?;
            let explained = request.head().and_then(|head| proxy.explain_request(&head));
            Ok(json_text(
                &explained.map_err(|it| rejection(StatusCode::BAD_REQUEST, it.to_string()))?,
            ))
        })
    };
    Router::new().route(EXPLAIN_REQUEST, post(explain))
}

pub(super) fn describe(routes: &mut Routes) {
    let summary = "What the proxy would do with a request, and why.";
    routes.describe::<RequestToExplain, RequestExplanation>(
        EXPLAIN_REQUEST,
        "post",
        summary,
        &[],
        Role::Read,
    );
}
