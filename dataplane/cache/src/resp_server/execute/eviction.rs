//! Eviction between commands, and backpressure on clients that write faster than the node evicts.

#![forbid(unsafe_code)]

use driver::Driver;

use crate::resp_server::RespServer;
use crate::shard::Context;

/// Maximum number of keys evicted in one event loop iteration while the node is above `maxmemory`:
/// about 100 us.
const EVICTIONS_PER_TURN: usize = 128;

/// The progress of eviction, as of the last event loop iteration.
#[derive(Debug, Default)]
pub(in crate::resp_server) struct EvictionProgress {
    /// Whether this shard has more keys to evict.
    pub(in crate::resp_server) has_work: bool,
    /// Node memory usage below which paused writers resume; set only while eviction is behind. This
    /// lets writers make progress while a lowered limit is approached, without memory growing.
    resume_below: Option<u64>,
}

impl EvictionProgress {
    /// Whether eviction lags behind writes, so that a connection must pause after each write until
    /// it catches up.
    pub(in crate::resp_server) fn is_behind(&self) -> bool {
        self.resume_below.is_some()
    }
}

impl RespServer {
    /// Evicts some keys if the node is above `maxmemory`, and lets waiting writers continue.
    #[inline]
    pub(in crate::resp_server) fn evict<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.has_memory_limit() || self.eviction.has_work || self.eviction.is_behind() {
            self.step_eviction(cx);
        }
    }

    #[inline(never)]
    fn step_eviction<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.eviction.has_work = cx.shard.evict_excess(EVICTIONS_PER_TURN, cx.now);
        let used = cx.shard.eviction_backlog();
        match (self.eviction.resume_below, used) {
            (None, _) => self.eviction.resume_below = used,
            (Some(threshold), Some(used)) if used >= threshold => {}
            (Some(_), _) => {
                self.eviction.resume_below = used;
                self.resume_writers(cx);
            }
        }
    }
}
