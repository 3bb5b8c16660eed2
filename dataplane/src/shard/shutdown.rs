//! Graceful shutdown: a shard stops accepting, closes idle clients, and serves the other shards
//! until the whole node has drained.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use cache::shard::DrainScope;
use driver::Driver;
use shards::time::Nanos;

use super::upgrade::KEEP_ALIVE_GRACE;
use super::{EventLoop, RunState, UpgradePhase};

impl<D: Driver> EventLoop<D> {
    /// Applies the requested run state. Returns `true` if the shard must stop now.
    pub(super) fn apply_run_state(&mut self) -> bool {
        match self.handle.run_state() {
            RunState::Run => false,
            RunState::Stop => true,
            RunState::Drain => {
                if self.draining.is_none() {
                    // In these phases another process accepts on the same sockets.
                    let phase = self.handle.upgrade.phase();
                    if !matches!(phase, UpgradePhase::Standby | UpgradePhase::Retire) {
                        self.driver.stop_listening();
                    }
                    self.draining = Some(self.now.mono.after(self.handle.drain_limit()));
                    // Clients are closed only after the next turn, which delivers the bytes that
                    // the kernel has already received.
                }
                false
            }
        }
    }

    /// The commands of Redis clients that may still run. The last tenth of the drain's time is left
    /// for the replies.
    fn drain_scope(&self) -> DrainScope {
        let reply_time = Nanos(self.handle.drain_limit().0 / 10);
        let is_ending = self.draining.is_some_and(|end| self.now.mono.after(reply_time) >= end);

        if is_ending { DrainScope::Started } else { DrainScope::Received }
    }

    /// Closes idle clients, and lets Redis clients run their commands in `scope`. While it
    /// `is_in_grace`, the drain only tells HTTP clients to reconnect.
    pub(super) fn drain_clients(&mut self, is_in_grace: bool, scope: DrainScope) {
        if is_in_grace {
            self.front.enter_proxies(self.now, |proxies, cx| proxies.end_keep_alive(cx));
        } else {
            self.cache.drain_clients(&mut self.driver, scope);
            self.front.enter_proxies(self.now, |proxies, cx| proxies.drain(cx));
        }
    }

    /// Closes idle clients. Returns `true` once all shards have stopped accepting, and the node has
    /// no clients or the drain deadline has passed.
    pub(super) fn drain(&mut self) -> bool {
        let is_over = self.draining.is_some_and(|end| self.now.mono >= end);
        let keeps_streams = is_over && self.keeps_streams();
        let late = is_over && !keeps_streams || self.node[0].skips_drain.load(Ordering::Acquire);
        if keeps_streams {
            self.drain_all_but_streams();
        } else if !self.upgrade.is_retiring() {
            let start = self.draining.map(|end| end.since(self.handle.drain_limit()));
            let is_in_grace = self.handle.has_keep_alive_grace.load(Ordering::Relaxed)
                && start.is_some_and(|start| self.now.mono < start.after(KEEP_ALIVE_GRACE));
            self.drain_clients(is_in_grace, self.drain_scope());
        } else if !self.drain_retiring() && !late {
            return false;
        }
        // From here on this shard accepts no connection, so the client count can only fall.
        self.handle.closed.store(true, Ordering::Release);
        let closed = self.node.iter().all(|shard| shard.closed.load(Ordering::Acquire));
        closed && (self.node[0].clients.is_empty() || late)
    }
}
