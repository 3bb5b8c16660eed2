//! Detects peers that vanish without FIN or RST, as after a power loss or behind a NAT.
//!
//! TCP keep-alive covers quiet connections. It is suspended while sent data is unacknowledged, and
//! the kernel then retransmits for 15 minutes, so the proxies poll such connections.
//! `TCP_USER_TIMEOUT` would be simpler, but it also aborts a live peer that has stopped reading.

#![forbid(unsafe_code)]

use base::time::Nanos;
use driver::net::{CLIENT_KEEP_ALIVE_SECONDS, OUTBOUND_KEEP_ALIVE_SECONDS};
use driver::{ConnKey, Driver};

use super::HttpProxy;
use super::active_config::ActiveConfig;
use super::backend::target::Target;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId, Upstream};
use super::timers::MAX_CHECK_INTERVAL;
use crate::Context;

/// How long a client may leave sent TCP data unacknowledged before it is considered dead. TCP
/// keep-alive gives up after the same time.
const CLIENT_TIMEOUT: Nanos = Nanos(2 * CLIENT_KEEP_ALIVE_SECONDS as u64 * Nanos::SECOND.0);
/// How long a backend may leave sent TCP data unacknowledged before it is considered dead. TCP
/// keep-alive gives up after the same time.
const BACKEND_TIMEOUT: Nanos = Nanos(2 * OUTBOUND_KEEP_ALIVE_SECONDS as u64 * Nanos::SECOND.0);
/// How long a backend may leave sent TCP data unacknowledged once its endpoint has been removed
/// from the configuration. Used instead of [`BACKEND_TIMEOUT`].
const REMOVED_BACKEND_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

pub(super) fn is_client_dead(driver: &impl Driver, key: ConnKey) -> bool {
    driver.unresponsive_for(key) >= CLIENT_TIMEOUT
}

pub(super) fn is_backend_dead(driver: &impl Driver, key: ConnKey, is_removed: bool) -> bool {
    let timeout = if is_removed { REMOVED_BACKEND_TIMEOUT } else { BACKEND_TIMEOUT };
    driver.unresponsive_for(key) >= timeout
}

/// When to next check a tunnel for a dead peer after sending data. Further data does not postpone a
/// check that is already `scheduled`.
#[inline]
pub(super) fn next_check(scheduled: Nanos, now: Nanos) -> Nanos {
    let latest = now.after(MAX_CHECK_INTERVAL);
    if scheduled > now { scheduled.min(latest) } else { latest }
}

impl ActiveConfig {
    /// Whether the endpoint of `target` has left the configuration.
    pub(super) fn is_removed(&self, target: &Target) -> bool {
        self.find(target).is_none()
    }
}

impl HttpProxy {
    /// Closes the connection to an exchange's client or backend if that peer has vanished. Returns
    /// whether it did. The exchange has then ended, or is being retried.
    pub(super) fn close_dead_peer<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) -> bool {
        let Some(exchange) = self.exchanges.peek(id) else { return false };
        let is_removed =
            exchange.attempt.target.is_some_and(|it| self.served.get().is_removed(&it));
        match (exchange.downstream, exchange.attempt.upstream) {
            (Downstream::Http1(key), _) if is_client_dead(cx.driver, key) => {
                cx.driver.reset(key);
                self.close_h1_client(cx, key, Some(ProxyError::ClientGone));
            }
            (Downstream::Stream(key, _), _) if is_client_dead(cx.driver, key) => {
                cx.driver.reset(key);
                self.close_h2(cx, key, ProxyError::ClientGone);
            }
            (_, Some(Upstream::Http1(key))) if is_backend_dead(cx.driver, key, is_removed) => {
                cx.driver.reset(key);
                self.h1_backend_ended(cx, key, ProxyError::UpstreamReset);
            }
            (_, Some(Upstream::Http2(key, _))) if is_backend_dead(cx.driver, key, is_removed) => {
                cx.driver.reset(key);
                self.close_h2(cx, key, ProxyError::UpstreamReset);
            }
            _ => return false,
        }
        true
    }
}
