//! Serves the files of the web console at `/ui/`. Its sources are in `controlplane/console`.

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

const ROOT: &str = "/ui/";
const ASSET_PREFIX: &str = "/ui/assets/";
const PAGE: &str = include_str!("../../console/dist/index.html");

/// The console's files, each with its name, content type and body.
const ASSETS: [(&str, &str, &str); 4] = [
    ("console.js", "text/javascript; charset=utf-8", include_str!("../../console/dist/console.js")),
    ("console.css", "text/css; charset=utf-8", include_str!("../../console/dist/console.css")),
    ("icon.svg", "image/svg+xml", include_str!("../../console/dist/icon.svg")),
    ("licenses.txt", "text/plain; charset=utf-8", include_str!("../../console/dist/licenses.txt")),
];

/// The console's Content-Security-Policy. It allows only the console's own files, and Trusted Types
/// make the browser reject strings as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

pub(super) fn router() -> Router {
    Router::new()
        .route("/", get(async || Redirect::temporary(ROOT)))
        .route("/ui", get(async || Redirect::temporary(ROOT)))
        .route(ROOT, get(file))
        .route("/ui/{*path}", get(file))
}

/// Whether a request is for the console's files. They hold no data, and a browser must load them
/// before its user can enter a token.
pub(super) fn is_public(request: &Request) -> bool {
    let path = request.uri().path();
    matches!(*request.method(), Method::GET | Method::HEAD)
        && (matches!(path, "/" | "/ui") || path.starts_with(ROOT))
}

/// Serves an asset. All other paths get the console's page, whose script selects the view.
async fn file(uri: Uri) -> Response {
    let (content_type, content) = match uri.path().strip_prefix(ASSET_PREFIX) {
        None => ("text/html; charset=utf-8", PAGE),
        Some(name) => match ASSETS.iter().find(|asset| asset.0 == name) {
            Some((_, content_type, content)) => (*content_type, *content),
            None => return (StatusCode::NOT_FOUND, "not found\n").into_response(),
        },
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, content).into_response()
}
