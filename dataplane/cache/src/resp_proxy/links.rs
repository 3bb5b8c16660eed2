//! One shard's connections from the Redis proxy to the primaries: opening, sharing, flushing and
//! timeouts.

use std::collections::BTreeMap;

use driver::conn::Table;
use driver::{ConnKey, Driver, Owner};
use replication::millis;
use shards::time::Nanos;

use super::link::{Link, LinkRole, Requester};
use super::routes::{Node, Routes, Target};
use crate::relay::{self, RelayedClient};
use crate::replication::port::Route;
use crate::shard::Context;

/// Timeout for the Redis proxy to connect and log in to a primary.
const CONNECT_TIMEOUT: Nanos = millis(3_000);
const IDLE_TIMEOUT: Nanos = millis(60_000);
/// How long a connection to a node that is no longer a reachable primary stays open, to receive its
/// last replies.
const OBSOLETE_TIMEOUT: Nanos = millis(500);
/// How long a primary that has not been replaced may be unreachable. Its replies may still come,
/// while closing its link leaves writes in doubt.
const UNREACHABLE_TIMEOUT: Nanos = millis(3_000);
/// How long requests for any primary avoid one that has not accepted a connection.
const AVOID_TIME: Nanos = millis(30_000);
const CHECK_INTERVAL: Nanos = millis(250);

#[derive(Default)]
pub(super) struct Links {
    pub(super) table: Table<Link>,
    shared: BTreeMap<(Node, LinkRole), ConnKey>,
    /// The primaries that have recently not accepted a connection, each with the end of its
    /// [`AVOID_TIME`]. Only they can tell that they have lost their replicas.
    avoided: BTreeMap<Node, Nanos>,
    /// Connections to primaries that may have bytes to send.
    pub(super) dirty: Vec<ConnKey>,
    /// The server ends of new socket pairs from the Redis proxy to this node's own Redis server,
    /// which has yet to adopt them as clients.
    pub(super) local_ends: Vec<RelayedClient>,
    /// When the connections to the primaries are next checked for timeouts; `None` if there are
    /// none.
    pub(super) next_check: Option<Nanos>,
}

impl Links {
    /// The node for a target; `None` while that primary is unreachable.
    #[inline]
    pub(super) fn resolve(&self, routes: &Routes, target: Target, now: Nanos) -> Option<Node> {
        let avoided_until = |node| self.avoided.get(&node).filter(|until| **until > now);
        match target {
            Target::AnyPrimary => routes.preferred_primary(avoided_until),
            target => routes.resolve(target),
        }
    }

    /// Records that `node` has not accepted a connection.
    pub(super) fn avoid(&mut self, node: Node, now: Nanos) {
        self.avoided.retain(|_, until| *until > now);
        self.avoided.insert(node, now.after(AVOID_TIME));
    }

    /// Returns the shared connection to the primary `node` for the purpose `role`, opening one if
    /// necessary.
    pub(super) fn shared<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        node: Node,
        role: LinkRole,
    ) -> Option<ConnKey> {
        let id = (node, role);
        if let Some(key) = self.shared.get(&id) {
            return Some(*key);
        }
        let key = self.open(cx, node, id.1.clone(), None)?;
        self.shared.insert(id, key);
        Some(key)
    }

    /// Opens a connection to the primary `node`. `owner` is the client to which it is dedicated, or
    /// `None` if it is shared.
    pub(super) fn open<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        node: Node,
        role: LinkRole,
        owner: Option<ConnKey>,
    ) -> Option<ConnKey> {
        let preface =
            if role == LinkRole::Definitions { relay::DEFINITIONS_PREFACE } else { relay::PREFACE };
        let key = match node {
            Node::Local => self.open_local(cx, &role)?,
            Node::Remote(member) => cx.dial_link(member, preface, Owner::RespProxy).ok()?,
        };
        self.table.put(Box::new(Link::new(key, node, role, owner, cx.now.mono)));
        self.next_check.get_or_insert(cx.now.mono.after(CHECK_INTERVAL));
        Some(key)
    }

    fn open_local<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        role: &LinkRole,
    ) -> Option<ConnKey> {
        // A node that is leaving waits for its clients, and so still runs their commands.
        let is_too_late = cx.node[0].is_leaving() && *role == LinkRole::Definitions;
        if cx.route() != Route::Local || is_too_late || cx.drains_proxy_links() {
            return None;
        }
        let (near, server_end) = relay::open_local_link(cx, Owner::RespProxy, role.client_kind())?;
        self.local_ends.push(server_end);
        Some(near)
    }

    /// Queues encoded commands on the connection `key` to a primary. Returns `false` if that
    /// connection is closed.
    #[inline]
    pub(super) fn send(
        &mut self,
        key: ConnKey,
        commands: &[u8],
        replies: usize,
        requester: Requester,
    ) -> bool {
        let Some(link) = self.table.get(key) else { return false };
        if link.pipeline.send(commands, replies, requester) {
            self.dirty.push(key);
        }
        true
    }

    pub(super) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for key in self.dirty.drain(..) {
            if let Some(link) = self.table.get(key)
                && link.pipeline.flush(cx.driver, key)
            {
                link.last_used = cx.now.mono;
            }
        }
    }

    /// Closes a connection to a primary, and returns its state so that the caller can fail its
    /// pending requests.
    pub(super) fn close(&mut self, driver: &mut impl Driver, key: ConnKey) -> Option<Box<Link>> {
        let link = self.table.take(key)?;
        driver.close(key);
        if link.owner.is_none() {
            self.shared.remove(&(link.node, link.role.clone()));
        }
        Some(link)
    }

    /// Resets the connections to other nodes on which commands of clients await their replies. After
    /// EOF, a primary would still run those that it has paused.
    pub(super) fn reset_pending(&mut self, driver: &mut impl Driver) {
        let is_pending = |link: &&Link| {
            link.node != Node::Local
                && matches!(link.role, LinkRole::Commands(_))
                && link.pipeline.has_pending()
        };
        let keys: Vec<ConnKey> =
            self.table.iter().filter(is_pending).map(|link| link.key).collect();

        for key in keys {
            driver.reset(key);
            self.close(driver, key);
        }
    }

    /// Returns the connections to primaries that must be closed: those whose connect or idle
    /// timeout has expired, and those to nodes that are no longer reachable primaries.
    pub(super) fn expired(&mut self, routes: &Routes, now: Nanos) -> Vec<ConnKey> {
        let mut expired = Vec::new();
        if self.next_check.take_if(|at| *at <= now).is_none() {
            return expired;
        }
        let primaries: Vec<Node> = routes.primaries().collect();
        for link in self.table.iter_mut() {
            self.next_check = Some(now.after(CHECK_INTERVAL));
            let is_obsolete = !primaries.contains(&link.node);
            link.obsolete_since = is_obsolete.then(|| link.obsolete_since.unwrap_or(now));
            let age = now.since(link.last_used);
            let timeout =
                if routes.has_replaced(link.node) { OBSOLETE_TIMEOUT } else { UNREACHABLE_TIMEOUT };
            if link.obsolete_since.is_some_and(|since| now.since(since) >= timeout)
                || !link.pipeline.is_ready() && age >= CONNECT_TIMEOUT
                || link.is_idle() && age >= IDLE_TIMEOUT
            {
                expired.push(link.key);
            }
        }
        expired
    }
}
