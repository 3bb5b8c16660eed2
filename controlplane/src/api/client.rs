//! Blocking client of the admin API, with one connection per request.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use net::http_client::{Connection, HttpError, tls_builder};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Rejection, Status};
use crate::api::{USER_HEADER, read_token};

/// Response timeout. Generous, because the node may be compiling a large configuration.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Response timeout of the [`TRANSFERS`], whose work grows with the number of jobs.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
const TRANSFERS: [&str; 7] = [
    "/api/v1/apply",
    "/api/v1/delete",
    "/api/v1/rollback",
    "/api/v1/cluster/backup",
    "/api/v1/cluster/restore",
    "/api/v1/cluster/restore/pages",
    "/api/v1/cluster/restore/preview",
];

/// Address of an admin port: `127.0.0.1:9901`, or `https://HOST:PORT` for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// Plain HTTP, for loopback.
    Plain(SocketAddr),
    /// Host and port of a TLS listener.
    Secure(String, u16),
}

impl FromStr for ServerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "expected an address as in 127.0.0.1:9901, or https://HOST:PORT".to_owned();
        let Some(place) = text.strip_prefix("https://") else {
            return text.parse().map(Self::Plain).map_err(|_| wrong());
        };
        let (host, port) = place.trim_end_matches('/').rsplit_once(':').ok_or_else(wrong)?;
        let host = host.trim_matches(['[', ']']);
        let port = port.parse().map_err(|_| wrong())?;
        ServerName::try_from(host).map_err(|_| wrong())?;
        Ok(Self::Secure(host.into(), port))
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain(address) => write!(f, "{address}"),
            Self::Secure(host, port) => write!(f, "https://{host}:{port}"),
        }
    }
}

/// Blocking client of a node's admin API.
#[derive(Debug)]
pub struct Client {
    server: ServerAddress,
    runtime: tokio::runtime::Runtime,
    /// Bearer token. Without one, writes use the token file in the node's data directory.
    token: Option<String>,
    tls: Option<Arc<ClientConfig>>,
}

/// Error of an admin API call.
#[derive(Debug)]
pub enum CallError {
    /// The server is unreachable, or is not a Corelane node.
    Connection(String),
    /// The node rejected the request.
    Refused(Rejection),
    /// The server has no such route: it is an older node, or another program.
    NoRoute(String),
}

impl CallError {
    /// Whether the node does not know the client's token, or its role does not allow the request.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Refused(Rejection { status: 401 | 403, .. }))
    }

    /// Whether the client's role does not allow the request.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Refused(Rejection { status: 403, .. }))
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connection(reason) | Self::NoRoute(reason) => f.write_str(reason),
            Self::Refused(rejection) => f.write_str(&rejection.message),
        }
    }
}

impl std::error::Error for CallError {}

