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
use crate::api::Item;
use crate::service::ControlPlane;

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
    /// The backends that the request may go to, each as `namespace/name:port`.
    #[serde(skip)]
    pub backends: Vec<String>,
}

/// One decision about a request.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExplanationStep {
    /// listener, route, authentication, access, limits, filters, backend or sidecar.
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

impl RequestExplanation {
    /// Names the policies that target the Services of the backends, whose sidecars enforce them.
    fn add_sidecar_policies(&mut self, policies: &[Item]) {
        let own_steps = self.steps.len();
        for (service, _) in self.backends.iter().filter_map(|name| name.rsplit_once(':')) {
            for Item { key, document, .. } in policies {
                let mut targets = document["spec"]["targetRefs"].as_array().into_iter().flatten();
                let name = service.strip_prefix(&key.namespace).and_then(|it| it.strip_prefix('/'));
                let target =
                    targets.find(|it| it["kind"] == "Service" && it["name"].as_str() == name);
                let Some(port) = target.map(|it| it["sectionName"].as_str()) else { continue };
                let port = port.map_or_else(String::new, |name| format!(" on its port {name}"));
                let text = format!("the sidecars of {service} enforce {key}{port}");
                self.steps.push(ExplanationStep { phase: "sidecar".into(), text });
            }
        }
        if self.steps.len() > own_steps {
            self.result += ", whose sidecars may still reject it";
        }
    }
}

/// Builds the router that serves [`EXPLAIN_REQUEST`].
pub fn router(proxy: Arc<dyn ExplainsRequests>) -> Router {
    let explain = move |Extension(control): Extension<Arc<ControlPlane>>,
                        Extension(visitor): Extension<Visitor>,
                        headers: HeaderMap,
                        body: Bytes| {
        response(move || {
            // The response tells whether credentials are valid. A node without a data directory has no token.
            if !visitor.is_on_loopback {
                require(&visitor, Role::Read)?;
            }
            let request: RequestToExplain = parse(&headers, &body)?;
            let explained = request.head().and_then(|head| proxy.explain_request(&head));
            let mut explained =
                explained.map_err(|it| rejection(StatusCode::BAD_REQUEST, it.to_string()))?;
            if !explained.backends.is_empty() {
                let kinds = ["AuthPolicy", "AccessPolicy", "RateLimitPolicy"];
                let listing = control.documents(|key| kinds.contains(&&*key.kind))?;
                let policies = listing.items.collect::<Result<Vec<_>, _>>()?;

                explained.add_sidecar_policies(&policies);
            }
            Ok(json_text(&explained))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use documents::resources::Key;

    #[test]
    fn the_policies_of_a_backends_sidecars_are_named() {
        let policy = |(namespace, kind): (&str, &str)| Item {
            key: Key { kind: "AuthPolicy".into(), namespace: namespace.into(), name: "p".into() },
            changed_at_ms: None,
            revision: 0,
            programmed: (1, 1),
            document: json!({"spec": {"targetRefs": [{"kind": kind, "name": "api"}]}}),
        };
        let (steps, status, result) = Default::default();
        let mut explained =
            RequestExplanation { steps, status, result, backends: vec!["shop/api:80".into()] };
        explained.add_sidecar_policies(
            &[("shop", "Service"), ("other", "Service"), ("shop", "HTTPRoute")].map(policy),
        );
        let texts: Vec<_> = explained.steps.iter().map(|step| &*step.text).collect();
        assert_eq!(texts, ["the sidecars of shop/api enforce AuthPolicy shop/p"]);
    }
}
