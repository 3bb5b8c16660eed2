//! Sends this primary's ACL users, function libraries and scripts to the other primaries of a
//! sharded cache.
//!
//! It runs on the first shard. [`shards::command::SharedDefinitions`] has the rules for merging.

use std::collections::BTreeMap;

use driver::Driver;
use replication::millis;
use shards::command::{DefinitionVersions, SharedDefinitions};
use shards::time::Nanos;

use super::frames::is_error;
use super::link::{LinkRole, RequestFailure, Requester};
use super::links::Links;
use super::routes::{Node, Routes};
use crate::replication::port::Route;
use crate::shard::Context;

/// Debounce delay: changes to ACL users, functions and scripts are sent to the other primaries once
/// there has been none for this long. A cluster client that sends a command to each primary has
/// usually finished by then.
const QUIET_TIME: Nanos = millis(50);
/// Maximum time for which continuing changes can postpone sending ACL users, functions and scripts
/// to the other primaries.
const MAX_DELAY: Nanos = millis(500);
const MIN_RETRY_DELAY: Nanos = millis(20);
/// Maximum backoff between attempts to send ACL users, functions and scripts to another primary. A
/// primary of an older release rejects every attempt.
const MAX_RETRY_DELAY: Nanos = millis(2_000);
/// Number of attempts before the backoff begins, about 3 s. A new primary rejects them while it
/// waits for old leases, and serves with outdated users from then until the next attempt.
const PROMPT_ATTEMPTS: u32 = 150;

#[derive(Default)]
struct PeerProgress {
    /// The versions of the ACL users, functions and scripts that this peer has acknowledged.
    confirmed: DefinitionVersions,
    /// The versions of the ACL users, functions and scripts in the request that this peer has not
    /// yet replied to.
    in_flight: Option<DefinitionVersions>,
    /// When to check next whether this peer lacks any of the local ACL users, functions or scripts.
    due: Option<Nanos>,
    /// Number of failed attempts since the last success or change of the topology.
    failures: u32,
    /// Whether this peer has refused the last request for lack of memory.
    lacks_room: bool,
    /// Only for the local node: whether the ACL users, functions and scripts that changed before it
    /// became a primary have been assigned versions.
    has_stamped_old_changes: bool,
}

#[derive(Default)]
pub(super) struct DefinitionSync {
    /// The synchronization state of each primary. Includes the local node, which is sent requests
    /// that assign versions to its own changes.
    peers: BTreeMap<Node, PeerProgress>,
    /// The version of the cluster topology under which the peers' acknowledgements were received.
    /// They are discarded when it changes, since a failover may lose acknowledged data.
    routes_version: u64,
    catalog_revision: u64,
    /// The times of the first and the last local change to ACL users, functions or scripts that has
    /// not yet been scheduled for sending.
    changes: Option<(Nanos, Nanos)>,
}