impl Client {
    /// Creates a client of the admin port at `server`. `tls` is required for `https://` addresses.
    ///
    /// # Errors
    /// The tokio runtime cannot be created.
    pub fn new(
        server: ServerAddress,
        token: Option<String>,
        tls: Option<Arc<ClientConfig>>,
    ) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { server, runtime, token, tls })
    }

    /// The address of the admin port.
    pub fn server(&self) -> &ServerAddress {
        &self.server
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CallError> {
        self.call(Method::GET, path, self.token.as_deref(), Bytes::new())
    }

    /// Sends a POST request with the configured token, or else with the token in the node's data
    /// directory.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CallError> {
        let status: Status = self.get("/api/v1/status")?;
        if let Some(message) = status.read_only {
            return Err(refused(message));
        }
        self.post_with(status.token_file, path, body)
    }

    /// Sends a POST request, for callers that already know the node's token file.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn post_with<T: DeserializeOwned>(
        &self,
        token_file: Option<String>,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CallError> {
        let body = serde_json::to_vec(body).map_err(|error| self.failed(&error))?;
        self.call_with(token_file, Method::POST, path, body.into())
    }

    /// Sends a request with the configured token, or else with the one in `token_file`.
    pub(super) fn call_with<T: DeserializeOwned>(
        &self,
        token_file: Option<String>,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, CallError> {
        let is_here = matches!(self.server, ServerAddress::Plain(_));
        let own = match (&self.token, token_file) {
            (None, Some(file)) if is_here => Some(read_token(Path::new(&file)).map_err(refused)?),
            _ => None,
        };
        let token = self.token.as_deref().or(own.as_deref());
        self.call(method, path, token, body)
    }

    fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        token: Option<&str>,
        body: Bytes,
    ) -> Result<T, CallError> {
        let request =
            self.request(method, path, token, body).map_err(|reason| self.failed(&reason))?;
        let timeout = if TRANSFERS.contains(&path) { TRANSFER_TIMEOUT } else { TIMEOUT };
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(timeout, self.exchange(request)).await });
        let (status, body) = match response {
            Ok(response) => response.map_err(|reason| self.failed(&reason))?,
            Err(_) => return Err(self.failed(&format!("no answer within {timeout:?}"))),
        };
        if !status.is_success() {
            let message = format!("{} answers {status}: is it a corelane node?", self.server);
            return Err(match serde_json::from_slice(&body) {
                Ok(rejection) => CallError::Refused(Rejection {
                    is_final: status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS,
                    status: status.as_u16(),
                    ..rejection
                }),
                Err(_) if status == StatusCode::NOT_FOUND => CallError::NoRoute(message),
                Err(_) => refused(message),
            });
        }
        serde_json::from_slice(&body).map_err(|error| self.failed(&error))
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        token: Option<&str>,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, String> {
        let host = match &self.server {
            ServerAddress::Plain(address) => address.to_string(),
            ServerAddress::Secure(host, port) => format!("{host}:{port}"),
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", host)
            .header("content-type", "application/json");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}").into_bytes());
        }
        let user = std::env::var("USER").unwrap_or_default();
        if !user.is_empty() && user.bytes().all(|byte| byte.is_ascii_graphic()) {
            request = request.header(USER_HEADER, user);
        }
        request.body(Full::new(body)).map_err(|error| error.to_string())
    }

    async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<(StatusCode, Bytes), HttpError> {
        let response = match (&self.server, &self.tls) {
            (ServerAddress::Plain(address), _) => {
                Connection::open(address).await?.send(None, request).await?
            }
            (ServerAddress::Secure(..), None) => {
                return Err(std::io::Error::other("no certificates to trust").into());
            }
            (ServerAddress::Secure(host, port), Some(tls)) => {
                let connection = Connection::open((&**host, *port)).await?;
                connection.send(Some((tls.clone(), host)), request).await?
            }
        };
        Ok((response.status(), response.into_body().collect().await?.to_bytes()))
    }

    fn failed(&self, reason: &dyn fmt::Display) -> CallError {
        CallError::Connection(format!(
            "{}: {reason}; is a node running there? --server selects the admin port of another one",
            self.server
        ))
    }
}

/// Builds the client TLS configuration from trusted CAs and an optional PEM bundle with a client
/// certificate and its key.
///
/// # Errors
/// The client certificate or its key is invalid.
pub fn tls_config(
    trusted: Arc<RootCertStore>,
    client_pem: Option<&[u8]>,
) -> Result<Arc<ClientConfig>, String> {
    let builder = tls_builder(trusted);
    let Some(pem) = client_pem else { return Ok(Arc::new(builder.with_no_client_auth())) };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|error| format!("--cert: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|error| format!("--cert: {error}"))?;
    let config = builder.with_client_auth_cert(chain, key);
    config.map(Arc::new).map_err(|error| format!("--cert: {error}"))
}

fn refused(message: String) -> CallError {
    CallError::Refused(Rejection { message, ..Rejection::default() })
}
