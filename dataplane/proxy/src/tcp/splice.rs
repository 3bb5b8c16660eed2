//! Splices bulk data from one side of a relay to the other, so that it stays in the kernel.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};

use super::TcpProxy;
use super::relay::Side;
use crate::Context;

impl TcpProxy {
    /// Splices the readable bytes of one side to the other. Waits until the other side has no
    /// output left, so each direction holds at most one pipe.
    pub(super) fn splice<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some((mut relay, side)) = self.relay_of(key) else { return };
        let is_connected = relay.is_connected;
        let (from, to) = relay.sides(side);
        if !is_connected || to.send_failed {
            return self.relays.put(relay);
        }
        if to.out.pending() > 0 {
            from.paused = true;
            self.stats.pauses.add(1);
            cx.driver.pause(key);
        } else if let Some(piece) = cx.driver.splice(key, to.key, usize::MAX) {
            let len = piece.size();
            match side {
                Side::Client => self.stats.client_bytes.add(len as u64),
                Side::Server => self.stats.upstream_bytes.add(len as u64),
            }
            from.received += len as u64;
            from.path.note_stream(cx.driver, (key, to.key), len);
            to.out.push_retained(&mut self.buffers, piece, false);
            to.out.account(&mut self.pending);
            self.mark(to);
            self.restart_idle_timer(&mut relay);
        }
        self.relays.put(relay);
    }
}
