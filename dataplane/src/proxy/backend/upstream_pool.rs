//! Idle connections to servers, and how many requests each server has under way.
//!
//! Owns the lists, by the endpoint's number on this node. The one that has been idle for the
//! shortest time is used first: it is the least likely to be closed by its server, and the
//! others reach their time-out.

#![forbid(unsafe_code)]

use std::sync::Arc;

use routing::balance::{AnswerTime, ErrorStreak};
use shards::ids::ShardId;
use shards::time::Nanos;

use crate::driver::ConnKey;
use crate::proxy::active_config::EndpointState;

/// Idle connections kept for one endpoint.
const MAX_IDLE_PER_ENDPOINT: usize = 256;

#[derive(Debug, Default)]
struct Entry {
    idle: Vec<ConnKey>,
    under_way: u32,
    /// How long it takes, where that counts.
    time: AnswerTime,
    errors: ErrorStreak,
    /// Of an endpoint that has connections or requests: what all know of it, and the shard that says
    /// there how many are idle. As long as that is held, the endpoint's number means no other.
    held: Option<(Arc<EndpointState>, Option<ShardId>)>,
}

impl Entry {
    #[inline]
    fn tell(&self) {
        if let Some((shared, Some(me))) = &self.held
            && let Some(idle) = shared.idle.get(usize::from(me.0))
        {
            idle.set(self.idle.len());
        }
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct UpstreamPool {
    entries: Vec<Entry>,
    idle: usize,
}

impl UpstreamPool {
    fn entry(&mut self, slot: u32) -> &mut Entry {
        let index = slot as usize;
        if self.entries.len() <= index {
            self.entries.resize_with(index + 1, Entry::default);
        }
        &mut self.entries[index]
    }

    /// Requests under way at an endpoint.
    pub(crate) fn load(&self, slot: u32) -> u32 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.under_way)
    }

    /// How long a further request would take at an endpoint.
    pub(crate) fn time(&self, slot: u32, now: Nanos) -> u64 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.time.load(entry.under_way, now))
    }

    /// An endpoint has answered after so long.
    pub(crate) fn note_time(&mut self, slot: u32, span: Nanos, now: Nanos) {
        self.entry(slot).time.note(span, now);
    }

    /// Records whether an endpoint's response was a server error.
    #[inline]
    pub(crate) fn note_response(&mut self, slot: u32, is_error: bool, now: Nanos) {
        self.entry(slot).errors.note(is_error, now);
    }

    /// Extra load of an endpoint whose latest responses were server errors.
    pub(crate) fn error_penalty(&self, slot: u32, now: Nanos) -> u64 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.errors.penalty(now))
    }

    /// A request goes to an endpoint.
    pub(crate) fn begin(&mut self, slot: u32) {
        self.entry(slot).under_way += 1;
    }

    /// A request at an endpoint has come to its end.
    pub(crate) fn end(&mut self, slot: u32) {
        let entry = self.entry(slot);
        debug_assert!(entry.under_way > 0, "what ends has begun");
        entry.under_way = entry.under_way.saturating_sub(1);
    }

    /// An idle connection, which is no longer idle.
    pub(crate) fn take(&mut self, slot: u32) -> Option<ConnKey> {
        let entry = self.entries.get_mut(slot as usize)?;
        let key = entry.idle.pop()?;
        entry.tell();
        self.idle -= 1;
        Some(key)
    }

    /// The one that has been idle for the longest time.
    pub(crate) fn oldest(&self, slot: u32) -> Option<ConnKey> {
        self.entries.get(slot as usize)?.idle.first().copied()
    }

    /// Whether any is idle.
    pub(crate) fn has(&self, slot: u32) -> bool {
        self.entries.get(slot as usize).is_some_and(|entry| !entry.idle.is_empty())
    }

    /// An endpoint is used by this shard. Only one pool of a shard may say so, the one that others
    /// take idle connections from; the others pass no `me`.
    #[inline]
    pub(crate) fn hold(&mut self, slot: u32, shared: &Arc<EndpointState>, me: Option<ShardId>) {
        let entry = self.entry(slot);
        if entry.held.is_none() {
            entry.held = Some((shared.clone(), me));
            entry.tell();
        }
    }

    /// An endpoint has gone: it is let go of when nothing of it is left here.
    pub(crate) fn let_go(&mut self, slot: u32) {
        let entry = self.entry(slot);
        if entry.idle.is_empty() && entry.under_way == 0 {
            *entry = Entry::default();
        }
    }

    /// A connection becomes idle; `false` when there are enough.
    pub(crate) fn put(&mut self, slot: u32, key: ConnKey) -> bool {
        let entry = self.entry(slot);
        if entry.idle.len() >= MAX_IDLE_PER_ENDPOINT {
            return false;
        }
        entry.idle.push(key);
        entry.tell();
        self.idle += 1;
        true
    }

    /// An idle connection has ended.
    pub(crate) fn forget(&mut self, slot: u32, key: ConnKey) {
        let entry = self.entry(slot);
        if let Some(at) = entry.idle.iter().rposition(|idle| *idle == key) {
            entry.idle.remove(at);
            entry.tell();
            self.idle -= 1;
        }
    }

    /// Endpoints that are held and of which `is_served` knows nothing.
    pub(crate) fn others(&self, is_served: impl Fn(u32) -> bool) -> Vec<u32> {
        let held = self.entries.iter().zip(0..).filter(|(entry, _)| entry.held.is_some());
        held.map(|(_, slot)| slot).filter(|slot| !is_served(*slot)).collect()
    }

    /// One of those that are idle.
    pub(crate) fn any(&self) -> Option<ConnKey> {
        self.entries.iter().find_map(|entry| entry.idle.first().copied())
    }

    /// All that are idle.
    pub(crate) fn idle(&self) -> usize {
        self.idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::backend::share::IdleCount;

    /// Another pool of the same shard leaves the count alone.
    #[test]
    fn one_pool_says_how_many_are_idle() {
        let idle = [IdleCount::default(), IdleCount::default()].into();
        let shared = Arc::new(EndpointState {
            health: Default::default(),
            failure: Default::default(),
            failed_check: Default::default(),
            idle,
        });
        let (mut http, mut tcp) = (UpstreamPool::default(), UpstreamPool::default());
        http.hold(0, &shared, Some(ShardId(1)));
        assert!(http.put(0, ConnKey { index: 0, generation: 0 }));
        tcp.hold(0, &shared, None);
        assert!(shared.idle[1].any() && !shared.idle[0].any());
        assert!(http.take(0).is_some());
        assert!(!shared.idle[1].any());
    }
}
