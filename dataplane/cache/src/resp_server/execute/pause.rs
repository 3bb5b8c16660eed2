//! Postpones commands during CLIENT PAUSE.
//!
//! Postponed commands stay in their connection's request queue. `shards::command` decides which
//! commands are affected.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::command::{Shard, is_postponed, learn_script};
use shards::session::Session;
use shards::time::Now;

use crate::resp_server::RespServer;
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::resp_server::cross_shard::route::Request;
use crate::resp_server::timers::Timer;
use crate::shard::Context;

/// Whether a request has to wait until a CLIENT PAUSE is over.
#[cold]
pub(in crate::resp_server) fn waits_for_pause(
    shard: &mut Shard,
    session: &Session,
    request: &Request<'_>,
    now: Now,
) -> bool {
    let Some(spec) = request.spec else { return false };
    learn_script(shard, spec, &request.args); // its shebang may declare no-writes
    is_postponed(shard, session, spec, &request.args, now)
}

impl RespServer {
    /// Checks whether another shard has changed the CLIENT PAUSE, or whether it has expired.
    #[inline]
    pub(in crate::resp_server) fn check_pause<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let is_possible = self.pause.is_some() || cx.shard.pause.is_set();
        if is_possible && self.pause != cx.shard.pause.at(cx.now) {
            self.follow_pause(cx);
        }
    }

    /// Handles the start, change or end of a CLIENT PAUSE.
    #[cold]
    pub(in crate::resp_server) fn follow_pause<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let (me, now) = (cx.shard.id, cx.now);
        self.pause = cx.shard.pause.at(now);
        // Sleeping shards may have postponed clients, even if this shard never saw the pause.
        if let Some(mesh) = &cx.mesh {
            mesh.wake_all();
        }
        if let Some(pause) = self.pause {
            self.wheel.insert(pause.until.0, Timer::Pause);
            // Postponed requests need the cross-shard queues, even on a single-shard node.
            self.cross.get_or_insert_with(|| CrossShard::new(me, now));
        }
        // The new mode may allow some of the postponed commands.
        let Some(cross) = &mut self.cross else { return };
        for conn in self.conns.iter_mut().filter(|conn| conn.postponed) {
            conn.make_runnable(&mut cross.runnable);
        }
    }
}
