//! Routes requests to the right node of a cluster.
//!
//! Here the request selects its connection, rather than a free connection taking the next request,
//! so that each node's share of the load matches its keys. A redirected request keeps its due time.

use std::net::SocketAddr;

use driver::{Driver, clock};
use shards::time::Nanos;

use super::Engine;
use super::link::{Link, LinkState, Role, Waiting};
use crate::clients::Client;

/// Requests that are not on a connection yet. They count as outstanding.
pub(super) struct Unrouted<A> {
    /// New and redirected requests that are waiting to be sent to their cluster node.
    pub(super) pending: Vec<Waiting<A>>,
    /// Requests whose node has no open connection.
    pub(super) parked: Vec<Waiting<A>>,
    /// Index in `links` at which the search for a node's connection starts.
    cursor: usize,
    /// Indexes of connections with unflushed writes.
    written: Vec<usize>,
}

impl<A> Default for Unrouted<A> {
    fn default() -> Self {
        Self { pending: Vec::new(), parked: Vec::new(), cursor: 0, written: Vec::new() }
    }
}

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Generates `count` requests and sends each to its cluster node, with one write per node.
    pub(super) fn send_routed(&mut self, count: usize, due: Nanos) {
        let Some(router) = self.client.router() else { return };
        let now = clock::monotonic();
        self.unrouted.pending.extend((0..count).map(|_| Waiting::request(router.draw(), due, now)));
        self.outstanding += count as u64;
        self.record.counts.sent += count as u64;
        self.last_sent = now;
        self.route_pending(now);
    }

    /// Queues a connection's oldest request for another node, if its reply is a redirection.
    /// Returns whether it was one.
    pub(super) fn redirect(&mut self, index: usize) -> bool {
        let link = &mut self.links[index];
        if let Some(router) = self.client.router()
            && let Some(oldest) = link.waiting.front()
            && let Some(in_flight) = router.redirect(&mut link.reader, oldest.in_flight)
        {
            let redirected = link.waiting.pop_front();
            self.unrouted.pending.extend(redirected.map(|old| Waiting { in_flight, ..old }));
            self.record.counts.redirected += 1;
            link.first_byte = None;
            return true;
        }
        false
    }

    /// Sends the pending requests, and parks those whose node is not connected.
    pub(super) fn route_pending(&mut self, now: Nanos) {
        let mut pending = std::mem::take(&mut self.unrouted.pending);
        for waiting in pending.drain(..) {
            self.route(waiting, now);
        }
        self.unrouted.pending = pending;
        while let Some(index) = self.unrouted.written.pop() {
            self.flush(index);
        }
        // Links alternate between the nodes, so this step selects the next link of each node.
        self.unrouted.cursor = (self.unrouted.cursor + self.share.nodes.len()) % self.links.len();
    }

    fn route(&mut self, waiting: Waiting<C::InFlight>, now: Nanos) {
        let Some(router) = self.client.router() else { return };
        let (node, cursor) = (router.destination(waiting.in_flight), self.unrouted.cursor);
        let is_usable = |link: &Link<C>| link.address == node && link.state == LinkState::Open;
        let mut indexes = (cursor..self.links.len()).chain(0..cursor);
        let Some(index) = indexes.find(|index| is_usable(&self.links[*index])) else {
            self.unrouted.parked.push(waiting);
            return self.connect_if_new(node, now);
        };
        let link = &mut self.links[index];
        if link.queued.is_empty() {
            self.unrouted.written.push(index);
        }
        if let Some(preamble) = router.encode(waiting.in_flight, &mut link.queued) {
            link.waiting
                .push_back(Waiting { role: Role::Preamble, ..Waiting::handshake(preamble, now) });
            self.outstanding += 1;
        }
        link.waiting.push_back(waiting);
    }

    /// Opens a connection to a node that a redirection has named for the first time. After a
    /// failure, the next request for that node tries again.
    fn connect_if_new(&mut self, node: SocketAddr, now: Nanos) {
        if self.links.iter().any(|link| link.address == node) {
            return;
        }
        match self.dial(node) {
            Ok(key) => {
                self.name(key, self.links.len());
                self.links.push(Link::new(key, node, now));
            }
            Err(_) => self.record.counts.sockets.connect += 1,
        }
    }

    /// Abandons the requests that are waiting for a connection and were due before `deadline`.
    pub(super) fn expire_parked(&mut self, deadline: Nanos, now: Nanos) {
        let expired: Vec<_> =
            self.unrouted.parked.extract_if(.., |waiting| waiting.due < deadline).collect();
        expired.iter().for_each(|waiting| self.abandon(waiting, now));
    }
}
