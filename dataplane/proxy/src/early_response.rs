//! Lets an upload go on after its response is complete, as it does without a sidecar.
//!
//! A program may respond with 202, and read the body afterwards. The exchange then keeps its backend
//! until the body has been sent, or until either side gives up. A gateway closes the backend instead.

#![forbid(unsafe_code)]

use driver::Driver;

use crate::backend::reuse::Verdict;
use crate::exchange::{Downstream, Exchange, ExchangeId, Upstream};
use crate::{Context, HttpProxy};

/// The header with which a sidecar tells the calling one not to reuse their HTTP/1 connection. The
/// caller may have sent the whole body, but another request would wait until the program has read it.
/// `Connection: close` would reach the client, and many then abort their upload.
pub(crate) const NO_REUSE: &[u8] = b"Keep-Alive: timeout=0\r\n";

impl Exchange {
    /// Whether the backend gets the rest of the request body even after its complete response.
    pub(crate) fn upload_may_outlast_response(&self) -> bool {
        // A client that is refused its `100 Continue` sends no body.
        let is_coming = self.request.is_complete || self.awaits_body();

        is_coming
            && self.peer.direction.is_some()
            && matches!(self.downstream, Downstream::Http1(_) | Downstream::Stream(..))
            && self.stream().is_none()
            && self.routing.reroute.is_none()
            && !self.attempt.reuse.is_fastcgi()
    }
}

/// Whether a part of an exchange's request body has yet to arrive, or to be sent to the backend.
#[inline]
pub(crate) fn is_uploading(proxy: &HttpProxy, id: ExchangeId) -> bool {
    proxy.exchanges.peek(id).is_some_and(|Exchange { request, response, .. }| {
        // An empty body still has its last chunk to send, with the trailers.
        let may_have_backlog = request.body_bytes > 0 || response.is_early;

        !request.is_complete || may_have_backlog && proxy.request_backlog(id).bytes > 0
    })
}

/// Keeps an exchange open for its upload, although its response is complete.
#[cold]
pub(crate) fn continue_upload(proxy: &mut HttpProxy, id: ExchangeId) {
    let Some(exchange) = proxy.exchanges.get(id) else { return };
    exchange.response.is_early = true;

    proxy.resume_downstream(id);
    proxy.arm_exchange(id);
}

/// Ends an exchange whose response is complete: after its upload, or because the backend takes no
/// more. Returns `false` for any other exchange.
pub(crate) fn end_upload<D: Driver>(
    proxy: &mut HttpProxy,
    cx: &mut Context<'_, D>,
    id: ExchangeId,
) -> bool {
    let is_sent = !is_uploading(proxy, id);
    let Some(exchange) = proxy.exchanges.get(id).filter(|it| it.response.is_early) else {
        return false;
    };
    exchange.response.is_early = false;

    // The client keeps its connection only if the rest is short enough to be discarded.
    if let Downstream::Http1(key) = exchange.downstream
        && let Some(client) = proxy.h1.clients.get(key)
    {
        client.decide_reuse(exchange, false);
    }

    match exchange.attempt.upstream {
        Some(Upstream::Http1(key)) if is_sent => {
            proxy.release_h1_backend(cx, key, id, Verdict::HalfClose);
        }
        _ => proxy.detach_upstream(cx, id),
    }
    proxy.attempts().complete(id);
    proxy.response_sent(id);
    true
}
