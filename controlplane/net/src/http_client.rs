//! The HTTP/1.1 client of the command line, of HTTP jobs and of the trace exporter.
//!
//! Each request has its own connection. Callers set their own timeout for the response.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::https_proxy::{Proxy, ProxyError};

/// Timeout for connecting, over all addresses of a name, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a tunnel through `HTTPS_PROXY`. It leaves callers time for a direct connection.
const PROXY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the currently trusted CAs, or the error from reading them.
pub type Trusted = Arc<dyn Fn() -> Result<Arc<RootCertStore>, String> + Send + Sync>;

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum HttpError {
    #[error("no connection within {CONNECT_TIMEOUT:?}")]
    ConnectTimeout,
    #[error("no agreement on TLS within {CONNECT_TIMEOUT:?}")]
    HandshakeTimeout,
    #[error("HTTPS_PROXY: {proxy}; without it: {direct}")]
    Proxy { proxy: ProxyError, direct: Box<HttpError> },
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

/// Returns a TLS client config builder that trusts `roots`. The caller chooses the client
/// authentication.
pub fn tls_builder(
    roots: Arc<RootCertStore>,
) -> ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .with_root_certificates(roots)
}

/// A TCP connection that can carry one request.
pub struct Connection {
    stream: TcpStream,
    options: http1::Builder,
    is_tunnel: bool,
}

impl Connection {
    /// Opens a TCP connection, with a timeout.
    pub async fn open(address: impl ToSocketAddrs) -> Result<Self, HttpError> {
        let connected = timeout(CONNECT_TIMEOUT, raft::peer::connect(address)).await;
        let stream = connected.map_err(|_| HttpError::ConnectTimeout)??;
        raft::peer::enable_keepalive(&stream)?;
        Ok(Self { stream, options: http1::Builder::new(), is_tunnel: false })
    }

    /// Opens a connection to the server of a URL. With `is_tls`, it goes through `HTTPS_PROXY`.
    pub async fn open_url(host: &str, port: u16, is_tls: bool) -> Result<Self, HttpError> {
        let proxy = is_tls.then(|| Proxy::for_host(host, port, &|name| std::env::var(name).ok()));
        Self::open_through(proxy.flatten(), PROXY_TIMEOUT, host, port).await
    }

    /// Connects directly if the proxy fails, so that an internal server which `NO_PROXY` omits
    /// stays reachable.
    async fn open_through(
        proxy: Option<Proxy>,
        limit: Duration,
        host: &str,
        port: u16,
    ) -> Result<Self, HttpError> {
        let Some(proxy) = proxy else { return Self::open((host, port)).await };
        let tunnel = timeout(limit, proxy.tunnel(host, port)).await;
        match tunnel.unwrap_or(Err(ProxyError::Timeout)) {
            Ok(stream) => Ok(Self { stream, options: http1::Builder::new(), is_tunnel: true }),
            Err(proxy) => match Self::open((host, port)).await {
                Ok(connection) => {
                    tracing::warn!(
                        "HTTPS_PROXY: {proxy}; {host} is reached directly. Add it to NO_PROXY if that is intended."
                    );
                    Ok(connection)
                }
                Err(direct) => Err(HttpError::Proxy { proxy, direct: direct.into() }),
            },
        }
    }

    /// Whether the connection goes through `HTTPS_PROXY`, whose address [`Self::peer`] then gives.
    pub fn is_tunnel(&self) -> bool {
        self.is_tunnel
    }

    /// Writes header names as `Content-Length` instead of in lower case.
    pub fn with_title_case(mut self) -> Self {
        self.options.title_case_headers(true);
        self
    }

    /// The address of the server.
    pub fn peer(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }

    /// Sends the request, over TLS if `tls` has settings and the server's name. The connection closes
    /// when the response, or this future, is dropped.
    pub async fn send(
        self,
        tls: Option<(Arc<ClientConfig>, &str)>,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, HttpError> {
        let Some((config, host)) = tls else {
            return exchange(&self.options, self.stream, request).await;
        };
        let name = ServerName::try_from(host.to_owned())?;
        let handshake =
            timeout(CONNECT_TIMEOUT, TlsConnector::from(config).connect(name, self.stream));
        exchange(&self.options, handshake.await.map_err(|_| HttpError::HandshakeTimeout)??, request)
            .await
    }
}

async fn exchange(
    options: &http1::Builder,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, HttpError> {
    let (mut sender, connection) = options.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt;

    use super::*;

    #[test]
    fn a_tunnel_carries_the_request_and_a_rejection_is_named() {
        use std::io::{BufRead, BufReader, Write};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            [&["200 OK", "204 No Content"][..], &["407 Denied"]].map(|statuses| {
                let (stream, _) = listener.accept().unwrap();
                let (mut lines, mut seen) = (BufReader::new(&stream).lines(), Vec::new());
                for status in statuses {
                    seen.extend(lines.by_ref().map(Result::unwrap).take_while(|it| !it.is_empty()));
                    write!(&stream, "HTTP/1.1 {status}\r\n\r\n").unwrap();
                }
                seen.join("|")
            })
        });
        let limit = Duration::from_secs(60);
        let proxy = || Some(Proxy(format!("http://me:p%40ss@{address}/")));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let status = runtime.block_on(async {
            let connection =
                Connection::open_through(proxy(), limit, "ca.invalid", 443).await.unwrap();
            connection.send(None, Request::default()).await.unwrap().status()
        });
        assert_eq!(status, 204);
        // Nothing can listen on port 0.
        let error =
            runtime.block_on(Connection::open_through(proxy(), limit, "::1", 0)).err().unwrap();
        assert!(error.to_string().starts_with("HTTPS_PROXY: status 407; without it: "), "{error}");
        let [tunneled, rejected] = server.join().unwrap();
        assert_eq!(
            tunneled,
            "CONNECT ca.invalid:443 HTTP/1.1|Host: ca.invalid:443|\
             Proxy-Authorization: Basic bWU6cEBzcw==|GET / HTTP/1.1"
        );
        assert!(rejected.starts_with("CONNECT [::1]:0 "), "{rejected}");
    }

    #[test]
    fn a_vanished_server_is_detected_by_tcp_keepalive() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let stream =
            runtime.block_on(Connection::open(server.local_addr().unwrap())).unwrap().stream;
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        // The kernel's default is two hours.
        assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), Duration::from_secs(60));
    }
}
