//! The exchanges of one shard, and their timers.
//!
//! A slot keeps its memory and its timer for the next exchange, so a steady stream of requests
//! allocates nothing and sets no timers.

use std::rc::Rc;

use base::time::Nanos;
use base::timer_wheel::TimerWheel;
use driver::conn::Deadline;
use driver::make_room;
use scripting::ScriptWaiter;

use super::{Downstream, Exchange};
use crate::buffers::Buffers;
use crate::peer::Peer;

const UNCHANGED_AUDITS_PER_TURN: usize = 4;

/// Generational index of an exchange. Lookups fail once the exchange is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExchangeId {
    pub(crate) index: u32,
    pub(crate) generation: u32,
}

impl From<ExchangeId> for ScriptWaiter {
    #[inline]
    fn from(id: ExchangeId) -> Self {
        Self(u64::from(id.generation) << 32 | u64::from(id.index))
    }
}

impl From<ScriptWaiter> for ExchangeId {
    #[inline]
    fn from(waiter: ScriptWaiter) -> Self {
        Self { index: waiter.0 as u32, generation: (waiter.0 >> 32) as u32 }
    }
}

#[derive(Debug)]
pub(crate) struct Exchanges {
    entries: Vec<Entry>,
    free: Vec<u32>,
    /// Exchange timers, keyed by slab index.
    wheel: TimerWheel<u32>,
    audit: Audit,
}

/// The slots whose waits are checked at the end of the turn. Only debug builds list any.
#[derive(Debug, Default)]
struct Audit {
    listed: Vec<u32>,
    /// The slot that was last listed without a change.
    cursor: usize,
}

#[derive(Debug)]
struct Entry {
    generation: u32,
    is_open: bool,
    /// Whether the slot is in [`Audit::listed`].
    is_listed: bool,
    timer: Deadline,
    exchange: Exchange,
}

impl Audit {
    #[inline]
    fn list(&mut self, index: u32, entry: &mut Entry) {
        if cfg!(debug_assertions) && !std::mem::replace(&mut entry.is_listed, true) {
            self.listed.push(index);
        }
    }
}

impl Exchanges {
    pub(crate) fn new(now: Nanos) -> Self {
        Self {
            entries: Vec::new(),
            free: Vec::new(),
            wheel: TimerWheel::new(now.0),
            audit: Audit::default(),
        }
    }

    #[inline]
    pub(crate) fn open(
        &mut self,
        downstream: Downstream,
        peer: Rc<Peer>,
    ) -> (ExchangeId, &mut Exchange) {
        let index = if let Some(index) = self.free.pop() {
            self.entries[index as usize].exchange.reopen(downstream, peer);
            index
        } else {
            let (len, exchange) = (self.entries.len(), Exchange::new(downstream, peer));
            make_room(&mut self.entries, len + 1);
            self.entries.push(Entry {
                generation: 0,
                is_open: true,
                is_listed: false,
                timer: Deadline::default(),
                exchange,
            });
            if cfg!(debug_assertions) {
                // Tests count the allocations of later requests.
                self.audit.listed.reserve(len + 1);
            }
            len as u32
        };
        let entry = &mut self.entries[index as usize];
        entry.is_open = true;
        self.audit.list(index, entry);
        (ExchangeId { index, generation: entry.generation }, &mut entry.exchange)
    }

    #[inline]
    pub(crate) fn get(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        let entry = self.entries.get_mut(id.index as usize)?;
        self.audit.list(id.index, entry);
        (entry.generation == id.generation).then_some(&mut entry.exchange)
    }

    #[inline]
    pub(crate) fn peek(&self, id: ExchangeId) -> Option<&Exchange> {
        let entry = self.entries.get(id.index as usize)?;
        (entry.generation == id.generation).then_some(&entry.exchange)
    }

    /// Borrows two distinct open exchanges at once.
    pub(crate) fn get_both(&mut self, a: ExchangeId, b: ExchangeId) -> Option<[&mut Exchange; 2]> {
        self.get(a)?;
        self.get(b)?;
        let entries = self.entries.get_disjoint_mut([a.index as usize, b.index as usize]).ok()?;
        Some(entries.map(|entry| &mut entry.exchange))
    }

    #[inline]
    pub(crate) fn close(&mut self, id: ExchangeId, buffers: &mut Buffers) {
        let Some(exchange) = self.get(id) else { return };
        exchange.release(buffers);
        let entry = &mut self.entries[id.index as usize];
        (entry.generation, entry.is_open) = (entry.generation.wrapping_add(1), false);
        self.free.push(id.index);
    }

