//! How a shard ends: it accepts nobody, lets go of clients that have nothing under way, and serves
//! the other shards until all of the node are done.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use super::{EventLoop, RunState, UpgradePhase};
use crate::driver::Driver;

impl<D: Driver> EventLoop<D> {
    /// Looks at what the control side wants; `true` to end now.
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
                    // What the kernel had received by now comes with the next turn, which is
                    // the first that lets go of anybody.
                }
                false
            }
        }
    }

    /// Lets go of all clients with nothing under way; `true` when the node has none left, on its
    /// way from shard to shard or elsewhere, and takes none any more, or their time is up.
    pub(super) fn drain(&mut self) -> bool {
        let late = self.draining.is_some_and(|end| self.now.mono >= end);
        if !self.upgrade.is_retiring() {
            let (mut cx, protocols, _) = self.split();
            protocols.drain(&mut cx);
        } else if !self.drain_retiring() && !late {
            return false;
        }
        // From here on this shard accepts nobody, so that clients only get fewer.
        self.handle.closed.store(true, Ordering::Release);
        let closed = self.node.iter().all(|shard| shard.closed.load(Ordering::Acquire));
        closed && (self.node[0].has_no_clients() || late)
    }
}
