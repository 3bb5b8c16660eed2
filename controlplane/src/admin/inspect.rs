//! The admin routes that expose user data, and therefore require authentication: the live traffic
//! tap and the cache key browser.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use base::tap::{MAX_RATE, MAX_TEXT_BYTES, TapFilter, TapPoll, TapProtocol};

use super::browse::{missing, number, search};
use super::limits::{parse, require};
use super::routes::{QueryPairs, Refused, Routes, json_text, rejection, response};
use super::{Role, Visitor};
use crate::cluster::StatsSource;
use crate::cluster::stats::{KeyPage, KeySearch, KeyValue, ShardStalled};
use crate::service::ControlPlane;
pub use crate::service::TapReport;

/// Path of the admin route that polls a tap, which is a live, filtered sample of the traffic.
pub const TAP: &str = "/api/v1/tap";
const KEYS: &str = "/api/v1/cache/keys";
const VALUE: &str = "/api/v1/cache/value";

type Control = State<Arc<ControlPlane>>;

pub(super) fn router() -> Router<Arc<ControlPlane>> {
    Router::new().route(TAP, post(tap)).route(KEYS, get(keys)).route(VALUE, get(value))
}

pub(super) fn describe(routes: &mut Routes) {
    let summary = "Start or renew a tap, and get the requests and commands that it has seen since its \
        last poll. The body is {id, filter, rate, last}. Needs credentials on loopback, too.";
    routes.describe::<serde_json::Value, TapReport>(TAP, "post", summary, &[], Role::Read);
    let db = ("db", "The database; 0 by default.", false);
    let parameters = [
        ("match", "A glob pattern, as in SCAN.", false),
        ("cursor", "The cursor of the previous page.", false),
        (
            "limit",
            "The number of keys after which the scan stops: 50 by default, at most 200.",
            false,
        ),
        ("sort", "With `size`, the largest of all keys that one request can examine.", false),
        db,
    ];
    let summary = "A page of this node's keys. Needs credentials on loopback, too.";
    routes.describe::<(), KeyPage>(KEYS, "get", summary, &parameters, Role::Read);
    let parameters =
        [("key", "The key.", false), ("hex", "The key in hexadecimal, instead.", false), db];
    routes.describe::<(), KeyValue>(
        VALUE,
        "get",
        "The start of a value.",
        &parameters,
        Role::Write,
    );
}

fn bad_request(message: impl Into<String>) -> Refused {
    rejection(StatusCode::BAD_REQUEST, message.into())
}

impl From<ShardStalled> for Refused {
    fn from(error: ShardStalled) -> Self {
        rejection(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

async fn tap(
    State(control): Control,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    response(move || {
        require(&visitor, Role::Read)?;
        let poll = parse(&headers, &body)?;
        validate(&poll)?;
        let report = control.tap(&visitor.writer, &poll);
        report
            .map(|report| json_text(&report))
            .map_err(|it| rejection(StatusCode::TOO_MANY_REQUESTS, it.to_string()))
    })
    .await
}

fn validate(TapPoll { filter, rate, .. }: &TapPoll) -> Result<(), Refused> {
    let TapFilter { route, service, path, command, key, .. } = filter;
    if rate.is_some_and(|rate| !(1..=MAX_RATE).contains(&rate)) {
        return Err(bad_request(format!("rate: expected a number from 1 to {MAX_RATE}")));
    }
    if [route, service, path, command, key]
        .into_iter()
        .flatten()
        .any(|it| it.len() > MAX_TEXT_BYTES)
    {
        return Err(bad_request(format!("a filter may have at most {MAX_TEXT_BYTES} bytes")));
    }
    if !filter.includes(TapProtocol::Http) && !filter.includes(TapProtocol::Redis) {
        return Err(bad_request(
            "nothing can match filters for both HTTP requests and Redis commands",
        ));
    }
    Ok(())
}

fn source(control: &ControlPlane) -> Result<Arc<dyn StatsSource>, Refused> {
    control
        .stats_source()
        .ok_or_else(|| rejection(StatusCode::NOT_FOUND, "this node has no cache".into()))
}

async fn keys(
    State(control): Control,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<QueryPairs>,
) -> Response {
    response(move || {
        require(&visitor, Role::Read)?;
        let pattern =
            query.get("match").filter(|text| !text.is_empty()).map_or("*", String::as_str);
        if pattern.len() > MAX_TEXT_BYTES {
            return Err(bad_request(format!("match: expected at most {MAX_TEXT_BYTES} bytes")));
        }
        let search = KeySearch {
            db: number(&query, "db")?.unwrap_or(0),
            pattern: pattern.into(),
            cursor: number(&query, "cursor")?.unwrap_or(0),
            limit: search(&query)?.limit.max(1),
            is_by_size: match query.get("sort").map(String::as_str) {
                None => false,
                Some("size") => true,
                Some(_) => return Err(bad_request("sort: expected `size`")),
            },
        };
        Ok(json_text(&source(&control)?.keys(&search)?))
    })
    .await
}

async fn value(
    State(control): Control,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<QueryPairs>,
) -> Response {
    response(move || {
        require(&visitor, Role::Write)?;
        let key = match query.get("hex") {
            Some(hex) => {
                hex::decode(hex).map_err(|_| bad_request("hex: expected hexadecimal digits"))?
            }
            None => query.get("key").ok_or_else(|| missing("key"))?.clone().into_bytes(),
        };
        let value = source(&control)?.key_value(number(&query, "db")?.unwrap_or(0), &key)?;
        tracing::info!(
            "{} at {} has read a value of the cache",
            visitor.writer.name,
            visitor.writer.from
        );
        let unknown = || rejection(StatusCode::NOT_FOUND, "this node does not hold the key".into());
        value.map(|value| json_text(&value)).ok_or_else(unknown)
    })
    .await
}
