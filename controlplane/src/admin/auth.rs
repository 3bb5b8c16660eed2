//! Authentication middleware of the admin port.
//!
//! The plain loopback port allows anonymous reads. The TLS port requires a role for everything but
//! health checks. Handlers check for higher roles themselves.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use documents::configuration::Writer;

use super::access::{Access, Grant, Role};
use super::rejection_log::log_rejected_token;
use crate::api::{Rejection, USER_HEADER};

/// Maximum length, in characters, of the user name that a client reports.
const USER_LENGTH: usize = 64;
/// Probe paths, which need no credentials.
const HEALTH: [&str; 4] = ["/healthz", "/readyz", "/readyz/cache", "/readyz/sync"];
const UNKNOWN_TOKEN: &str = "the node does not know this token; use the one in the file \
    admin.token of the node's data directory, or a token from --admin-access";

/// The peer of an admin connection.
#[derive(Clone, Debug)]
pub(crate) struct Remote {
    pub(super) address: SocketAddr,
    /// Names in the client certificate; `None` on the plain port.
    pub(super) names: Option<Arc<[String]>>,
}

/// The sender of an admin API request, with the identity and role found by authentication.
#[derive(Clone, Debug, Default)]
pub(crate) struct Visitor {
    pub(crate) writer: Writer,
    /// The client's role; `None` without valid credentials.
    pub(crate) role: Option<Role>,
    /// The jobs for which a user without a role may enqueue tasks.
    pub(crate) enqueue_jobs: Option<Vec<String>>,
    /// The jobs whose task routes a user without a role may use.
    pub(crate) task_jobs: Option<Vec<String>>,
    /// Whether the request has a bearer token, valid or not.
    has_token: bool,
    /// Whether the client has connected from a loopback address.
    pub(crate) is_on_loopback: bool,
    /// Whether the client is on loopback, and the node has no credentials configured: neither an
    /// admin token nor an access file.
    pub(crate) is_local_to_tokenless_node: bool,
}

