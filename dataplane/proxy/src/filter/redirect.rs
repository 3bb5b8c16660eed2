//! The RequestRedirect filter, which responds with a redirect instead of forwarding the request.

use http_codec::write::{Scheme, decimal};
use routing::config::filters as config;

use super::edits::push_query;
use super::{RequestContext, Verdict};
use crate::views::{BackendRequest, RequestTarget};

/// Responds with a `Location` (RFC 9110 section 10.2.2) that is derived from the request's URL.
#[derive(Debug)]
pub(crate) struct Redirect(pub(super) config::Redirect);

impl Redirect {
    /// Responds with the redirect. As in the Gateway API, the port is kept unless the redirect sets
    /// a scheme. The scheme's default port is omitted.
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let (redirect, request, out) = (&self.0, &cx.request, &mut *cx.extra_headers);
        let is_https = redirect.https.unwrap_or(request.scheme == Scheme::Https);
        out.extend_from_slice(if is_https { b"Location: https://" } else { b"Location: http://" });
        match &redirect.hostname {
            Some(name) => out.extend_from_slice(name.as_bytes()),
            None => out.extend_from_slice(request.head.host.of(request.bytes)),
        }
        let default_port = if is_https { 443 } else { 80 };
        let kept_port = request.port.filter(|_| redirect.https.is_none());
        if let Some(port) = redirect.port.or(kept_port).filter(|port| *port != default_port) {
            out.push(b':');
            decimal(out, port.into());
        }
        let RequestTarget { path, query } =
            BackendRequest::new(request, &cx.state.request).target();
        match &redirect.path {
            Some(change) => change.apply(path, out),
            None => out.extend_from_slice(path),
        }
        push_query(out, query);
        out.extend_from_slice(b"\r\n");
        Verdict::Respond(redirect.status, None)
    }
}

/// Collapses the leading slashes of `path` into one, since a `Location` that starts with `//` would
/// redirect to another host.
pub(super) fn local_path(path: &[u8]) -> &[u8] {
    let slashes = path.iter().take_while(|byte| **byte == b'/').count();
    &path[slashes.saturating_sub(1)..]
}
