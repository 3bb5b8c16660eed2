//! Low-volume HTTP traffic for the demo: browsing customers of the sample shop, and clients of its
//! rate-limited API.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Request, header};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::runtime::Handle;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_BODY_BYTES: usize = 64 << 10;
/// The period of the wave in which the demo's request rate rises and falls, so that the console's
/// charts are not flat.
const WAVE_PERIOD: Duration = Duration::from_secs(90);

/// The path, API key and mean requests per second of each client of the demo's API, whose rate
/// limit is 5 per second.
const CLIENTS: [(&str, Option<&str>, f64); 4] = [
    ("/", None, 20.0),
    ("/api/products", Some("mobile-app"), 3.0),
    ("/api/products", Some("partner"), 5.0),
    ("/api/products", Some("crawler"), 9.0),
];

/// A client of one server that reuses its connections.
pub(super) struct HttpClient {
    address: SocketAddr,
    idle: Mutex<Vec<SendRequest<Body>>>,
}

impl HttpClient {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, idle: Mutex::default() }
    }

    /// Sends a request, and returns whether it has succeeded.
    pub(super) async fn get(&self, path: &str, api_key: Option<&str>) -> bool {
        tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(path, api_key)).await == Ok(Some(true))
    }

    async fn exchange(&self, path: &str, api_key: Option<&str>) -> Option<bool> {
        let mut request = Request::get(path).header(header::HOST, self.address.to_string());
        if let Some(key) = api_key {
            request = request.header("x-api-key", key);
        }
        let mut connection = self.connection().await?;
        let response = connection.send_request(request.body(Body::empty()).ok()?).await.ok()?;
        let is_success = response.status().is_success();
        axum::body::to_bytes(Body::new(response.into_body()), MAX_BODY_BYTES).await.ok()?;
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(connection);
        Some(is_success)
    }

    async fn connection(&self) -> Option<SendRequest<Body>> {
        let take_idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        while let Some(mut connection) = take_idle() {
            if connection.ready().await.is_ok() {
                return Some(connection);
            }
        }
        let stream = TcpStream::connect(self.address).await.ok()?;
        let (connection, driver) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(driver);
        Some(connection)
    }
}

/// Returns a random delay between two requests, for a mean request rate of `rate`.
pub(super) fn next_pause(rate: f64, started: Instant) -> Duration {
    let phase = started.elapsed().div_duration_f64(WAVE_PERIOD) * std::f64::consts::TAU;
    Duration::from_secs_f64((0.5 + fastrand::f64()) / (rate * (1.0 + 0.3 * phase.sin())))
}

/// Spreads the requests of all clients over the HTTP ports of the nodes.
pub(super) fn start(runtime: &Handle, nodes: Vec<SocketAddr>) {
    let nodes: Arc<[HttpClient]> = nodes.into_iter().map(HttpClient::new).collect();
    for (path, api_key, rate) in CLIENTS {
        let (nodes, started) = (nodes.clone(), Instant::now());
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(next_pause(rate, started)).await;
                let nodes = nodes.clone();
                tokio::spawn(async move {
                    nodes[fastrand::usize(..nodes.len())].get(path, api_key).await
                });
            }
        });
    }
}
