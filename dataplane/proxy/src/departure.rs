//! The first stage of a sidecar's shutdown: inbound connections drain, while the program, whose last
//! requests may need other services, is served as before.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::time::Nanos;
use driver::Driver;

use crate::peer::Peer;
use crate::{Context, Direction, HttpProxy};

/// Interval at which the proxy visits its connections during a departure.
const SWEEP_INTERVAL: Nanos = Nanos(50 * Nanos::MILLISECOND.0);

/// The progress of a sidecar's HTTP proxy in draining its inbound connections.
#[derive(Debug, Default)]
pub struct Departure {
    is_idle: AtomicBool,
    next_sweep: AtomicU64,
}

impl Departure {
    /// Whether the proxy had neither an inbound connection nor an open request at its last check.
    pub fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    pub(super) fn next_sweep(&self) -> Nanos {
        Nanos(self.next_sweep.load(Ordering::Relaxed))
    }
}

fn is_inbound(peer: &Peer) -> bool {
    peer.direction == Some(Direction::Inbound)
}

impl HttpProxy {
    /// Closes the idle inbound connections of a departing sidecar, and ends keep-alive for the others.
    #[inline]
    pub(super) fn drain_inbound_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        let departure = self.served.get().departure.as_ref();
        let Some(departure) = departure.filter(|it| it.next_sweep() <= now).cloned() else {
            return;
        };
        departure.next_sweep.store(now.after(SWEEP_INTERVAL).0, Ordering::Relaxed);

        self.close_idle_h1_clients(cx, is_inbound);
        self.shut_down_h2_clients(is_inbound);

        let mut has_inbound = false;
        let h1_peers = self.h1.clients.iter().map(|client| &*client.peer);
        for peer in h1_peers.chain(self.h2.clients()).filter(|peer| is_inbound(peer)) {
            peer.is_draining.set(true);
            has_inbound = true;
        }

        let is_request = |id| self.exchanges.peek(id).is_some_and(|it| !it.is_health_check());
        let has_requests = self.exchanges.open_ids().into_iter().any(is_request);
        departure.is_idle.store(!has_inbound && !has_requests, Ordering::Relaxed);
    }
}
