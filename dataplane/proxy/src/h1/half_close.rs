//! Clients that shut down their sending side while they wait for a response.
//!
//! Such a client may be gone, which only a write would reveal. A gateway soon aborts its request. A
//! sidecar forwards the half-close instead, so that the application decides, as it would without a
//! sidecar.

use base::time::Nanos;
use driver::Driver;

use super::Connections;
use super::backend::State;
use crate::exchange::{Downstream, Exchange, ExchangeId, Upstream};
use crate::profile::Profiles;

impl Connections {
    /// How long the half-closed client of an exchange is kept while nothing is sent to it.
    #[cold]
    pub(crate) fn half_closed_timeout(&self, exchange: &Exchange, profiles: &Profiles) -> Nanos {
        let profile = profiles.of(&exchange.peer);
        if self.is_half_close_forwarded(exchange)
            || self.holds_tunnel_data(exchange)
            || exchange.response.is_early
        {
            profile.half_closed_timeout
        } else {
            profile.half_close_grace
        }
    }

    /// Whether a sidecar's client has sent data after an upgrade request. The backend gets that data
    /// only after its 101, and the half-close must not overtake it.
    fn holds_tunnel_data(&self, exchange: &Exchange) -> bool {
        let Downstream::Http1(key) = exchange.downstream else { return false };
        exchange.peer.direction.is_some()
            && exchange.request.head.wants_upgrade
            && self.clients.peek(key).is_some_and(|client| client.has_input())
    }

    /// Whether the backend of an exchange has been told of its client's half-close.
    pub(crate) fn is_half_close_forwarded(&self, exchange: &Exchange) -> bool {
        let Some(Upstream::Http1(key)) = exchange.attempt.upstream else { return false };
        self.backends.peek(key).is_some_and(|backend| backend.is_half_closed)
    }

    /// In a sidecar, half-closes the HTTP/1 backend connection that has received the whole request
    /// of an exchange. Returns `false` if there is none, or if it is already half-closed.
    #[cold]
    pub(crate) fn forward_half_close(
        &mut self,
        driver: &mut impl Driver,
        id: ExchangeId,
        exchange: &Exchange,
    ) -> bool {
        if exchange.peer.direction.is_some()
            && exchange.request.is_complete
            && let Some(Upstream::Http1(key)) = exchange.attempt.upstream
            && let Some(backend) = self.backends.get(key)
            && backend.state == State::Busy(id)
            && backend.out.pending() == 0
            && !backend.is_half_closed
        {
            backend.is_half_closed = true;
            driver.shutdown_write(key);
            return true;
        }
        false
    }
}
