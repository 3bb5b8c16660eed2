//! One reusable connection, and the task that drives and closes it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Origin, SendError};
use crate::http_client::{Connection, HttpError, Stream, Trusted, tls_builder};

/// Age from which a connection is not reused, so that changes of DNS and of the CAs take effect.
const MAX_AGE: Duration = Duration::from_secs(300);
/// How long a connection may take to become ready after a response. It takes longer only if the
/// server has responded without reading the whole request.
const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long we wait for a server that has announced to close. The side that closes first holds its
/// port for a minute (`TIME_WAIT`).
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// hyper doubles its buffer whenever a read fills it, up to 400 KB for each of a thousand connections.
/// With shorter reads it stays at 16 KiB, unless a response head needs more.
const MAX_READ_BYTES: usize = (16 << 10) - 1;

type Body = Full<Bytes>;

/// An open connection. Dropping it closes the connection.
pub(super) struct Link {
    /// The address of the server, unless the connection goes through `HTTPS_PROXY`.
    pub(super) peer: Option<SocketAddr>,
    sender: http1::SendRequest<Body>,
    opened: Instant,
    has_received: Arc<AtomicBool>,
    /// Tells the connection's task to let the server close first.
    server_closes: oneshot::Sender<()>,
}

impl Link {
    pub(super) async fn open(
        origin: &Origin,
        trusted: &Trusted,
        has_title_case: bool,
    ) -> Result<Self, SendError> {
        let is_tls = origin.tls_name.is_some();
        let connection = Connection::open_url(&origin.host, origin.port, is_tls).await;
        let connection = connection.map_err(|cause| SendError { peer: None, cause })?;
        let peer = connection.peer().ok().filter(|_| !connection.is_tunnel());
        let failed = |cause| SendError { peer, cause };

        let roots = is_tls.then(&**trusted).transpose();
        let roots = roots.map_err(|reason| failed(HttpError::Authorities(reason)))?;
        let config = roots.map(|roots| Arc::new(tls_builder(roots).with_no_client_auth()));
        let tls = config.zip(origin.tls_name.as_deref());
        let mut stream = connection.into_stream(tls).await.map_err(failed)?;
        stream.max_read_bytes = MAX_READ_BYTES;
        let has_received = stream.has_received.clone();

        let handshake = http1::Builder::new()
            .title_case_headers(has_title_case)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await.map_err(|error| failed(error.into()))?;
        let (server_closes, closing) = oneshot::channel();
        tokio::spawn(drive(connection, closing));

        Ok(Self { peer, sender, opened: Instant::now(), has_received, server_closes })
    }

    /// Sends a request. The error has the request if no byte of it was written.
    #[expect(clippy::result_large_err, reason = "hyper's error holds the request, for a retry")]
    pub(super) async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Body>>> {
        self.has_received.store(false, Ordering::Relaxed);
        self.sender.try_send_request(request).await
    }

    /// Whether any byte has arrived since the latest request was sent.
    pub(super) fn has_received(&self) -> bool {
        self.has_received.load(Ordering::Relaxed)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns the connection after a complete response, if it can carry another request.
    pub(super) async fn finish(mut self) -> Option<Self> {
        match timeout(READY_TIMEOUT, self.sender.ready()).await {
            Ok(Ok(())) => (self.opened.elapsed() < MAX_AGE).then_some(self),
            Ok(Err(_)) => {
                _ = self.server_closes.send(()); // the task is gone if the connection has failed
                None
            }
            Err(_) => None,
        }
    }
}

async fn drive(
    connection: http1::Connection<TokioIo<Stream>, Body>,
    closing: oneshot::Receiver<()>,
) {
    // The request that is in flight gets the error.
    let Ok(parts) = connection.without_shutdown().await else { return };
    let mut stream = parts.io.into_inner();

    // Wait for the server's FIN, unless the link is dropped without announcing one.
    let close = async {
        let mut sink = tokio::io::sink();
        tokio::select! {
            _ = tokio::io::copy(&mut stream, &mut sink) => {}
            Err(_) = closing => {}
        }
        stream.shutdown().await
    };
    _ = timeout(CLOSE_TIMEOUT, close).await;
}
