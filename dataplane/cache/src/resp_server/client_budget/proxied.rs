//! Counts the clients of the proxy port in the budget.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use driver::{ConnKey, Driver};
use shards::session::Topics;
use shards::time::Nanos;

use super::charge::Charge;
use super::{ClientBudget, DELIVERY_POLL_DELAY, MIN_EVICTED_BYTES, READ_TIME};

/// The clients of the proxy port, which the Redis proxy owns and closes.
#[derive(Debug, Default)]
pub(super) struct ProxiedClients {
    /// The last report of each client, by the index of its key.
    pub(super) clients: Vec<Option<ProxiedClient>>,
    /// The subscriptions of the clients that have had unread messages near the budget.
    pub(super) topics: HashMap<ConnKey, Topics>,
    /// Clients that the proxy has yet to close.
    pub(super) evicted: Vec<ConnKey>,
    /// Whether all clients have been reported since the budget was enabled.
    are_counted: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ProxiedClient {
    pub(super) key: ConnKey,
    pub(super) charge: Charge,
    /// The part of the charge in replies that the client could read.
    pub(super) output: usize,
    /// The first check during an excess after which `output` has not shrunk.
    stalled_since: Option<Nanos>,
    /// How long publishers have waited for this subscriber since it last caught up.
    pub(super) publisher_wait: Nanos,
    /// The bytes that a subscriber had not acknowledged at the last check.
    undelivered: usize,
}

impl ProxiedClients {
    /// Starts the time to read for all clients whose replies wait.
    pub(super) fn watch_outputs(&mut self, now: Nanos) {
        for client in self.clients.iter_mut().flatten().filter(|client| client.output > 0) {
            client.stalled_since.get_or_insert(now);
        }
    }

    /// Restarts the time to read for subscribers that have received a part of their send buffer.
    pub(super) fn poll_subscribers(&mut self, driver: &impl Driver, now: Nanos) {
        for client in self.clients.iter_mut().flatten().filter(|it| it.charge.is_subscriber) {
            if client.stalled_since.is_none_or(|since| now.since(since) < DELIVERY_POLL_DELAY) {
                continue;
            }

            let undelivered = driver.send_pending(client.key) + driver.unacknowledged(client.key);
            if std::mem::replace(&mut client.undelivered, undelivered) != undelivered {
                client.stalled_since = Some(now);
            }
        }
    }

    /// How long publishers have waited for the client `key`, if it is a subscriber.
    pub(super) fn publisher_wait(&self, key: ConnKey) -> Option<Nanos> {
        let client = self.clients.get(key.index as usize)?.as_ref()?;
        client.charge.is_subscriber.then_some(client.publisher_wait)
    }

    /// Whether `key` is a client that mostly holds replies, and has not had the time to read them.
    pub(super) fn may_still_read(&self, key: ConnKey, now: Nanos) -> bool {
        let Some(Some(client)) = self.clients.get(key.index as usize) else { return false };

        client.output >= client.charge.bytes / 2
            && client.stalled_since.is_none_or(|since| now.since(since) < READ_TIME)
    }
}

/// The memory of a client of the proxy port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProxiedMemory {
    pub(crate) bytes: usize,
    /// The part of `bytes` in the send buffer.
    pub(crate) output: usize,
    /// Whether the client awaits a pop, and mostly holds replies.
    pub(crate) has_popped_data: bool,
}

impl ClientBudget {
    /// Records the memory of a client of the proxy port.
    #[inline]
    pub(crate) fn update_proxied(&mut self, key: ConnKey, memory: ProxiedMemory, topics: &Topics) {
        if !self.is_enabled() {
            return;
        }

        let index = key.index as usize;
        if index >= self.proxied.clients.len() {
            self.proxied.clients.resize(index + 1, None);
        }

        let ProxiedMemory { bytes, output, has_popped_data } = memory;
        let is_evictable = bytes >= MIN_EVICTED_BYTES;
        let is_subscriber = topics.0.iter().any(|names| !names.is_empty());
        let has_popped_data = has_popped_data && !is_subscriber;
        let charge = Charge { bytes, referenced: 0, is_evictable, is_subscriber, has_popped_data };

        let previous = self.proxied.clients[index];
        let stalled_since =
            previous.filter(|it| it.output <= output).and_then(|it| it.stalled_since);
        let undelivered = previous.map_or(0, |it| it.undelivered);
        let publisher_wait =
            previous.filter(|_| output > 0).map_or(Nanos(0), |it| it.publisher_wait);
        self.proxied.clients[index] =
            Some(ProxiedClient { key, charge, output, stalled_since, publisher_wait, undelivered });

        self.remove(previous.map(|it| it.charge).unwrap_or_default());
        self.add(charge);

        let is_known =
            || self.proxied.topics.get(&key).is_some_and(|it| it.memory() == topics.memory());
        if is_subscriber && output >= MIN_EVICTED_BYTES && self.is_tight() && !is_known() {
            self.proxied.topics.insert(key, topics.clone());
        }
    }

    /// Forgets a client of the proxy port. Returns `false` if `key` is no such client.
    pub(crate) fn release_proxied(&mut self, key: ConnKey) -> bool {
        let entry = self.proxied.clients.get_mut(key.index as usize);
        let Some(client) = entry.and_then(|it| it.take_if(|client| client.key == key)) else {
            return false;
        };

        self.remove(client.charge);
        self.proxied.topics.remove(&key);
        true
    }

    /// Takes a client of the proxy port that must be closed.
    pub(crate) fn next_evicted_proxied(&mut self) -> Option<ConnKey> {
        self.proxied.evicted.pop()
    }

    /// Whether the proxy must now report all its clients. It is true once after the budget is enabled.
    pub(crate) fn take_proxied_recount(&mut self) -> bool {
        self.is_enabled() && !std::mem::replace(&mut self.proxied.are_counted, true)
    }
}
