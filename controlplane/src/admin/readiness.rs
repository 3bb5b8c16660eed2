//! The readiness probes. Each returns 200, or 503 with the reason.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;

use super::Source;
use crate::service::ControlPlane;

/// Returns the reason why a probe fails, or `None` if it succeeds.
type Probe = fn(&dyn Source, &ControlPlane) -> Option<&'static str>;

pub(super) fn router(source: &Arc<dyn Source>, control: &Arc<ControlPlane>) -> Router {
    let probes: [(&str, Probe); 3] =
        [("/readyz", node_fault), ("/readyz/cache", write_fault), ("/readyz/sync", sync_fault)];
    probes.into_iter().fold(Router::new(), |router, (path, probe)| {
        let (source, control) = (source.clone(), control.clone());
        let respond = move || async move {
            match probe(&*source, &control) {
                Some(fault) => (StatusCode::SERVICE_UNAVAILABLE, format!("{fault}\n")),
                None => (StatusCode::OK, "ready\n".into()),
            }
        };
        router.route(path, get(respond))
    })
}

/// The node's readiness probe: returns a reason unless the node accepts clients and has its routes.
fn node_fault(source: &dyn Source, control: &ControlPlane) -> Option<&'static str> {
    if source.is_waiting() {
        Some("waiting for the Kubernetes API server")
    } else if !source.ready() {
        Some("draining")
    } else if control.is_removed() {
        Some("removed from the cluster")
    } else if control.is_unfit() {
        Some("not getting the changes of the cluster")
    } else {
        control.is_joining().then_some("waiting for the configuration of the cluster")
    }
}

/// The cache's readiness probe: returns a reason unless keys can be written.
fn write_fault(source: &dyn Source, control: &ControlPlane) -> Option<&'static str> {
    cache_fault(source, control)
        .or_else(|| source.is_cache_stalled().then_some("writes wait for a stalled disk"))
}

/// Returns a reason unless the cache accepts writes, however slowly.
fn cache_fault(source: &dyn Source, _: &ControlPlane) -> Option<&'static str> {
    if source.ready() { source.cache_fault() } else { Some("draining") }
}

/// The `/readyz/sync` probe for rolling restarts: returns a reason unless this node is fully ready
/// and in sync, so that the next node can safely be restarted.
fn sync_fault(source: &dyn Source, control: &ControlPlane) -> Option<&'static str> {
    cache_fault(source, control)
        .or_else(|| node_fault(source, control))
        .or_else(|| source.sync_fault())
        .or_else(|| control.awaits_voters().then_some("waiting until all voters are present"))
}
