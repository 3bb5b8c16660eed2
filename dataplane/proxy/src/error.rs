//! The reasons for which the proxy responds itself or aborts a response.
//!
//! Logs, metrics and error bodies all take the label, status and text from this list. The status
//! assigns blame: 4xx the client, 500 the configuration, 502 to 504 the backend.

#![forbid(unsafe_code)]

use http_codec::ParseError;
use store::stats::Counter;

use super::grpc::{GRPC_CODES, GrpcStatus};

macro_rules! causes {
    ($($name:ident $status:literal $label:literal: $detail:literal;)*) => {
        /// Why the proxy generated a response itself or aborted one.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProxyError {
            $(#[doc = $detail] $name,)*
            /// The request's head or body is malformed (RFC 9112).
            Malformed(ParseError),
        }

        /// All variants except `Malformed`, in the order of [`ProxyError::index`].
        pub(super) const ERRORS: &[ProxyError] = &[$(ProxyError::$name,)*];

        impl ProxyError {
            /// Status of the error response. 0 if none can be sent, because the client is gone or
            /// the response has begun.
            pub fn status(self) -> u16 {
                match self {
                    $(Self::$name => $status,)*
                    Self::Malformed(rejection) => rejection.status(),
                }
            }

            /// The snake-case name used in logs and metrics.
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$name => $label,)*
                    Self::Malformed(rejection) => rejection.name(),
                }
            }

            /// One sentence for the response body. Empty for `Malformed`, whose [`ParseError`] has
            /// the text.
            pub fn detail(self) -> &'static str {
                match self {
                    $(Self::$name => $detail,)*
                    Self::Malformed(_) => "",
                }
            }
        }
    };
}

