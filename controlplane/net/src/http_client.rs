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

/// Timeout for connecting, over all addresses of a name, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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
}

impl Connection {
    /// Opens a TCP connection, with a timeout.
    pub async fn open(address: impl ToSocketAddrs) -> Result<Self, HttpError> {
        let connected = timeout(CONNECT_TIMEOUT, raft::peer::connect(address)).await;
        let stream = connected.map_err(|_| HttpError::ConnectTimeout)??;
        raft::peer::enable_keepalive(&stream)?;
        Ok(Self { stream, options: http1::Builder::new() })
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
