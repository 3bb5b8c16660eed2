//! The admin port: health, readiness, metrics, the loaded configuration and the `api` routes.
//!
//! Runs on its own thread and runtime. It reads the data path's counters, and blocks on a shard
//! only to copy a histogram.

mod access;
mod api;
mod auth;
pub mod browse;
mod console;
mod control_metrics;
pub mod explain;
pub mod exposition;
mod health;
pub mod inspect;
mod job_lists;
mod job_warnings;
mod jobs;
pub mod limits;
pub mod loaded;
mod openapi;
mod plain;
mod problem_metrics;
pub mod purge;
pub mod quotas;
mod readiness;
mod rejection_log;
mod request_body;
mod routes;
mod secure;
pub mod task_backup;
mod tasks;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use axum::Extension;
pub use axum::Router;
use axum::http::{StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::get;
use base::room;
use tokio::sync::watch;

pub use access::{Access, Role};
use auth::Visitor;
pub use jobs::router as jobs_router;
use loaded::RouteList;
pub use secure::{TlsSource, serve as serve_tls};

use crate::response::NoRoom;
use crate::service::{ControlPlane, LoadedDocuments};

/// The node state that the admin port exposes. The binary implements it over the data path.
pub trait Source: Send + Sync + 'static {
    /// Whether the node is ready to serve clients.
    fn ready(&self) -> bool;
    /// Whether the node is still waiting for its first configuration from Kubernetes.
    fn is_waiting(&self) -> bool {
        false
    }
    /// Reason why the cache rejects writes although the node serves clients, if any.
    fn cache_fault(&self) -> Option<&'static str>;
    /// Whether writes to the cache wait for this node's stalled disk.
    fn is_cache_stalled(&self) -> bool;
    /// The reason why this node's copy of the replicated cache is not in sync; `None` if it is in
    /// sync.
    fn sync_fault(&self) -> Option<&'static str> {
        None
    }
    /// The metrics page in Prometheus' text format.
    fn metrics(&self) -> String;
    /// The configuration documents that the node currently serves.
    fn documents(&self) -> LoadedDocuments;
    /// The active routing table.
    fn routes(&self) -> RouteList;
    /// A page of the active routing table.
    fn search_routes(&self, search: &browse::Search) -> browse::RoutePage;
    /// Extra routes for the admin port to serve beside its built-in ones. Empty by default.
    fn api(&self) -> Router {
        Router::new()
    }
}

/// Listeners and access rules of the admin port.
pub struct AdminListeners {
    /// Plain HTTP listener on loopback.
    pub plain: Option<TcpListener>,
    /// TLS listener for other machines.
    pub secure: Option<(TcpListener, TlsSource)>,
    /// The listener for probes from other machines. It serves only health checks and metrics.
    pub health: Option<TcpListener>,
    /// Users and their roles.
    pub access: Access,
}

/// How long open connections are still served once the admin port accepts no new ones.
const CLOSE_DELAY: Duration = Duration::from_secs(2);

/// Size up to which the metrics page needs no room.
const SHORT_METRICS_BYTES: usize = 512 << 10;

/// Controls the admin port's thread.
#[derive(Debug, Default)]
pub struct AdminHandle(watch::Sender<bool>);

impl AdminHandle {
    /// Stops accepting admin connections, so that a new process which has inherited the listening
    /// sockets gets them all.
    pub fn stop_accepting(&self) {
        self.0.send_replace(true);
    }
}

/// Serves the admin port on a thread of its own until the process ends.
///
/// # Errors
/// When a listener or the thread cannot be set up.
pub fn spawn(
    listeners: AdminListeners,
    source: Arc<dyn Source>,
    control: Arc<ControlPlane>,
) -> io::Result<AdminHandle> {
    let handle = AdminHandle::default();
    let mut is_stopped = handle.0.subscribe();
    let AdminListeners { plain, secure, health, access } = listeners;
    if plain.is_none() && secure.is_none() && health.is_none() {
        return Ok(handle);
    }
    let sockets = plain.iter().chain(secure.iter().map(|(listener, _)| listener));
    for listener in sockets {
        listener.set_nonblocking(true)?;
    }
    // Timers are required: the ports sleep after an accept fails for lack of descriptors.
    let runtime = net::runtime::build_runtime()?;
    std::thread::Builder::new().name("admin".into()).spawn(move || {
        let pages = router(source.clone(), control.clone());
        let api = source.api().layer(Extension(control.clone()));
        let all = pages.clone().merge(api).merge(api::router(control));
        let all = all.layer(from_fn_with_state(Arc::new(access), auth::admit));
        let open = tokio::net::TcpListener::from_std;
        let secure = async {
            if let Some((listener, tls)) = secure {
                secure::serve(open(listener)?, tls, all.clone()).await;
            }
            Ok(())
        };
        let health = async {
            let Some(listener) = health else { return Ok(()) };
            health::serve(listener, pages).await
        };
        let plain = async {
            if let Some(listener) = plain {
                plain::serve(open(listener)?, all.clone()).await;
            }
            Ok(())
        };
        runtime.block_on(async {
            let mut accept = Box::pin(futures_util::future::try_join3(plain, secure, health));
            tokio::select! {
                Err(error) = &mut accept => fatal::exit(format_args!("the admin port has failed: {error}")),
                true = async { is_stopped.wait_for(|it| *it).await.is_ok() } => {}
            }
            // Dropping the plain port closes its idle connections, including those just accepted.
            tokio::time::sleep(CLOSE_DELAY).await;
            drop(accept);
            std::future::pending::<()>().await;
        });
    })?;
    Ok(handle)
}

fn router(source: Arc<dyn Source>, control: Arc<ControlPlane>) -> Router {
    let (loaded, problems) = (source.clone(), problem_metrics::ProblemMetrics::default());
    let readiness = readiness::router(&source, &control);
    let browse = browse::router(source.clone(), control.clone());
    let last_metrics_bytes = Arc::new(AtomicUsize::new(0));

    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .merge(readiness)
        .route(
            "/metrics",
            get(move || async move {
                let kind = [(header::CONTENT_TYPE, exposition::CONTENT_TYPE)];
                let problems = problems.render(&control).await;

                // A full node must stay observable, so only a page that endangers it is rejected.
                // This thread builds one page at a time.
                let bytes = last_metrics_bytes.load(Relaxed);
                if bytes > SHORT_METRICS_BYTES && !room::leaves_last_unit(bytes) {
                    return (StatusCode::TOO_MANY_REQUESTS, format!("{NoRoom}\n")).into_response();
                }

                let page = source.metrics() + &control_metrics::render(&control) + &problems;
                last_metrics_bytes.store(page.len(), Relaxed);
                (kind, page).into_response()
            }),
        )
        .merge(loaded::router(loaded))
        .merge(browse)
        .merge(console::router())
        .fallback(async || {
            let pages = "/ui/, /healthz, /readyz, /readyz/cache, /readyz/sync, /metrics, \
                /config, /routes and /api/v1";
            (StatusCode::NOT_FOUND, format!("not found; here are {pages}\n"))
        })
}