causes! {
    SlowHead 408 "slow_head": "The client took too long to send the request head.";
    SlowBody 408 "slow_body": "The client sent the request body too slowly.";
    NotConfigured 404 "not_configured": "No route is configured.";
    NotAttached 404 "not_attached": "No route is attached to this port. All routes belong to Gateways with other ports.";
    NoHost 404 "no_host": "No route matches this host.";
    NoPath 404 "no_path": "No route of this host matches this path.";
    NoMatch 404 "no_match": "The routes for this path need another method, header or query parameter.";
    Misdirected 421 "misdirected": "The host has another listener or client CA than the server name of this TLS connection.";
    NoConnect 501 "no_connect": "CONNECT is not supported.";
    Loop 508 "loop": "The request has passed this proxy too often. The proxies forward it in a loop.";
    MaxForwards 501 "max_forwards": "Max-Forwards is 0, and the proxy does not answer OPTIONS and TRACE itself.";
    BodyTooLarge 413 "body_too_large": "The request body exceeds the maximum size.";
    BackendHeaderLimit 431 "backend_header_limit": "The request headers exceed the size that the HTTP/2 backend accepts.";
    NoCredentials 401 "no_credentials": "The request has no credentials. WWW-Authenticate names the accepted kinds.";
    BadCredentials 401 "bad_credentials": "The credentials of the request are not valid.";
    AuthBusy 401 "auth_busy": "Too many credentials wait for their verification. Try again later.";
    NoIssuerKeys 401 "no_issuer_keys": "The token cannot be verified, because the keys of its issuer could not be fetched. The log has the reason.";
    AuthUnavailable 403 "auth_unavailable": "The authentication service has failed or did not respond.";
    AuthDenied 403 "auth_denied": "The authentication service does not allow this request.";
    Denied 403 "denied": "A policy, a rule or a script refuses this request, or a path to which it leads.";
    Limited 429 "limited": "The request exceeds a rate limit. Retry-After has the number of seconds to wait.";
    NoBucket 503 "no_bucket": "The rate limiter has no free bucket.";
    RlsMethod 404 "rls_method": "This port serves only gRPC calls of envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit.";
    RlsMessage 400 "rls_message": "The call does not have one uncompressed RateLimitRequest.";
    NoBackend 500 "no_backend": "The route names no existing Service, or all its backends have the weight 0.";
    PathNotAllowed 500 "path_not_allowed": "The route names a file or a socket that the node does not allow. The log has the reason.";
    NoFilter 500 "no_filter": "The route names a filter that does not exist or is invalid.";
    FastCgiNotAllowed 500 "fastcgi_not_allowed": "The route has a FastCGI filter that the node does not allow.";
    BadScriptPath 400 "bad_script_path": "The path has a NUL, a line break or a .. segment.";
    LengthRequired 411 "length_required": "The FastCGI backend needs the length of the body, which could not be read in advance.";
    ParameterTooLong 431 "parameter_too_long": "A header is too long for the FastCGI backend.";
    BacklogFull 502 "backlog_full": "Too many connections wait for the FastCGI backend.";
    LuaNotAllowed 500 "lua_not_allowed": "The route has a Lua filter that the node does not allow. The log has the reason.";
    LuaError 500 "lua_error": "A script of the route has failed or exceeded a limit. The log has its line.";
    LuaUnavailable 503 "lua_unavailable": "A script of the route has not ended in time, or could not reach the cache.";
    LuaNoBody 503 "lua_no_body": "A script of the route needs the request body, which could not be read in advance.";
    BadRewrite 400 "bad_rewrite": "The path is not valid after the rewrite of its route.";
    MissingIdentity 403 "missing_identity": "The route builds the URL from a claim, consumer or certificate name that the request lacks.";
    RerouteLoop 500 "reroute_loop": "The request was routed again more than ten times.";
    NoRerouteTarget 500 "no_reroute_target": "The request was routed again, to a rule that its host and namespace do not have.";
    BadAccelRedirect 404 "bad_accel_redirect": "The backend has redirected the request internally, to a path that is not valid.";
    BodyNotKept 502 "body_not_kept": "The backend has handed the request on, but its body was too large to be sent again.";
    BadSignature 401 "bad_signature": "The signature of the request is missing or wrong, or its time is more than five minutes away.";
    BodyNotText 415 "body_not_text": "The request body must be UTF-8, without a Content-Encoding.";
    BadTaskId 400 "bad_task_id": "The request must have an ID of 1 to 255 bytes of text.";
    BadTaskValue 400 "bad_task_value": "A header or a parameter for the task is not UTF-8, or the parameter is too long.";
    TaskHeadersTooLarge 431 "task_headers_too_large": "The headers for the task exceed 8 KiB.";
    TaskLoop 508 "task_loop": "The request is the delivery of a task, and would become a task again.";
    TasksFull 429 "tasks_full": "Too many tasks wait for their delivery. Retry-After has the number of seconds to wait.";
    TasksBusy 503 "tasks_busy": "Too many requests wait to be stored as tasks. This one was not stored.";
    TasksUnavailable 503 "tasks_unavailable": "The task was not committed in time, and may or may not exist. Repeat the request with the same ID.";
    TasksClosed 500 "tasks_closed": "The job of the route takes no tasks. The log has the reason.";
    NoFile 404 "no_file": "No file has this path.";
    FileMethod 405 "file_method": "Files can only be requested with GET and HEAD.";
    FileForbidden 403 "file_forbidden": "The server has no permission to read this file.";
    FileUnreadable 500 "file_unreadable": "The server could not read this file.";
    FilesBusy 503 "files_busy": "The server has too many open files or waiting requests for files.";
    SpoolFull 503 "spool_full": "The server has no room for the request body now.";
    SpoolUnreadable 500 "spool_unreadable": "The server could not read a body back from its disk.";
    NoEndpoint 503 "no_endpoint": "The Service has no ready endpoint.";
    Unresolved 503 "unresolved": "The host name of the backend has no address yet. The log has the reason.";
    Overloaded 503 "overloaded": "The Service has reached the limit of parallel requests in its TrafficPolicy.";
    PendingTimeout 503 "pending_timeout": "The Service had reached the limit of parallel requests in its TrafficPolicy, and the request waited too long.";
    CircuitOpen 503 "circuit_open": "The circuit breaker of the Service is open because too many requests have failed.";
    NotCached 504 "not_cached": "The request has only-if-cached, and the response cache has no usable response.";
    ConnectFailed 502 "connect_failed": "The backend did not accept a connection.";
    UpstreamTls 502 "upstream_tls": "The TLS handshake with the backend failed. The log has the reason.";
    ConnectTimeout 504 "connect_timeout": "The backend did not accept a connection in time.";
    ResponseTimeout 504 "response_timeout": "The backend did not respond in time.";
    RequestTimeout 504 "request_timeout": "The request exceeded the timeout of its route.";
    UpstreamClosed 502 "upstream_closed": "The backend closed the connection before it responded.";
    UpstreamReset 502 "upstream_reset": "The backend reset the connection before it responded.";
    EarlySwitch 502 "early_switch": "The backend switched protocols before it had received the whole request.";
    BadResponse 502 "bad_response": "The response of the backend is not valid HTTP. The log has the details.";
    UnreadableUsage 502 "unreadable_usage": "The backend has compressed its response in a way that chargeAfter cannot decode.";
    NoDescriptor 503 "no_descriptor": "The node has no free file descriptor for a connection to the backend.";
    NoPort 503 "no_port": "The node has no free local port for a connection to the backend (EADDRNOTAVAIL).";
    TooManyClients 503 "too_many_clients": "The node has reached its maximum number of clients.";
    NoMemory 503 "no_memory": "The node has no memory left for this connection or request.";
    Draining 503 "draining": "The node is shutting down.";
    Truncated 0 "truncated": "The backend ended its response too early.";
    Stalled 0 "stalled": "The backend stopped sending in the middle of its response.";
    FileChanged 0 "file_changed": "The file was overwritten or could not be read while it was being sent.";
    EncodingFailed 0 "encoding_failed": "The response could not be compressed.";
    StreamError 0 "stream_error": "The client broke a rule of HTTP/2 on this stream.";
    ClientGone 0 "client_gone": "The client disconnected before the response.";
    SlowReader 0 "slow_reader": "The client read the response too slowly.";
}

