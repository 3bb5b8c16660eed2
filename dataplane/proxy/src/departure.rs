//! Drains a sidecar's inbound connections, while its program, whose last requests may need other
//! services, is served as before.
//!
//! That is the first stage of a shutdown. It also moves the callers of other clusters away from a port
//! that is down: they know only the mesh gateway, which chooses an instance for each connection.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};

use base::time::Nanos;
use driver::Driver;
use routing::route;

use crate::active_config::ActiveConfig;
use crate::peer::Peer;
use crate::{Context, Direction, HttpProxy};

/// Interval at which the proxy visits its connections while some of them drain.
const SWEEP_INTERVAL: Nanos = Nanos(50 * Nanos::MILLISECOND.0);

/// The progress of a sidecar's HTTP proxy in draining its inbound connections.
#[derive(Debug, Default)]
pub struct Departure {
    is_idle: AtomicBool,
}

/// The schedule of the visits of inbound connections.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// `None` while nothing drains.
    pub(super) next: Option<Nanos>,
}

impl Departure {
    /// Whether the proxy had neither an inbound connection nor an open request at its last check.
    pub fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }
}

impl Sweep {
    /// Returns whether a visit is due, and then schedules the next one.
    #[inline]
    fn begin(&mut self, is_needed: bool, now: Nanos) -> bool {
        if !is_needed {
            self.next = None;
            return false;
        }

        let is_due = self.next.is_none_or(|next| next <= now);
        if is_due {
            self.next = Some(now.after(SWEEP_INTERVAL));
        }
        is_due
    }
}

impl ActiveConfig {
    /// The inbound listeners of a sidecar whose port fails its health check.
    fn down_listeners(&self) -> Vec<u16> {
        let any_request = route::Request { host: b"", path: b"/", query: b"", method: b"GET" };
        let is_down = |listener: u16| {
            let port = self.ports[usize::from(listener)]?;
            let rule = route::find(&self.config, port, &any_request, &()).ok()?;
            let program = self.only_member(self.config.rule(rule).backends().next()??)?;
            Some(self.endpoints[program as usize].shared.health.is_down())
        };

        let listeners = 0..self.ports.len() as u16;
        let inbound = listeners.filter(|it| self.direction(*it) == Some(Direction::Inbound));
        inbound.filter(|listener| is_down(*listener) == Some(true)).collect()
    }
}

impl HttpProxy {
    /// Closes the idle inbound connections that must drain, and ends keep-alive for the others.
    #[inline]
    pub(super) fn drain_inbound_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let served = self.served.get();
        let is_exported = served.trust.as_ref().is_some_and(|trust| trust.is_exported);
        let is_needed =
            served.departure.is_some() || is_exported && self.stats.endpoints_down.get() > 0;

        if self.inbound_sweep.begin(is_needed, self.now.mono) {
            sweep(self, cx);
        }
    }
}

#[cold]
fn sweep<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    let served = proxy.served.get();
    let departure = served.departure.clone();
    let trust = served.trust.clone();
    let down_listeners = served.down_listeners();
    if departure.is_none() && down_listeners.is_empty() {
        return;
    }

    let is_remote = |peer: &Peer| {
        peer.has_certificate() && trust.as_ref().is_some_and(|it| !it.is_local(peer.identities()))
    };
    let must_drain = |peer: &Peer| match departure {
        Some(_) => peer.direction == Some(Direction::Inbound),
        None => down_listeners.contains(&peer.listener) && is_remote(peer),
    };

    proxy.close_idle_h1_clients(cx, must_drain);
    proxy.shut_down_h2_clients(must_drain);

    let mut has_inbound = false;
    let h1_peers = proxy.h1.clients.iter().map(|client| &*client.peer);
    let h2_peers = proxy.h2.clients().map(|(_, peer)| peer);
    for peer in h1_peers.chain(h2_peers).filter(|peer| must_drain(peer)) {
        peer.is_draining.set(true);
        has_inbound = true;
    }

    if let Some(departure) = &departure {
        let is_request = |id| proxy.exchanges.peek(id).is_some_and(|it| !it.is_health_check());
        let has_requests = proxy.exchanges.open_ids().into_iter().any(is_request);
        departure.is_idle.store(!has_inbound && !has_requests, Ordering::Relaxed);
    }
}
