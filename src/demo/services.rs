//! The sample services of a small shop, and the server that its HTTP jobs call.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::any;
use futures_util::{StreamExt, stream};
use tokio::runtime::Handle;

use super::http_traffic::HttpClient;

/// Number of lines that each step of the demo's job graph prints.
const STEP_LINES: u32 = 8;
const STEP_LINE_INTERVAL: Duration = Duration::from_millis(600);

/// The behaviour of a sample service.
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) instances: u32,
    /// The service's callees, each with the percentage of requests that call it.
    pub(super) calls: &'static [(&'static str, u32)],
    /// The service's mean processing time, without its callees.
    latency_ms: f64,
    error_percent: u32,
}

pub(super) static SERVICES: [Service; 5] = [
    Service {
        name: "storefront",
        instances: 2,
        calls: &[("catalog", 80), ("checkout", 30)],
        latency_ms: 1.0,
        error_percent: 0,
    },
    Service {
        name: "catalog",
        instances: 1,
        calls: &[("inventory", 40)],
        latency_ms: 2.0,
        error_percent: 0,
    },
    Service {
        name: "checkout",
        instances: 1,
        calls: &[("inventory", 100), ("payments", 70)],
        latency_ms: 3.0,
        error_percent: 0,
    },
    Service { name: "inventory", instances: 1, calls: &[], latency_ms: 1.0, error_percent: 0 },
    Service { name: "payments", instances: 1, calls: &[], latency_ms: 20.0, error_percent: 3 },
];

impl Service {
    pub(super) fn callees(&self) -> impl Iterator<Item = &'static str> {
        self.calls.iter().map(|(callee, _)| *callee)
    }
}

/// One running copy of a service.
#[derive(Clone)]
pub(super) struct Instance {
    pub(super) service: &'static Service,
    pub(super) address: SocketAddr,
    /// An HTTP client for each service that this instance calls through its sidecar. Unset until
    /// the sidecar has started.
    upstreams: Arc<OnceLock<Vec<HttpClient>>>,
}

impl Instance {
    pub(super) fn start(service: &'static Service, runtime: &Handle) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let instance = Self { service, address: listener.local_addr()?, upstreams: Arc::default() };
        serve(listener, Router::new().fallback(respond).with_state(instance.clone()), runtime)?;
        Ok(instance)
    }

    pub(super) fn set_upstreams(&self, addresses: Vec<SocketAddr>) {
        self.upstreams.get_or_init(|| addresses.into_iter().map(HttpClient::new).collect());
    }
}

fn serve(listener: TcpListener, router: Router, runtime: &Handle) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let _context = runtime.enter();
    runtime.spawn(axum::serve(tokio::net::TcpListener::from_std(listener)?, router).into_future());
    Ok(())
}

async fn respond(State(instance): State<Instance>) -> (StatusCode, String) {
    let Service { name, calls, latency_ms, error_percent, .. } = instance.service;
    // An exponential distribution has the long tail of a real service.
    let millis = -latency_ms * (1.0 - fastrand::f64()).ln();
    tokio::time::sleep(Duration::from_secs_f64(millis.abs() / 1e3)).await;
    if fastrand::u32(..100) < *error_percent {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{name} has a simulated failure\n"));
    }
    for ((callee, percent), client) in
        calls.iter().zip(instance.upstreams.get().into_iter().flatten())
    {
        if fastrand::u32(..100) < *percent && !client.get("/", None).await {
            return (StatusCode::BAD_GATEWAY, format!("{name} has got an error from {callee}\n"));
        }
    }
    (StatusCode::OK, format!("hello from {name}\n"))
}

/// Starts the server that the demo's HTTP jobs call, and returns its address.
pub(super) fn start_job_server(runtime: &Handle) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let router =
        Router::new().route("/steps/{name}", any(run_step)).route("/rates", any(sync_rates));
    serve(listener, router.with_state(Arc::default()), runtime)?;
    Ok(address)
}

/// Runs a job step and streams its progress, which becomes the live output of the job.
async fn run_step(Path(name): Path<String>) -> Body {
    Body::from_stream(stream::iter(1..=STEP_LINES).then(move |batch| {
        let rows = fastrand::u32(800..1_200);
        let line = format!("{name}: batch {batch} of {STEP_LINES} is done ({rows} rows)\n");
        async move {
            tokio::time::sleep(STEP_LINE_INTERVAL).await;
            Ok::<_, Infallible>(line)
        }
    }))
}

/// The handler of the sample job that syncs rates. Its first call fails, so that the console has a
/// failed run to retry.
async fn sync_rates(State(calls): State<Arc<AtomicU32>>) -> (StatusCode, &'static str) {
    match calls.fetch_add(1, Ordering::Relaxed) {
        0 => {
            (StatusCode::SERVICE_UNAVAILABLE, "The bank does not respond. A retry will succeed.\n")
        }
        _ => (StatusCode::OK, "31 exchange rates are updated.\n"),
    }
}
