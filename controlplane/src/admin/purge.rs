//! The route that purges the HTTP response cache.

use std::sync::Arc;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;

use super::limits::{parse, require};
use super::routes::{Refused, Routes, json_text, rejection, response};
use super::{Role, Visitor};
pub use crate::cluster::{PurgeFailure, PurgeRequest};
use crate::service::ControlPlane;
pub use crate::service::PurgeReport;

/// Path of the route that removes responses from the caches of all nodes.
pub const PURGE: &str = "/api/v1/purge";

impl From<PurgeFailure> for Refused {
    fn from(failure: PurgeFailure) -> Self {
        match failure {
            PurgeFailure::Invalid(text) => rejection(StatusCode::BAD_REQUEST, text),
            PurgeFailure::Unavailable(text) => rejection(StatusCode::SERVICE_UNAVAILABLE, text),
        }
    }
}

pub(super) fn describe(routes: &mut Routes) {
    let summary = "Remove responses from the HTTP caches of all nodes.";
    routes.describe::<PurgeRequest, PurgeReport>(PURGE, "post", summary, &[], Role::Write);
}

pub(super) async fn purge(
    State(control): State<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    response(move || {
        if !visitor.is_local_to_tokenless_node {
            require(&visitor, Role::Write)?;
        }
        let request = serde_json::from_value(parse(&headers, &body)?).map_err(|_| {
            let text =
                "the body: expected exactly one of url, prefix and tag, as in {\"tag\": \"a\"}";
            rejection(StatusCode::BAD_REQUEST, text.into())
        })?;
        let report = control.purge(&request);
        if !matches!(report, Err(PurgeFailure::Invalid(_))) {
            control.record_request(&visitor.writer, &audit_text(&request));
        }
        Ok(json_text(&report?))
    })
    .await
}

/// Describes a purge without the query of its URL, which can hold secrets.
fn audit_text(request: &PurgeRequest) -> String {
    let (flag, text) = match request {
        PurgeRequest::Url(url) => ("", url),
        PurgeRequest::Prefix(url) => ("--prefix ", url),
        PurgeRequest::Tag(tag) => ("--tag ", tag),
    };
    let shown: String = text.chars().take_while(|c| *c != '?').take(200).collect();
    format!("purge {flag}{}", shown.escape_debug())
}
