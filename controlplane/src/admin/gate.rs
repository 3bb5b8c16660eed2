//! Who comes to the admin port, and whether that one gets in.
//!
//! On the plain port, which is on loopback, reading is free. On the one with TLS everything but health
//! checks needs a role. What a request needs beside that is for its handler to say.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::access::{Access, Role};
use crate::api::{Refusal, USER_HEADER};
use crate::configuration::Writer;

/// Letters of that which are believed.
const USER_LENGTH: usize = 64;
/// What load balancers and supervisors ask for.
const HEALTH: [&str; 3] = ["/healthz", "/readyz", "/readyz/cache"];

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Remote {
    pub(super) address: SocketAddr,
    /// Names in the certificate that was shown; none where TLS is not spoken.
    pub(super) names: Option<Arc<[String]>>,
}

/// Who has sent a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Visitor {
    pub(crate) writer: Writer,
    /// None for who has shown nothing that is known.
    pub(crate) role: Option<Role>,
}

impl Visitor {
    /// Why a request is refused to who has another role.
    pub(crate) fn lacks(&self, role: Role, needed: Role) -> String {
        format!("{} has the role {role:?}, and this needs {needed:?}", self.writer.name)
    }
}

/// Lets a request in with its [`Visitor`], or answers it.
pub(super) async fn admit(
    State(access): State<Arc<Access>>,
    ConnectInfo(remote): ConnectInfo<Remote>,
    mut request: Request,
    next: Next,
) -> Response {
    let visitor = identify(&access, &remote, request.headers());
    let is_open = remote.names.is_none() || HEALTH.contains(&request.uri().path());
    if visitor.role.is_none() && !is_open {
        let message = "this port needs a client certificate or the header `Authorization: Bearer \
            TOKEN` of a user in the file of --admin-access";
        let refusal = Refusal { message: message.into(), errors: Vec::new() };
        return (StatusCode::UNAUTHORIZED, axum_json(&refusal)).into_response();
    }
    // Handlers of jobs know the node's own token alone.
    if visitor.role >= Some(Role::Write)
        && let Some(own) = access.own()
        && let Ok(value) = HeaderValue::from_str(&own.header())
    {
        request.headers_mut().insert(header::AUTHORIZATION, value);
    }
    request.extensions_mut().insert(visitor);
    next.run(request).await
}

fn axum_json(refusal: &Refusal) -> ([(header::HeaderName, &'static str); 1], String) {
    let text = serde_json::to_string(refusal).unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/json")], text + "\n")
}

fn identify(access: &Access, remote: &Remote, headers: &HeaderMap) -> Visitor {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let shown = text("authorization").and_then(|value| value.strip_prefix("Bearer "));
    let known = shown.and_then(|token| access.by_token(token));
    let known = known.or_else(|| access.by_certificate(remote.names.as_deref()?));
    let (mut name, role) = known.map_or((String::new(), None), |(name, role)| (name, Some(role)));
    if let Some(user) = text(USER_HEADER).filter(|user| !user.is_empty()) {
        let user: String = user.chars().take(USER_LENGTH).collect();
        name += &format!(" ({user})");
    }
    Visitor { writer: Writer { name, from: remote.address.ip().to_string() }, role }
}
