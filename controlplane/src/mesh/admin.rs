//! The admin port of a sidecar. It changes nothing in the sidecar, so it needs no token.

use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use base::tap::{TapBatch, TapPoll};
use tokio::net::TcpListener;

use super::probes::{self, LocalAddress, Prober};

/// The sidecar state that the admin port exposes.
pub trait SidecarStatus: Send + Sync + 'static {
    /// Why the sidecar is not ready, or `None` if it is.
    fn unready(&self) -> Option<&'static str>;
    /// Renders the sidecar's metrics in Prometheus' text format.
    fn metrics(&self) -> String;
    /// The counters of outbound requests.
    fn traffic(&self) -> super::TrafficByCallee;
    /// Returns the request events that the sidecar's proxy has captured for a tap (a live request
    /// trace) since the last poll. May block briefly.
    fn poll_tap(&self, _poll: &TapPoll) -> TapBatch {
        TapBatch::default()
    }
    /// Whether the sidecar's machine lacks the current rules of `corelane intercept`. May block briefly.
    fn has_outdated_interception(&self) -> bool {
        false
    }
}

pub(super) async fn serve(listener: TcpListener, status: Arc<dyn SidecarStatus>, prober: Prober) {
    let metrics = status.clone();
    let readiness = async move || match status.unready() {
        None => (StatusCode::OK, "ready\n".into()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    };
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    // `corelane upgrade` finds the process through this route, as with a node.
    let process = (
        [(header::CONTENT_TYPE, "application/json")],
        serde_json::json!({ "pid": std::process::id() }).to_string(),
    );
    let router = Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readiness))
        .route("/api/v1/process", get(async move || process))
        .route("/metrics", get(async move || (kind, metrics.metrics())))
        .route("/probes/{id}", get(probes::respond).with_state(Arc::new(prober)))
        .fallback(async || {
            (StatusCode::NOT_FOUND, "not found; here are /healthz, /readyz and /metrics\n")
        });
    let service = router.into_make_service_with_connect_info::<LocalAddress>();
    if let Err(error) = axum::serve(listener, service).await {
        fatal::exit(format_args!("the admin port has failed: {error}"));
    }
}
