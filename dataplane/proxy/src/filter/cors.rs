//! Cross-origin resource sharing (the Fetch standard).

use http_codec::Method;
use routing::config::filters as config;

use super::{RequestContext, Verdict, matches_wildcard, push_line};
use crate::views::ClientRequest;

/// CORS response headers that the filter sets itself, and therefore removes from backend responses.
const OWN_HEADERS: [&str; 6] = [
    "access-control-allow-origin",
    "access-control-allow-credentials",
    "access-control-allow-methods",
    "access-control-allow-headers",
    "access-control-expose-headers",
    "access-control-max-age",
];

/// Responds to preflight requests, and adds the CORS headers to all other responses.
#[derive(Debug)]
pub(crate) struct Cors {
    config: config::Cors,
    /// The precomputed CORS header lines for responses to preflight requests.
    preflight: Vec<u8>,
    /// The precomputed CORS header lines for responses to non-preflight requests.
    actual: Vec<u8>,
}

impl From<config::Cors> for Cors {
    fn from(config: config::Cors) -> Self {
        let mut actual = Vec::new();
        if config.credentials {
            push_line(&mut actual, "Access-Control-Allow-Credentials", b"true");
        }
        if !config.exposed.is_empty() {
            let names = config.exposed.join(", ");
            push_line(&mut actual, "Access-Control-Expose-Headers", names.as_bytes());
        }
        let mut preflight = actual.clone();
        for (name, list) in [("Methods", &config.methods), ("Headers", &config.headers)] {
            if !list.is_empty() && !is_all(list) {
                let name = format!("Access-Control-Allow-{name}");
                push_line(&mut preflight, &name, list.join(", ").as_bytes());
            }
        }
        let max_age = config.max_age_seconds.to_string();
        push_line(&mut preflight, "Access-Control-Max-Age", max_age.as_bytes());
        Self { config, preflight, actual }
    }
}

impl Cors {
    /// Records the CORS response headers for the request's origin. A disallowed origin gets none,
    /// so the browser blocks the response.
    pub(super) fn prepare(&self, cx: &mut RequestContext<'_>) {
        OWN_HEADERS.iter().for_each(|name| cx.state.response.remove_original(name));
        let (request, out) = (&cx.request, &mut *cx.extra_headers);
        // Caches must know that the response depends on the origin.
        push_line(out, "Vary", b"Origin");
        let Some(origin) = request.header(b"origin") else { return };
        if !self.config.origins.iter().any(|allowed| matches_wildcard(allowed.as_bytes(), origin)) {
            return;
        }
        push_line(out, "Access-Control-Allow-Origin", origin);
        let Some(method) = preflight_method(request) else {
            return out.extend_from_slice(&self.actual);
        };
        out.extend_from_slice(&self.preflight);
        // With credentials, browsers take `*` literally, so echo the requested values.
        if is_all(&self.config.methods) {
            push_line(out, "Access-Control-Allow-Methods", method);
        }
        let headers = request.header(b"access-control-request-headers");
        if let Some(headers) = headers.filter(|_| is_all(&self.config.headers)) {
            push_line(out, "Access-Control-Allow-Headers", headers);
        }
    }

    pub(super) fn on_request(&self, cx: &RequestContext<'_>) -> Verdict {
        preflight_method(&cx.request).map_or(Verdict::Continue, |_| Verdict::Respond(200, None))
    }
}

/// The method that a preflight request asks about. `None` for any other request.
fn preflight_method<'a>(request: &ClientRequest<'a>) -> Option<&'a [u8]> {
    if request.head.method != Method::Options {
        return None;
    }
    request.header(b"origin").and(request.header(b"access-control-request-method"))
}

fn is_all(list: &[String]) -> bool {
    matches!(list, [one] if one == "*")
}
