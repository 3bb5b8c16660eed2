//! The admin port with TLS, for other machines.
//!
//! Limits the number of connections, and how long one may stay open without sending a request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ConnectInfo;
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::auth::Remote;

/// Maximum number of open connections, including unauthenticated ones.
const MAX_CONNECTIONS: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading the whole head of the next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the current TLS configuration, or `None` while there is no certificate.
pub type TlsSource = Arc<dyn Fn() -> Option<Arc<ServerConfig>> + Send + Sync>;

/// Serves `router` for as long as the runtime lives.
pub async fn serve(listener: TcpListener, tls: TlsSource, router: Router) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "the admin port cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Some(config) = tls() else { continue };
        let router = router.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_connection(stream, address, config, router).await {
                tracing::debug!(%error, %address, "a connection to the admin port has ended");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(
    stream: TcpStream,
    address: SocketAddr,
    config: Arc<ServerConfig>,
    router: Router,
) -> io::Result<()> {
    raft::peer::enable_keepalive(&stream)?;
    let handshake = TlsAcceptor::from(config).accept(stream);
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    let remote = Remote { address, names: Some(names(&stream).into()) };
    let service = TowerToHyperService::new(router.layer(Extension(ConnectInfo(remote))));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

/// DNS and URI names of the client certificate, if one was presented.
fn names(stream: &TlsStream<TcpStream>) -> Vec<String> {
    let certificates = stream.get_ref().1.peer_certificates();
    let first = certificates.and_then(|all| all.first());
    let Some(Ok(certificate)) = first.map(webpki::EndEntityCert::try_from) else {
        return Vec::new();
    };
    let names = certificate.valid_dns_names().chain(certificate.valid_uri_names());
    names.map(str::to_owned).collect()
}
