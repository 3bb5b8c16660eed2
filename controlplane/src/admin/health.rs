//! The port of `--health`: the admin port's health checks and metrics, for probes on other machines.
//!
//! Clients are not authenticated. At the connection limit the oldest connection is closed. If new connections
//! had to wait instead, idle clients could make the liveness probes of a healthy node fail.

use std::collections::VecDeque;
use std::io;
use std::net::TcpListener;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::task::{AbortHandle, JoinSet};

const PATHS: [&str; 5] = ["/healthz", "/readyz", "/readyz/cache", "/readyz/sync", "/metrics"];
const LIMITS: Limits = Limits { max_connections: 256, header_timeout: Duration::from_secs(15) };
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
struct Limits {
    max_connections: usize,
    /// Timeout for reading all headers of a request, counted from the accept or the previous
    /// response.
    header_timeout: Duration,
}

/// The tasks of the open connections. Dropping this closes them.
#[derive(Default)]
struct Connections {
    tasks: JoinSet<hyper::Result<()>>,
    oldest_first: VecDeque<AbortHandle>,
}

impl Connections {
    /// Closes the oldest connection if `limit` connections are open.
    async fn make_room(&mut self, limit: usize) {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|task| !task.is_finished());
        if self.oldest_first.len() >= limit
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            tracing::debug!("the health port is at its limit, and closes its oldest connection");
            oldest.abort();
            // The socket stays open until the aborted task is dropped.
            self.tasks.join_next().await;
        }
    }
}

/// Serves [`PATHS`] of `pages` until the future is dropped.
pub(super) async fn serve(listener: TcpListener, pages: Router) -> io::Result<()> {
    serve_with(listener, pages, LIMITS).await
}

async fn serve_with(listener: TcpListener, pages: Router, limits: Limits) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let service = TowerToHyperService::new(pages.layer(from_fn(restrict)));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(limits.header_timeout);
    let mut connections = Connections::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                connections.make_room(limits.max_connections).await;
                let connection = http.serve_connection(TokioIo::new(stream), service.clone());
                connections.oldest_first.push_back(connections.tasks.spawn(connection));
            }
            Err(error) => {
                tracing::warn!(%error, "the health port cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn restrict(request: Request, next: Next) -> Response {
    if PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    (StatusCode::NOT_FOUND, format!("not found; here are {}\n", PATHS.join(", "))).into_response()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    /// Runs a client against a server with these limits, for at most a minute.
    fn with_server(limits: Limits, client: impl AsyncFnOnce(SocketAddr)) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let pages = Router::new().route("/healthz", axum::routing::get(|| async { "ok\n" }));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.spawn(serve_with(listener, pages, limits));
        let client = async { tokio::time::timeout(Duration::from_secs(60), client(address)).await };
        runtime.block_on(client).expect("the client finishes");
    }

    /// Sends a request, and reads until the server closes the connection.
    async fn exchange(stream: &mut TcpStream, request: &str) -> String {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[test]
    fn a_probe_displaces_only_the_oldest_connection() {
        const PROBE: &str = "GET /healthz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        let limits = Limits { max_connections: 2, header_timeout: Duration::from_secs(3_600) };
        with_server(limits, async |address| {
            let connect = async || TcpStream::connect(address).await.unwrap();
            let (mut oldest, mut newer) = (connect().await, connect().await);
            // The later probes find room, because closed connections do not count.
            for _ in 0..3 {
                assert!(exchange(&mut connect().await, PROBE).await.ends_with("ok\n"));
            }
            assert_eq!(exchange(&mut oldest, "").await, "");
            assert!(exchange(&mut newer, PROBE).await.ends_with("ok\n"));
        });
    }

    #[test]
    fn a_connection_without_complete_headers_is_closed() {
        let limits = Limits { header_timeout: Duration::from_millis(50), ..LIMITS };
        with_server(limits, async |address| {
            for request in ["", "GET /healthz HTTP/1.1\r\n"] {
                let mut stream = TcpStream::connect(address).await.unwrap();
                // On a busy machine the timeout can precede the write, which resets the connection.
                let _ = stream.write_all(request.as_bytes()).await;
                let mut response = String::new();
                let _ = stream.read_to_string(&mut response).await;
                assert!(!response.contains("200 OK"), "{response}");
            }
        });
    }
}
