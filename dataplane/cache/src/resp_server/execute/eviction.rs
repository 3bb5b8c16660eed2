//! Eviction between commands, and backpressure on clients that write faster than the node evicts.

#![forbid(unsafe_code)]

use driver::Driver;
use replication::millis;
use shards::room::{self, STEP_BYTES};
use shards::time::Nanos;
use store::snapshot::{expire_write_pause, pauses_writes, take_abandoned_pause};

use crate::resp_server::RespServer;
use crate::shard::Context;

/// Maximum number of keys evicted in one event loop iteration while the node is above `maxmemory`:
/// about 100 us.
const EVICTIONS_PER_TURN: usize = 128;
/// How long eviction makes room after a refused write.
const REFUSAL_TIME: Nanos = millis(100);
/// How long writers wait for a large command that has claimed the rest of the room. It has allocated its
/// memory by then, and may run for any time.
const CLAIM_TIMEOUT: Nanos = millis(500);

/// The progress of eviction, as of the last event loop iteration.
#[derive(Debug, Default)]
pub(in crate::resp_server) struct EvictionProgress {
    /// Whether this shard has more keys to evict.
    pub(in crate::resp_server) has_work: bool,
    /// Node memory usage below which paused writers resume; set only while eviction is behind. This
    /// lets writers make progress while a lowered limit is approached, without memory growing.
    resume_below: Option<u64>,
    /// Whether writers wait until evicted keys have returned their memory to the node.
    awaits_room: bool,
    /// Whether writers wait for work that has claimed the rest of the room.
    awaits_claim: bool,
    /// Whether writers wait for a scan that has no room to copy a busy key.
    awaits_scan: bool,
    /// The time since which the rest of the room has been claimed.
    claimed_since: Option<Nanos>,
    /// A write that has been refused, while eviction makes room for the next of its size.
    refused: Option<RefusedWrite>,
}

#[derive(Clone, Copy, Debug)]
struct RefusedWrite {
    bytes: usize,
    at: Nanos,
}

impl EvictionProgress {
    /// Whether eviction lags behind writes, so that a connection must pause after each write until
    /// it catches up.
    pub(in crate::resp_server) fn is_behind(&self) -> bool {
        self.resume_below.is_some() || self.awaits_room || self.awaits_claim || self.awaits_scan
    }

    #[inline]
    fn follow_claims(&mut self, now: Nanos) {
        self.claimed_since = room::is_all_claimed().then(|| self.claimed_since.unwrap_or(now));
        self.awaits_claim = self.claimed_since.is_some_and(|at| now.since(at) < CLAIM_TIMEOUT);
    }
}

impl RespServer {
    /// Evicts some keys if the node is above `maxmemory`, and lets waiting writers continue.
    #[inline]
    pub(in crate::resp_server) fn evict<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.has_memory_limit()
            || self.eviction.has_work
            || self.eviction.is_behind()
            || pauses_writes()
        {
            self.step_eviction(cx);
        }
    }

    #[inline(never)]
    fn step_eviction<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.eviction.has_work = cx.shard.evict_excess(EVICTIONS_PER_TURN, cx.now);
        self.follow_claims(cx);
        self.follow_scans(cx);
        self.ask_for_room(cx);

        let used = cx.shard.eviction_backlog();
        match (self.eviction.resume_below, used) {
            (None, _) => self.eviction.resume_below = used,
            (Some(threshold), Some(used)) if used >= threshold => {}
            (Some(_), _) => {
                self.eviction.resume_below = used;
                if !self.eviction.awaits_room && !self.eviction.awaits_scan {
                    self.resume_writers(cx);
                }
            }
        }
    }

    /// Keeps small writes, which never claim, out of the room that a large command has claimed.
    fn follow_claims<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let awaited = self.eviction.awaits_claim;

        self.eviction.follow_claims(cx.now.mono);
        if awaited && !self.eviction.is_behind() {
            self.resume_writers(cx);
        }
    }

    fn follow_scans<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        expire_write_pause(cx.now.mono);

        let awaited = std::mem::replace(&mut self.eviction.awaits_scan, pauses_writes());
        if awaited && take_abandoned_pause() {
            tracing::warn!(
                "a snapshot or resync starts a large key again: it keeps changing, and there is no \
                 memory to copy it at once"
            );
        }
        if awaited && !self.eviction.is_behind() {
            self.resume_writers(cx);
        }
    }

    /// Has the ceiling of a cache that evicts lowered while its writes lack room.
    fn ask_for_room<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = cx.now.mono;
        let eviction = &mut self.eviction;
        let pressure = &cx.node[0].memory_pressure;

        let bytes =
            std::mem::take(&mut self.batch.refused_bytes).max(cx.shard.refused_bytes.take());
        // Eviction does not help a write that a scan has refused.
        if bytes > 0 && !eviction.awaits_scan && cx.shard.can_make_room(bytes) {
            eviction.refused = Some(RefusedWrite { bytes, at: now });
        }
        eviction.refused.take_if(|refused| now.since(refused.at) > REFUSAL_TIME);
        if let Some(refused) = eviction.refused {
            pressure.want_room(refused.bytes);
        }

        let awaited = std::mem::replace(&mut eviction.awaits_room, cx.shard.awaits_room());
        if eviction.awaits_room && !self.awaiting_journal.is_empty() {
            pressure.want_room(STEP_BYTES);
        } else if awaited && !eviction.awaits_room {
            self.resume_writers(cx);
        }
    }
}