/// How often each error, and each status of a gRPC call, has occurred on a shard.
#[derive(Debug)]
pub struct ErrorCounts {
    errors: Box<[Counter]>,
    grpc: [Counter; GRPC_CODES],
}

impl Default for ErrorCounts {
    fn default() -> Self {
        Self {
            errors: ProxyError::all().map(|_| Counter::default()).collect(),
            grpc: Default::default(),
        }
    }
}

impl ErrorCounts {
    /// Counts an error. Only the owning shard may call this.
    pub(super) fn add(&self, error: ProxyError) {
        self.errors[error.index()].add(1);
    }

    pub(super) fn add_grpc(&self, status: GrpcStatus) {
        self.grpc[usize::from(status.code())].add(1);
    }

    /// Finished gRPC calls, by their status.
    pub fn grpc_calls(&self) -> [u64; GRPC_CODES] {
        self.grpc.each_ref().map(Counter::get)
    }

    /// The label, status and count of every error.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, u16, u64)> + '_ {
        ProxyError::all()
            .zip(&self.errors)
            .map(|(error, count)| (error.label(), error.status(), count.get()))
    }
}

impl ProxyError {
    /// All errors, in the order of [`ProxyError::index`].
    pub fn all() -> impl Iterator<Item = Self> {
        ERRORS.iter().copied().chain(ParseError::ALL.iter().copied().map(Self::Malformed))
    }

    /// Whether this error makes an HTTP/1 connection unusable, because the start of the next
    /// request is unknown: the body was truncated, or the client believes that it has a tunnel (RFC
    /// 9931).
    pub(super) fn loses_framing(self) -> bool {
        matches!(
            self,
            Self::Malformed(_)
                | Self::SlowBody
                | Self::BodyTooLarge
                | Self::SpoolFull
                | Self::NoConnect
        )
    }

    /// The error's index in the counter table: first [`ERRORS`], then the `Malformed` variants.
    pub(super) fn index(self) -> usize {
        match self {
            Self::Malformed(rejection) => ERRORS.len() + rejection.index(),
            other => ERRORS.iter().position(|error| *error == other).unwrap_or(0),
        }
    }
}
