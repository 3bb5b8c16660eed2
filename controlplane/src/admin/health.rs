//! The port of `--health`: the admin port's health checks and metrics, for probes on other machines.

use std::io;
use std::net::TcpListener;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};

const PATHS: [&str; 4] = ["/healthz", "/readyz", "/readyz/cache", "/metrics"];

/// Serves [`PATHS`] of `pages` for as long as the runtime lives.
pub(super) async fn serve(listener: TcpListener, pages: Router) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    axum::serve(listener, pages.layer(from_fn(restrict))).await
}

async fn restrict(request: Request, next: Next) -> Response {
    if PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    (StatusCode::NOT_FOUND, format!("not found; here are {}\n", PATHS.join(", "))).into_response()
}
