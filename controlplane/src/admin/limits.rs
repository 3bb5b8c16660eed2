//! The routes below `/api/v1/limits`, and their bodies.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::routes::{QueryPairs, Refused, Routes, json_text, rejection, response};
use super::{Role, Visitor};
use crate::service::ControlPlane;

/// Path of the route that takes tokens from a bucket.
pub const CHECK: &str = "/api/v1/limits/check";
/// Path of the route that returns the tokens of a concurrency limit.
pub const RELEASE: &str = "/api/v1/limits/release";
/// Path of the route that refills a bucket.
pub const RESET: &str = "/api/v1/limits/reset";
/// Path of the route that lists the most rejected buckets.
pub const TOP: &str = "/api/v1/limits/top";
/// Path of the route that states the guarantee of a limit.
pub const EXPLAIN: &str = "/api/v1/limits/explain";

/// Request for the most rejected buckets.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TopRequest {
    /// How many buckets to list.
    pub count: usize,
}

/// One bucket of a limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketRequest {
    /// The name of the limit, or the whole name of a bucket.
    pub limit: String,
    /// One value for each part of the limit's key.
    #[serde(default)]
    pub key: Vec<String>,
    /// Tokens to take; by default the limit's cost. With 0 the bucket is only read.
    pub cost: Option<u32>,
    /// For a check: takes the cost even if the bucket lacks it, for work that is done already.
    #[serde(default, rename = "chargeAfter", skip_serializing_if = "std::ops::Not::not")]
    pub is_late_charge: bool,
    /// For a release: the ticket of the check.
    pub ticket: Option<String>,
}

/// A decision, and the bucket after it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketStatus {
    /// The name of the bucket.
    pub bucket: String,
    /// Whether the request may pass.
    pub allowed: bool,
    /// The size of the bucket.
    pub limit: u32,
    /// Tokens left.
    pub remaining: u32,
    /// Milliseconds until a rejected request can succeed; null if it was allowed or never can.
    pub retry_after_ms: Option<u64>,
    /// Milliseconds until the bucket is full.
    pub reset_after_ms: u64,
    /// The ticket that releases the slot of a concurrency limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// Present if sidecars have buckets of their own for this limit, which the call has not reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_by: Option<CountedBy>,
}

/// The processes that count the requests of a limit, each by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CountedBy {
    /// The sidecars of the policy's Services.
    Sidecars,
    /// Those sidecars, and the nodes for the policy's routes.
    NodesAndSidecars,
}

/// A bucket and its rejections at this node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RejectedBucket {
    /// The name of the bucket.
    pub bucket: String,
    /// Estimated number of rejections.
    pub rejected: u64,
}

/// The most rejected buckets, the highest first.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RejectedBuckets {
    /// The buckets.
    pub items: Vec<RejectedBucket>,
}

/// The maximum that a limit admits for one key, in sentences.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Guarantee {
    /// The limit's settings.
    pub summary: String,
    /// The bound in normal operation.
    pub normal: String,
    /// The bound after a node is lost.
    pub node_loss: String,
    /// The bound in a network partition.
    pub partition: String,
    /// Other factors that affect the bounds.
    pub notes: Vec<String>,
}

/// An operation on a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketAction {
    /// Take tokens ([`CHECK`]).
    Check,
    /// Return a concurrency slot ([`RELEASE`]).
    Release,
    /// Refill the bucket ([`RESET`]).
    Reset,
}

/// Error of a rate limit API call.
#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    /// No policy has this limit.
    #[error("there is no limit '{0}'; `corelane get ratelimitpolicies -o yaml` shows all")]
    Unknown(String),
    /// The request is not valid for this rate limit.
    #[error("{0}")]
    Invalid(String),
    /// The bucket does not exist and cannot be created.
    #[error("no room for another bucket: too many are in use (--limit-buckets)")]
    NoRoom,
    /// The data plane has not responded.
    #[error("the node is too busy to decide, or is shutting down")]
    Unavailable,
}

impl From<LimitError> for Refused {
    fn from(error: LimitError) -> Self {
        let status = match error {
            LimitError::Unknown(_) => StatusCode::NOT_FOUND,
            LimitError::Invalid(_) => StatusCode::BAD_REQUEST,
            LimitError::NoRoom | LimitError::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        };
        rejection(status, error.to_string())
    }
}

