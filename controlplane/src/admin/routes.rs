//! Builds the router and its OpenAPI document together, so that the documented types are those of
//! the handlers.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use documents::configuration::Writer;
use documents::configuration::plan::PlanError;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use super::openapi::Parameter;
use super::openapi::{OpenApi, Operation};
use super::request_body::ask_for_control_room;
use crate::admin::{Role, Visitor};
use crate::api::Rejection;
use crate::response::{NoRoom, ResponseBuffer};
use crate::service::{ControlPlane, WriteError};

/// The query parameters of a request.
pub(crate) type QueryPairs = HashMap<String, String>;
/// Status and body of an error response.
pub(crate) type Refused = (StatusCode, Rejection);
type Control = State<Arc<ControlPlane>>;
/// Handler of a read-only request.
type Read<A> = fn(&Arc<ControlPlane>, &QueryPairs) -> Result<A, Refused>;
/// Handler of a mutating request.
type Write<R, A> = fn(&Arc<ControlPlane>, &Writer, &R) -> Result<A, WriteError>;
/// Writes the body of a response.
type Encode<A> = fn(&A) -> Result<Vec<u8>, Refused>;
/// Access check of a POST route.
type Check = fn(&ControlPlane, &Visitor, Role) -> Result<(), Refused>;

/// Builder of API routes and their OpenAPI document.
pub(crate) struct Routes {
    router: Router<Arc<ControlPlane>>,
    pub(super) document: OpenApi,
}

impl Routes {
    pub(crate) fn new() -> Self {
        Self { router: Router::new(), document: OpenApi::new() }
    }

    /// Adds a read-only GET route.
    pub(crate) fn read<A: Serialize + JsonSchema + 'static>(
        mut self,
        path: &str,
        summary: &str,
        parameters: &[Parameter],
        read: Read<A>,
    ) -> Self {
        self.describe::<(), A>(path, "get", summary, parameters, Role::Read);
        let handler = get(move |State(control): Control, Query(query): Query<QueryPairs>| {
            response(move || json_if_room(&read(&control, &query)?))
        });
        self.router = self.router.route(path, handler);
        self
    }

    /// Adds a read-only GET route whose handler writes the JSON of an `A` itself.
    pub(crate) fn read_encoded<A: JsonSchema>(
        mut self,
        path: &str,
        summary: &str,
        parameters: &[Parameter],
        read: Read<Vec<u8>>,
    ) -> Self {
        self.describe::<(), A>(path, "get", summary, parameters, Role::Read);
        let handler = get(move |State(control): Control, Query(query): Query<QueryPairs>| {
            response(move || read(&control, &query))
        });
        self.router = self.router.route(path, handler);
        self
    }

    /// Adds a POST route that requires `role`.
    pub(crate) fn write<R, A>(
        mut self,
        path: &str,
        summary: &str,
        role: Role,
        write: Write<R, A>,
    ) -> Self
    where
        R: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema + 'static,
    {
        self.describe::<R, A>(path, "post", summary, &[], role);
        self.post(path, check_writer, role, move |_| role, write, json_of_change)
    }

    /// Adds a POST route of a backup or a restore. It requires the role `admin`, and also works on a
    /// node whose configuration is read-only.
    pub(crate) fn transfer<R, A>(mut self, path: &str, summary: &str, write: Write<R, A>) -> Self
    where
        R: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema + 'static,
    {
        self.describe::<R, A>(path, "post", summary, &[], Role::Admin);

        let check: Check = |_, visitor, needed| check_role(visitor, needed);
        self.post(path, check, Role::Admin, |_| Role::Admin, write, json_of_change)
    }

    /// Like [`Self::transfer`], for a route that only reads, and so may be rejected for lack of room.
    pub(crate) fn export<R, A>(mut self, path: &str, summary: &str, read: Write<R, A>) -> Self
    where
        R: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema + 'static,
    {
        self.describe::<R, A>(path, "post", summary, &[], Role::Admin);

        let check: Check = |_, visitor, needed| check_role(visitor, needed);
        self.post(path, check, Role::Admin, |_| Role::Admin, read, json_if_room)
    }

    /// Adds a POST route that changes documents. It requires the role `write`, or `read` for a dry
    /// run.
    pub(crate) fn change<R, A>(
        mut self,
        path: &str,
        summary: &str,
        is_dry_run: fn(&R) -> bool,
        write: Write<R, A>,
    ) -> Self
    where
        R: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema + 'static,
    {
        self.describe::<R, A>(path, "post", summary, &[], Role::Write);
        self.document.set_description(
            path,
            "post",
            "Needs the role `write`, and with `dryRun` the role `read`.",
        );
        let role = move |request: &R| if is_dry_run(request) { Role::Read } else { Role::Write };
        self.post(path, check_writer, Role::Read, role, write, json_of_change)
    }

    /// Adds a POST route. The client must have the role `least` before the body is parsed, and then
    /// the role that `needed` returns for the parsed body.
    fn post<R, A>(
        mut self,
        path: &str,
        check: Check,
        least: Role,
        needed: impl Fn(&R) -> Role + Clone + Send + Sync + 'static,
        write: Write<R, A>,
        encode: Encode<A>,
    ) -> Self
    where
        R: DeserializeOwned + Send + 'static,
        A: Serialize + 'static,
    {
        let handler =
            move |State(control): Control, Extension(visitor): Extension<Visitor>, body: Bytes| {
                response(move || {
                    check(&control, &visitor, least)?;
                    // Generated clients send nothing for an operation without a body.
                    let body: &[u8] = if body.is_empty() { b"null" } else { &body };
                    let request = serde_json::from_slice(body).map_err(|error| {
                        rejection(StatusCode::BAD_REQUEST, format!("the body: {error}"))
                    })?;
                    check(&control, &visitor, needed(&request))?;
                    let written = write(&control, &visitor.writer, &request).map_err(explained)?;
                    encode(&written)
                })
            };
        self.router =
            self.router.route(path, post(handler).route_layer(from_fn(ask_for_control_room)));
        self
    }

    /// Adds a route to the OpenAPI document without registering a handler.
    pub(crate) fn describe<R: JsonSchema, A: JsonSchema>(
        &mut self,
        path: &str,
        method: &str,
        summary: &str,
        parameters: &[Parameter],
        role: Role,
    ) {
        self.document.add::<R, A>(&Operation { path, method, summary, parameters, role });
    }

    /// Returns the router, which also serves the OpenAPI document at `document_path`.
    pub(crate) fn finish(self, document_path: &str) -> Router<Arc<ControlPlane>> {
        let text: Arc<str> = format!("{:#}\n", self.document.finish()).into();
        self.router.route(document_path, get(async move || json_response(text.to_string())))
    }
}