impl Visitor {
    /// The error message for an unauthenticated request: one about an unknown token if it presented
    /// a token, otherwise `missing`.
    pub(crate) fn unauthenticated(&self, missing: &'static str) -> &'static str {
        if self.has_token && self.role.is_none() { UNKNOWN_TOKEN } else { missing }
    }

    /// Error message for a user whose role is too low.
    pub(crate) fn lacks(&self, role: Role, needed: Role) -> String {
        format!("{} has the role {role:?}, and this needs {needed:?}", self.writer.name)
    }
}

/// Middleware that authenticates a request and attaches its sender as a [`Visitor`], or rejects the
/// request.
pub(super) async fn admit(
    State(access): State<Arc<Access>>,
    ConnectInfo(remote): ConnectInfo<Remote>,
    mut request: Request,
    next: Next,
) -> Response {
    let visitor = identify(&access, &remote, request.headers());
    let is_anonymous =
        visitor.role.is_none() && visitor.enqueue_jobs.is_none() && visitor.task_jobs.is_none();
    let is_remote = remote.names.is_some();
    if is_anonymous && visitor.has_token {
        log_rejected_token(remote.address.ip(), request.uri().path());
    }

    let rejection = is_anonymous
        .then_some(&request)
        .and_then(|request| reject_anonymous(request, is_remote))
        .map(|(status, message)| (status, visitor.unauthenticated(message)))
        .or_else(|| visitor.enqueue_jobs.as_ref().and_then(|_| reject_beyond_enqueue(&request)))
        .or_else(|| visitor.task_jobs.as_ref().and_then(|_| reject_beyond_tasks(&request)))
        .or_else(|| reject_cross_site(&request));
    // The job handlers accept only the node's own token.
    if visitor.role >= Some(Role::Write)
        && let Some(own) = access.own()
        && let Ok(value) = HeaderValue::from_bytes(own.header().as_bytes())
    {
        request.headers_mut().insert(header::AUTHORIZATION, value);
    }
    request.extensions_mut().insert(visitor);
    let mut response = match rejection {
        Some((status, message)) => {
            (status, axum_json(&Rejection { message: message.into(), ..Rejection::default() }))
                .into_response()
        }
        None => next.run(request).await,
    };
    if is_anonymous && is_remote {
        // Anonymous clients must not occupy the limited connections.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Why a request without credentials is rejected, if it is.
fn reject_anonymous(request: &Request, is_remote: bool) -> Option<(StatusCode, &'static str)> {
    let path = request.uri().path();
    if HEALTH.contains(&path) || super::console::is_public(request) {
        return None;
    }
    if is_remote {
        let message = "this port needs a client certificate or the header `Authorization: Bearer \
            TOKEN` of a user in the file of --admin-access";
        return Some((StatusCode::UNAUTHORIZED, message));
    }
    let message = "without a token, the header Host must be localhost or an IP address";
    let mut hosts = request.headers().get_all(header::HOST).iter();
    (!hosts.all(|host| is_safe_host(host.as_bytes()))).then_some((StatusCode::FORBIDDEN, message))
}

/// Rejects a request of a user who may only enqueue tasks, unless it goes to the handler that checks
/// the job.
fn reject_beyond_enqueue(request: &Request) -> Option<(StatusCode, &'static str)> {
    let path = request.uri().path();
    let is_allowed =
        HEALTH.contains(&path) || path == super::jobs::JOBS && request.method() == "POST";
    (!is_allowed).then_some((StatusCode::FORBIDDEN, "this user may only enqueue tasks"))
}

/// Rejects a request of a user with the role `tasks`, unless it goes to a handler that checks the
/// job.
fn reject_beyond_tasks(request: &Request) -> Option<(StatusCode, &'static str)> {
    let path = request.uri().path();
    let is_allowed = HEALTH.contains(&path) || super::tasks::is_route(path);
    let message = "this user may only use the routes /api/v1/jobs/NAME/tasks, as `corelane job enqueue \
        JOB` and `corelane job tasks JOB ID` do";
    (!is_allowed).then_some((StatusCode::FORBIDDEN, message))
}

/// Rejects a cross-origin write from a web page (CSRF), to which a browser would add its client
/// certificate. Other clients send neither `Origin` nor `Sec-Fetch-Site`.
fn reject_cross_site(request: &Request) -> Option<(StatusCode, &'static str)> {
    let value = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let is_same_origin = match (value("sec-fetch-site"), value("origin")) {
        (Some(site), _) => site == b"same-origin" || site == b"none",
        (None, Some(origin)) => {
            let host = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
            host.is_some() && host == value("host")
        }
        (None, None) => true,
    };
    let message = "a web page of another origin may not send this request";
    (!is_same_origin && !request.method().is_safe()).then_some((StatusCode::FORBIDDEN, message))
}

/// Whether this `Host` header is safe from DNS rebinding, by which a web page could point its own
/// name at loopback (RFC 9110, section 7.4).
fn is_safe_host(host: &[u8]) -> bool {
    let Ok(authority) = Authority::try_from(host) else { return false };
    let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
    host == "localhost"
        || host.ends_with(".localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

fn axum_json(rejection: &Rejection) -> ([(header::HeaderName, &'static str); 1], String) {
    let text = serde_json::to_string(rejection).unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/json")], text + "\n")
}

fn identify(access: &Access, remote: &Remote, headers: &HeaderMap) -> Visitor {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let presented = text("authorization").and_then(|value| value.strip_prefix("Bearer "));
    let known = presented.and_then(|token| access.by_token(token));
    let known = known.or_else(|| access.by_certificate(remote.names.as_deref()?));
    let (name, grant) = known.unzip();

    let mut granted = Visitor::default();
    match grant {
        Some(Grant::Role(role)) => granted.role = Some(role),
        Some(Grant::Enqueue(jobs)) => granted.enqueue_jobs = Some(jobs),
        Some(Grant::Tasks(jobs)) => granted.task_jobs = Some(jobs),
        None => {}
    }

    let mut name = name.unwrap_or_default();
    if let Some(user) = text(USER_HEADER).filter(|user| !user.is_empty()) {
        let user: String = user.chars().take(USER_LENGTH).collect();
        name += &format!(" ({user})");
    }
    let writer = Writer { name, from: remote.address.ip().to_string() };
    let is_on_loopback = remote.address.ip().to_canonical().is_loopback();
    let is_local_to_tokenless_node = is_on_loopback && !access.has_credentials();
    Visitor {
        writer,
        has_token: presented.is_some(),
        is_on_loopback,
        is_local_to_tokenless_node,
        ..granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_from_other_origins_are_rejected() {
        let is_rejected = |method: &str, name: &str, value: &str| {
            let request = Request::builder().method(method).header("host", "node:9901");
            let request = request.header(name, value).body(axum::body::Body::empty());
            reject_cross_site(&request.unwrap()).is_some()
        };
        for (name, value, expected) in [
            ("user-agent", "curl", false),
            ("sec-fetch-site", "same-origin", false),
            ("sec-fetch-site", "same-site", true),
            ("sec-fetch-site", "cross-site", true),
            ("origin", "https://node:9901", false),
            ("origin", "https://node:8080", true),
            ("origin", "null", true),
        ] {
            assert_eq!(is_rejected("POST", name, value), expected, "{name}: {value}");
            assert!(!is_rejected("GET", name, value), "{name}: {value}");
        }
    }

    #[test]
    fn remote_strangers_get_only_the_files_of_the_console() {
        let is_rejected = |path: &str| {
            let request = Request::get(path).body(axum::body::Body::empty());
            reject_anonymous(&request.unwrap(), true).is_some()
        };
        assert!(!is_rejected("/ui/routes") && !is_rejected("/ui/assets/console.js"));
        assert!(is_rejected("/api/v1/stats") && is_rejected("/uix"));
    }

    #[test]
    fn anonymous_requests_need_a_host_that_cannot_be_rebound() {
        let status = |path: &str, host: &str| {
            let request = Request::get(path).header("host", host).body(axum::body::Body::empty());
            reject_anonymous(&request.unwrap(), false).map(|(status, _)| status.as_u16())
        };
        for host in ["127.0.0.1:9901", "LocalHost:9901", "localhost.", "[::1]:9901", "a.localhost"]
        {
            assert_eq!(status("/config", host), None, "{host}");
        }
        for host in ["other.example", "localhost.example:9901", "127.0.0.1.example", "mylocalhost"]
        {
            assert_eq!(status("/config", host), Some(403), "{host}");
            assert_eq!(status("/readyz", host), None, "{host}");
        }
    }
}