/// The node's rate limits. The calls may block.
pub trait Limits: Send + Sync + 'static {
    /// Acts on one bucket.
    ///
    /// # Errors
    /// See [`LimitError`].
    fn apply(
        &self,
        action: BucketAction,
        request: &BucketRequest,
    ) -> Result<BucketStatus, LimitError>;
    /// Up to `count` of the most rejected buckets.
    ///
    /// # Errors
    /// See [`LimitError`].
    fn top(&self, count: usize) -> Result<RejectedBuckets, LimitError>;
    /// Describes the guarantee that a rate limit gives.
    ///
    /// # Errors
    /// See [`LimitError`].
    fn explain(&self, limit: &str) -> Result<Guarantee, LimitError>;
}

type Shared = State<Arc<dyn Limits>>;

/// Builds the rate limit routes.
pub fn router(limits: Arc<dyn Limits>) -> Router {
    let route = |action: BucketAction| {
        post(move |State(limits): Shared, headers: HeaderMap, body: Bytes| {
            response(move || Ok(json_text(&limits.apply(action, &parse(&headers, &body)?)?)))
        })
    };
    Router::new()
        .route(CHECK, route(BucketAction::Check))
        .route(RELEASE, route(BucketAction::Release))
        .route(RESET, post(reset))
        .route(TOP, post(top))
        .route(EXPLAIN, get(explain))
        .with_state(limits)
}

pub(super) fn describe(routes: &mut Routes) {
    for (path, summary, role) in [
        (CHECK, "Take tokens from the bucket of a rate limit.", Role::Read),
        (RELEASE, "Release a slot of a concurrency limit.", Role::Read),
        (RESET, "Make a bucket full.", Role::Write),
    ] {
        routes.describe::<BucketRequest, BucketStatus>(path, "post", summary, &[], role);
    }
    let name = [("name", "The limit.", true)];
    let summary = "The buckets with the most rejections at this node.";
    routes.describe::<TopRequest, RejectedBuckets>(TOP, "post", summary, &[], Role::Read);
    routes.describe::<(), Guarantee>(EXPLAIN, "get", "What a limit guarantees.", &name, Role::Read);
}

/// Parses a JSON body. The content type is required because a web page cannot send it to another
/// origin.
pub(super) fn parse<T: DeserializeOwned>(headers: &HeaderMap, body: &[u8]) -> Result<T, Refused> {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if !content_type.is_some_and(|text| text.to_ascii_lowercase().starts_with("application/json")) {
        let text = "expected the header `Content-Type: application/json`";
        return Err(rejection(StatusCode::UNSUPPORTED_MEDIA_TYPE, text.into()));
    }
    serde_json::from_slice(body)
        .map_err(|error| rejection(StatusCode::BAD_REQUEST, format!("the body: {error}")))
}

async fn reset(
    State(limits): Shared,
    Extension(control): Extension<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    response(move || {
        require(&visitor, Role::Write)?;
        let status = limits.apply(BucketAction::Reset, &parse(&headers, &body)?)?;
        // Key values can be secrets, so the audit log names only the limit.
        let limit = status.bucket.split(':').next().unwrap_or_default();
        control.record_request(&visitor.writer, &format!("limit reset {limit}"));
        Ok(json_text(&status))
    })
    .await
}

async fn top(
    State(limits): Shared,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    response(move || {
        require(&visitor, Role::Read)?; // bucket names can contain API keys
        let TopRequest { count } = parse(&headers, &body)?;
        Ok(json_text(&limits.top(count)?))
    })
    .await
}

pub(super) fn require(visitor: &Visitor, needed: Role) -> Result<(), Refused> {
    let text = "this needs the header `Authorization: Bearer TOKEN` with the token in the file \
        admin.token of the node's data directory, or a token from --admin-access";
    match visitor.role {
        Some(role) if role >= needed => Ok(()),
        Some(role) => Err(rejection(StatusCode::FORBIDDEN, visitor.lacks(role, needed))),
        None => Err(rejection(StatusCode::UNAUTHORIZED, visitor.unauthenticated(text).into())),
    }
}

async fn explain(State(limits): Shared, Query(query): Query<QueryPairs>) -> Response {
    response(move || Ok(json_text(&limits.explain(query.get("name").map_or("", String::as_str))?)))
        .await
}