impl DefinitionSync {
    pub(super) fn work<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        links: &mut Links,
        routes: &Routes,
    ) {
        if cx.shard.id.0 != 0 || cx.route() != Route::Local || !cx.shard.shares_definitions() {
            self.peers.retain(|_, peer| peer.in_flight.is_some());
            self.peers
                .values_mut()
                .for_each(|peer| (peer.due, peer.has_stamped_old_changes) = (None, false));
            (self.changes, self.catalog_revision) = (None, u64::MAX);
            return;
        }
        let (now, revision) = (cx.now.mono, cx.shard.store.catalog.revision());
        if std::mem::replace(&mut self.catalog_revision, revision) != revision {
            self.changes = Some((self.changes.map_or(now, |(first, _)| first), now));
        }
        let is_quiet = self.quiet_at().is_some_and(|at| at <= now);
        self.changes.take_if(|_| is_quiet);
        self.follow_routes(routes, now);
        for (node, peer) in &mut self.peers {
            // A change may revoke a user, so it does not wait for the retry of a refused library.
            if is_quiet {
                peer.due = Some(now);
            }
            if peer.in_flight.is_none() && peer.due.take_if(|at| *at <= now).is_some() {
                peer.send(cx, links, *node);
            }
        }
    }

    fn quiet_at(&self) -> Option<Nanos> {
        self.changes.map(|(first, last)| first.after(MAX_DELAY).min(last.after(QUIET_TIME)))
    }

    fn follow_routes(&mut self, routes: &Routes, now: Nanos) {
        let version = routes.version();
        if std::mem::replace(&mut self.routes_version, version) != version {
            for peer in self.peers.values_mut() {
                peer.in_flight.iter_mut().chain([&mut peer.confirmed]).for_each(BTreeMap::clear);
                (peer.due, peer.failures) = (Some(now), 0);
            }
        }
        let is_primary = |node: &Node| routes.primaries().any(|primary| primary == *node);
        self.peers.retain(|node, peer| peer.in_flight.is_some() || is_primary(node));
        for node in routes.primaries() {
            self.peers
                .entry(node)
                .or_insert_with(|| PeerProgress { due: Some(now), ..PeerProgress::default() });
        }
    }

    /// Handles the result of sending ACL users, functions and scripts to `node`: records the
    /// acknowledged versions, or schedules a retry.
    pub(super) fn complete(
        &mut self,
        node: Node,
        outcome: Result<&[u8], RequestFailure>,
        now: Nanos,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let sent = peer.in_flight.take().unwrap_or_default();
        peer.lacks_room = outcome.as_ref().is_ok_and(|reply| reply.starts_with(b"-OOM"));

        if outcome.is_ok_and(|reply| !is_error(reply)) {
            peer.confirmed.extend(sent);
            (peer.due, peer.failures) = (Some(now), 0);
        } else {
            peer.retry_later(now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let idle = self.peers.values().filter(|peer| peer.in_flight.is_none());
        idle.filter_map(|peer| peer.due).chain(self.quiet_at()).min()
    }
}

impl PeerProgress {
    fn send<D: Driver>(&mut self, cx: &mut Context<'_, D>, links: &mut Links, node: Node) {
        let definitions = SharedDefinitions::of(cx.shard);
        definitions.retain_stamped(&mut self.confirmed);
        let update = match node {
            Node::Local if self.has_stamped_old_changes => {
                definitions.stamp_request(cx.now.wall_us)
            }
            // The time of an old change is unknown, so it loses against any later one elsewhere.
            Node::Local => definitions.stamp_request(0),
            // Removals go alone only after a refusal, so that a replacement normally has no gap.
            Node::Remote(_) if self.lacks_room => definitions
                .removal_request(&self.confirmed)
                .or_else(|| definitions.merge_request(&self.confirmed)),
            Node::Remote(_) => definitions.merge_request(&self.confirmed),
        };
        self.has_stamped_old_changes |= update.is_none();
        let Some((request, versions)) = update else {
            if node == Node::Local && definitions.has_unstamped_changes() {
                self.retry_later(cx.now.mono); // the node lacks room for a script
            }
            return;
        };
        let link = links.shared(cx, node, LinkRole::Definitions);
        match link.is_some_and(|link| links.send(link, &request, 1, Requester::Definitions(node))) {
            true => self.in_flight = Some(versions),
            false => self.retry_later(cx.now.mono),
        }
    }

    fn retry_later(&mut self, now: Nanos) {
        self.failures = self.failures.saturating_add(1);
        let doublings = self.failures.saturating_sub(PROMPT_ATTEMPTS).min(16);
        self.due = Some(now.after(Nanos(MIN_RETRY_DELAY.0 << doublings).min(MAX_RETRY_DELAY)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_for_memory_separates_the_removals() {
        let mut sync = DefinitionSync::default();
        sync.peers.insert(Node::Local, PeerProgress::default());

        let lacks_room = |reply: &str| {
            sync.complete(Node::Local, Ok(reply.as_bytes()), Nanos(0));
            sync.peers[&Node::Local].lacks_room
        };
        let refusal = format!("-{}\r\n", shards::command::CommandError::NO_ROOM);

        let replies = ["-CLUSTERDOWN no lease\r\n", &refusal, "+OK\r\n"];
        assert_eq!(replies.map(lacks_room), [false, true, false]);
    }

    #[test]
    fn the_backoff_begins_only_after_a_new_primary_has_had_time_to_serve() {
        let (mut peer, mut now) = (PeerProgress::default(), Nanos(0));
        let mut delays = std::iter::repeat_with(|| {
            peer.retry_later(now);
            let before = std::mem::replace(&mut now, peer.due.unwrap());
            (before, now.since(before))
        });
        let first_backoff = delays.find(|(_, delay)| *delay > MIN_RETRY_DELAY).unwrap();
        assert!(first_backoff.0 >= millis(3_000));
        assert_eq!(delays.nth(100).unwrap().1, MAX_RETRY_DELAY);
    }
}
