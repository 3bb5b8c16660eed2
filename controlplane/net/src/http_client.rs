//! Opens HTTP/1.1 connections: directly or through `HTTPS_PROXY`, with or without TLS.
//!
//! A [`Connection`] carries one request, and callers set their own timeout for the response.
//! Callers with many requests use [`crate::http_pool`].

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustix::io::Errno;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::https_proxy::{DirectHosts, Proxy, ProxyError};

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
    /// This machine lacks ports or descriptors. The server is not to blame, and has seen nothing.
    #[error("this machine cannot open another connection: {0}")]
    Exhausted(io::Error),
    #[error("{0}")]
    Authorities(String),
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
        let connected = timeout(CONNECT_TIMEOUT, connect(address)).await;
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

        if DirectHosts::shared().contains(host, port) {
            match Self::open((host, port)).await {
                Ok(connection) => return Ok(connection),
                Err(error @ HttpError::Exhausted(_)) => return Err(error),
                Err(_) => DirectHosts::shared().remove(host, port),
            }
        }

        let tunnel = timeout(limit, proxy.tunnel(host, port)).await;
        let proxy = match tunnel.unwrap_or(Err(ProxyError::Timeout)) {
            Ok(stream) => {
                return Ok(Self { stream, options: http1::Builder::new(), is_tunnel: true });
            }
            Err(ProxyError::Io(error)) if is_shortage(&error) => {
                return Err(HttpError::Exhausted(error));
            }
            Err(error) => error,
        };

        match Self::open((host, port)).await {
            Ok(connection) => {
                tracing::warn!(
                    "HTTPS_PROXY: {proxy}; {host} is reached directly. Add it to NO_PROXY if that is intended."
                );
                DirectHosts::shared().insert(host, port);
                Ok(connection)
            }
            Err(error @ HttpError::Exhausted(_)) => Err(error),
            Err(direct) => Err(HttpError::Proxy { proxy, direct: direct.into() }),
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
        let options = self.options.clone();
        let stream = self.into_stream(tls).await?;

        let (mut sender, connection) = options.handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    }

    /// Makes the TLS handshake, if `tls` has settings and the server's name.
    pub(crate) async fn into_stream(
        self,
        tls: Option<(Arc<ClientConfig>, &str)>,
    ) -> Result<Stream, HttpError> {
        // On a reused connection, a request in two segments would wait for a delayed ACK.
        self.stream.set_nodelay(true)?;
        let Some((config, host)) = tls else { return Ok(Stream::new(self.stream)) };

        let name = ServerName::try_from(host.to_owned())?;
        let handshake = TlsConnector::from(config).connect(name, self.stream);
        let stream = timeout(CONNECT_TIMEOUT, handshake).await;
        Ok(Stream::new(stream.map_err(|_| HttpError::HandshakeTimeout)??))
    }
}

/// Whether an error says that this machine lacks descriptors or buffers.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS))
}

/// Connects to one of a server's addresses, and tells local errors from those of the server.
async fn connect(address: impl ToSocketAddrs) -> Result<TcpStream, HttpError> {
    let classify = |error| match is_shortage(&error) {
        true => HttpError::Exhausted(error),
        false => HttpError::Io(error),
    };
    let addresses: Vec<SocketAddr> = lookup_host(address).await.map_err(classify)?.collect();

    let error = match raft::peer::connect(&addresses[..]).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    if !matches!(Errno::from_io_error(&error), Some(Errno::ADDRNOTAVAIL | Errno::NETUNREACH)) {
        return Err(classify(error));
    }

    // EADDRNOTAVAIL means a lack of ports, but also that this machine has no address of a family.
    // The error of such an address can hide that of the others.
    let routable: Vec<SocketAddr> = addresses.into_iter().filter(is_routable).collect();
    if routable.is_empty() {
        return Err(error.into());
    }
    raft::peer::connect(&routable[..]).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrNotAvailable => HttpError::Exhausted(error),
        _ => classify(error),
    })
}

/// Whether this machine has a route and a source address for a server. It sends no packet.
fn is_routable(server: &SocketAddr) -> bool {
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    std::net::UdpSocket::bind(any).and_then(|socket| socket.connect(server)).is_ok()
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// A connection with or without TLS, on which a missing `close_notify` is an ordinary end.
///
/// Many servers omit it, and curl accepts that. HTTP's own framing still detects a truncated body
/// that has a length or chunks (RFC 9112 section 9.8).
pub(crate) struct Stream {
    inner: Box<dyn Transport>,
    /// Set whenever bytes arrive.
    pub(crate) has_received: Arc<AtomicBool>,
    /// The most bytes that one read returns.
    pub(crate) max_read_bytes: usize,
}

impl Stream {
    fn new(inner: impl Transport + 'static) -> Self {
        Self { inner: Box::new(inner), has_received: Arc::default(), max_read_bytes: usize::MAX }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = if buffer.remaining() > self.max_read_bytes {
            let mut front = ReadBuf::new(buffer.initialize_unfilled_to(self.max_read_bytes));
            let result = ready!(Pin::new(&mut self.inner).poll_read(cx, &mut front));

            let len = front.filled().len();
            buffer.advance(len);
            result
        } else {
            ready!(Pin::new(&mut self.inner).poll_read(cx, buffer))
        };

        if buffer.filled().len() > before {
            self.has_received.store(true, Ordering::Relaxed);
        }

        Poll::Ready(match result {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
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
    fn a_host_that_was_reached_directly_skips_the_proxy() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = server.local_addr().unwrap().port();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = || Some(Proxy(format!("http://{}", silent.local_addr().unwrap())));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

        // The second call would hang if it waited for the proxy.
        for limit in [Duration::from_millis(10), Duration::from_secs(86_400)] {
            let connection = Connection::open_through(proxy(), limit, "127.0.0.1", port);
            assert!(!runtime.block_on(connection).unwrap().is_tunnel());
        }
    }

    #[test]
    fn a_missing_close_notify_is_an_ordinary_end() {
        use tokio::io::AsyncReadExt;

        /// Fails as rustls does when the peer closes without `close_notify`.
        struct Unclean;

        impl AsyncRead for Unclean {
            fn poll_read(
                self: Pin<&mut Self>,
                _: &mut Context<'_>,
                _: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()))
            }
        }

        let reader = AsyncReadExt::chain(&b"done"[..], Unclean);
        let mut stream = Stream::new(tokio::io::join(reader, tokio::io::sink()));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();

        let mut body = String::new();
        runtime.block_on(stream.read_to_string(&mut body)).unwrap();
        assert_eq!(body, "done");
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