/// Runs a handler on a blocking thread, so that compiling or waiting for other nodes does not stall
/// health checks and metrics.
pub(crate) async fn response<B: Into<Body> + Send + 'static>(
    work: impl FnOnce() -> Result<B, Refused> + Send + 'static,
) -> Response {
    let refused = match tokio::task::spawn_blocking(work).await {
        Ok(Ok(text)) => return json_response(text),
        Ok(Err(refused)) => refused,
        Err(_) => {
            let text = "internal error; see the log of the node";
            rejection(StatusCode::INTERNAL_SERVER_ERROR, text.into())
        }
    };
    error_response(&refused)
}

pub(super) fn error_response(refused: &Refused) -> Response {
    (refused.0, json_response(json_text(&refused.1))).into_response()
}

pub(super) fn json_response(text: impl Into<Body>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text.into()).into_response()
}

impl From<NoRoom> for Refused {
    fn from(error: NoRoom) -> Self {
        rejection(StatusCode::TOO_MANY_REQUESTS, error.to_string())
    }
}

/// Encodes a response whose size grows with what the node holds.
pub(crate) fn json_if_room<A: Serialize>(value: &A) -> Result<Vec<u8>, Refused> {
    Ok(ResponseBuffer::json(value)?)
}

/// Encodes the result of a change, which must not be reported as rejected once it has been made.
fn json_of_change<A: Serialize>(value: &A) -> Result<Vec<u8>, Refused> {
    Ok(json_text(value).into())
}

/// Encodes a response without asking for room. Its size must be bounded.
pub(crate) fn json_text(value: &impl Serialize) -> String {
    // Cannot fail: all maps of the API types have string keys.
    serde_json::to_string(value).unwrap_or_default() + "\n"
}

/// Checks that the node accepts configuration changes and that the requesting user has the `needed`
/// role.
fn check_writer(control: &ControlPlane, visitor: &Visitor, needed: Role) -> Result<(), Refused> {
    if let Some(reason) = control.read_only() {
        return Err(rejection(StatusCode::CONFLICT, reason.into()));
    }
    check_role(visitor, needed)
}

fn check_role(visitor: &Visitor, needed: Role) -> Result<(), Refused> {
    match visitor.role {
        Some(role) if role >= needed => Ok(()),
        Some(role) => Err(rejection(StatusCode::FORBIDDEN, visitor.lacks(role, needed))),
        None => {
            let text = "changes and dry runs need the header `Authorization: Bearer TOKEN` with the token in \
                the file admin.token of the node's data directory, or a token from --admin-access";
            Err(rejection(StatusCode::UNAUTHORIZED, visitor.unauthenticated(text).into()))
        }
    }
}

fn explained(error: WriteError) -> Refused {
    match error {
        WriteError::Plan(PlanError::Wrong(errors)) => {
            let errors = errors.iter().map(Into::into).collect();
            (StatusCode::UNPROCESSABLE_ENTITY, Rejection { errors, ..Rejection::default() })
        }
        WriteError::Plan(PlanError::Missing(reason)) => rejection(StatusCode::NOT_FOUND, reason),
        WriteError::Plan(PlanError::Conflict(reason)) | WriteError::Refused(reason) => {
            rejection(StatusCode::CONFLICT, reason)
        }
        WriteError::Unavailable(reason) => rejection(StatusCode::SERVICE_UNAVAILABLE, reason),
        error @ WriteError::Disk(_) => {
            rejection(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
        }
    }
}

pub(crate) fn rejection(status: StatusCode, message: String) -> Refused {
    (status, Rejection { message, ..Rejection::default() })
}