    /// Gives an open exchange a new ID. Lookups with the old one fail from now on.
    pub(crate) fn renew(&mut self, id: ExchangeId) -> ExchangeId {
        let entry = &mut self.entries[id.index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        ExchangeId { generation: entry.generation, ..id }
    }

    pub(crate) fn open_count(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub(crate) fn open_ids(&self) -> Vec<ExchangeId> {
        let open = (0..).zip(&self.entries).filter(|(_, entry)| entry.is_open);
        open.map(|(index, entry)| ExchangeId { index, generation: entry.generation }).collect()
    }

    /// Sets the time at which an open exchange's timeouts are next checked.
    #[inline]
    pub(crate) fn set_timer(&mut self, id: ExchangeId, at: Nanos) {
        self.entries[id.index as usize].timer.set(&mut self.wheel, id.index, at);
    }

    /// The time of an open exchange's next timeout check, or of its last one if none is scheduled.
    #[inline]
    pub(crate) fn timer(&self, id: ExchangeId) -> Nanos {
        self.entries[id.index as usize].timer.at()
    }

    /// The time of an open exchange's next timeout check, if one is scheduled.
    pub(crate) fn armed_timer(&self, id: ExchangeId) -> Option<Nanos> {
        let timer = &self.entries[id.index as usize].timer;
        timer.is_armed().then(|| timer.at())
    }

    /// Adds some further slots to those that have changed in this turn, so that all get their turn.
    pub(crate) fn audit_some_unchanged(&mut self) {
        for _ in 0..UNCHANGED_AUDITS_PER_TURN.min(self.entries.len()) {
            let index = (self.audit.cursor + 1) % self.entries.len();
            self.audit.cursor = index;
            self.audit.list(index as u32, &mut self.entries[index]);
        }
    }

    /// The next open exchange whose wait must be checked.
    pub(crate) fn next_to_audit(&mut self) -> Option<ExchangeId> {
        loop {
            let index = self.audit.listed.pop()?;
            let entry = &mut self.entries[index as usize];
            entry.is_listed = false;

            if entry.is_open {
                return Some(ExchangeId { index, generation: entry.generation });
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.wheel.next_deadline()
    }

    /// Pops one expired timer, and returns the exchange whose timeouts must be checked. Returns
    /// `Some(None)` if the timer was stale or has been postponed, and `None` if no timer is due.
    #[inline]
    pub(crate) fn pop_due(&mut self, now: Nanos) -> Option<Option<ExchangeId>> {
        self.wheel.next_deadline().filter(|next| *next <= now.0)?;
        let mut fired = None;
        self.wheel.expire(now.0, 1, |index| fired = Some(index));
        Some(fired.and_then(|index| {
            let entry = &mut self.entries[index as usize];
            self.audit.list(index, entry);
            if !entry.is_open {
                entry.timer = Deadline::default();
                return None;
            }
            let id = ExchangeId { index, generation: entry.generation };
            entry.timer.has_expired(&mut self.wheel, index, now).then_some(id)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::probe::CheckKind;

    #[test]
    #[cfg(debug_assertions)]
    fn an_audit_has_the_changed_exchanges_and_few_others() {
        let mut exchanges = Exchanges::new(Nanos(0));
        let downstream = Downstream::HealthCheck(CheckKind::Tcp);
        let ids: Vec<_> = (0..100).map(|_| exchanges.open(downstream, Peer::none()).0).collect();
        let audit = |exchanges: &mut Exchanges| {
            exchanges.audit_some_unchanged();
            std::iter::from_fn(|| exchanges.next_to_audit()).collect::<Vec<_>>()
        };
        assert_eq!(audit(&mut exchanges).len(), 100);

        exchanges.get(ids[50]);
        let audited = audit(&mut exchanges);
        assert!(audited.contains(&ids[50]));
        assert_eq!(audited.len(), 1 + UNCHANGED_AUDITS_PER_TURN);

        let later: Vec<_> = (0..25).flat_map(|_| audit(&mut exchanges)).collect();
        assert!(ids.iter().all(|id| later.contains(id)));
    }

    #[test]
    fn an_id_names_nothing_once_its_exchange_is_closed() {
        let (mut exchanges, mut buffers) = (Exchanges::new(Nanos(0)), Buffers::default());
        let open =
            |all: &mut Exchanges| all.open(Downstream::HealthCheck(CheckKind::Tcp), Peer::none()).0;
        let (first, second) = (open(&mut exchanges), open(&mut exchanges));
        exchanges.get(first).unwrap().response.status = 200;
        exchanges.close(first, &mut buffers);
        exchanges.close(first, &mut buffers);
        let third = open(&mut exchanges);
        assert_eq!(third.index, first.index, "the place is reused");
        assert!(exchanges.peek(first).is_none() && exchanges.peek(second).is_some());
        assert_eq!(exchanges.peek(third).unwrap().response.status, 0);
        assert_eq!(open(&mut exchanges).index, 2, "no place is handed out twice");
    }
}
