//! The rules that decide whether a command in a sharded cache runs on this node, waits, or is
//! redirected.

#![forbid(unsafe_code)]

use std::ops::ControlFlow;

use base::room::Reservation;
use store::journal::{Bytes, LoadError, Loader, Position, put_message, take_message};

use super::policy::{RequestPolicy, ResponsePolicy};
use super::redirect::{Redirect, slots_of};
use super::{Args, CommandSpec, Flags, Group, Shard, reach_of, resolve};
use crate::ids::SlotId;
use crate::pubsub::{Publication, Topic};
use crate::reply::Reply;
use crate::script::Reach;
use crate::session::{ServerMode, Session};
use crate::slot::slot_of;
use crate::slot_routing::SlotRouting;
use crate::stripes::StripeSet;
use crate::time::Now;

/// Maximum bytes of PUBLISH messages queued for the replication thread. Further messages are
/// delivered only on this node.
const MAX_PUBLISHED_BYTES: usize = 8 << 20;

/// The error for a write on a node that is not a primary.
pub const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

/// The routing decision for a new command in a sharded cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The command runs on this node.
    Serve,
    /// The command waits, because its slots are about to move to another node.
    Hold,
    /// The command is not run, and [`super::dispatch`] replies with a Redis Cluster redirect on the
    /// client's shard.
    Redirect,
}

/// Why the keys of a hash slot that is migrating to this node were not stored.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The keys would cause eviction, or leave no room for clients' writes.
    #[error("they do not fit into maxmemory")]
    Full,
    /// The migrated keys' records cannot be applied to the store, for example after a flush.
    #[error(transparent)]
    Load(#[from] LoadError),
}

/// Decides whether this node serves a client's command, before it is routed to a shard.
#[inline]
pub fn admission(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Admission {
    if shard.replica.is_some() {
        let redirect = super::redirect::redirect_for(shard, session, resolve(spec, args), args);
        return if redirect.is_some() { Admission::Redirect } else { Admission::Serve };
    }
    let Some(routing) = &shard.routing else { return Admission::Serve };
    if is_plainly_served(routing, session, spec, args) {
        Admission::Serve
    } else if !routing.held.is_empty() && must_wait(shard, routing, session, spec, args) {
        Admission::Hold
    } else if redirect_for(routing, session, resolve(spec, args), args).is_some() {
        Admission::Redirect
    } else {
        Admission::Serve
    }
}

/// The hash slots in which this node executes commands for `session`. For commands forwarded by
/// another shard, which has already admitted them, this includes slots that no longer accept new
/// commands.
#[inline]
fn served<'a>(routing: &'a SlotRouting, session: &Session) -> &'a StripeSet {
    if session.is_remote { &routing.executed } else { &routing.admitted }
}

/// Fast path of the sharded cache's routing check: whether the command has one key, whose hash slot
/// is known and served by this node.
#[inline]
pub(super) fn is_plainly_served(
    routing: &SlotRouting,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> bool {
    spec.keys.is_single()
        && args
            .known_slot(spec.keys.first as usize)
            .is_some_and(|slot| served(routing, session).contains(slot))
}

/// Calls the visitor for the given command or, if it is EXEC, for each command queued in the
/// transaction.
fn each_command<B>(
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    mut visit: impl FnMut(&'static CommandSpec, &Args<'_>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    match &session.transaction {
        _ if !spec.takes(args.len()) => ControlFlow::Continue(()),
        Some(transaction) if spec.request_policy == RequestPolicy::Exec => {
            let mut queue = transaction.queue.iter().filter(|_| !transaction.refused);
            queue.try_for_each(|(spec, args)| visit(spec, &args.as_args()))
        }
        _ => visit(spec, args),
    }
}

fn is_export(spec: &CommandSpec) -> bool {
    matches!(spec.name, "sync" | "cl.export")
}

/// Whether a command must wait for slots that are moving between nodes. Commands that access all
/// keys wait too, because the moving keys are visible on no node.
fn must_wait(
    shard: &Shard,
    routing: &SlotRouting,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    let waits = each_command(session, resolve(spec, args), args, |spec, args| {
        let concerns_all = match spec.request_policy {
            RequestPolicy::AllShards(response) => {
                response.needs_locks() || response == ResponsePolicy::Arrays
            }
            RequestPolicy::Cursor => true,
            RequestPolicy::Script => reach_of(&shard.scripts, spec, args) == Reach::Anything,
            _ => is_export(spec),
        };
        let waits = concerns_all || slots_of(spec, args).any(|slot| routing.held.contains(slot));
        if waits { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    waits.is_break()
}

/// Whether a proxy port has sent a command whole that it splits in a sharded cache, and this node has
/// all its keys. The nodes learn at different times that sharding has begun or ended.
fn is_unsplit_by_proxy(
    routing: &SlotRouting,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> bool {
    session.is_proxy_link()
        && session.transaction.is_none()
        && matches!(spec.name, "mget" | "mset" | "del" | "unlink" | "exists" | "touch")
        && spec.takes(args.len())
        && slots_of(spec, args).all(|slot| routing.admitted.contains(slot))
}

/// The redirect for a command that this node does not serve.
pub(super) fn redirect_for(
    routing: &SlotRouting,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Option<Redirect> {
    if session.is_remote && spec.group == Group::Limits {
        return None; // its sender has admitted it, and buckets do not move with their slot
    }
    let needs_one_slot = routing.topology.map.is_sharded()
        && !session.is_remote
        && !is_unsplit_by_proxy(routing, session, spec, args);
    let (mut first, mut missing) = (None, None);
    let rejected = each_command(session, spec, args, |spec, args| {
        // A subscription can always be ended, also after its slot has moved.
        for slot in slots_of(spec, args).filter(|_| spec.name != "sunsubscribe") {
            if *first.get_or_insert(slot) != slot && needs_one_slot {
                return ControlFlow::Break(Redirect::CrossSlot);
            }
            missing = missing.or((!served(routing, session).contains(slot)).then_some(slot));
        }
        let changes_users =
            matches!(spec.name, "acl|setuser" | "acl|deluser" | "acl|load" | "config|rewrite");
        let needs_primary =
            changes_users || is_export(spec) || first.is_none() && spec.flags.has(Flags::WRITE);
        match needs_primary && !routing.is_primary && !session.is_remote {
            true => ControlFlow::Break(Redirect::NotPrimary),
            false => ControlFlow::Continue(()),
        }
    });
    rejected.break_value().or(missing.map(Redirect::OtherNode))
}

impl Shard {
    /// Whether the cache has several primaries, so that every port speaks the Redis Cluster
    /// protocol.
    pub fn is_sharded(&self) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.topology.map.is_sharded())
    }

    /// Whether this node appears to the client as a Redis Cluster node.
    pub(crate) fn is_cluster_for(&self, session: &Session) -> bool {
        session.mode == ServerMode::Cluster || self.is_sharded()
    }

    /// Whether a script that runs here may use a slot that it has not declared.
    pub(super) fn script_may_use(&self, session: &Session, slot: SlotId) -> bool {
        self.routing.as_ref().is_none_or(|routing| {
            routing.executed.contains(slot) && (routing.is_primary || session.is_remote)
        })
    }

    /// The redirect for a blocked command, if one of its keys has moved to another node.
    pub fn redirect_blocked(
        &self,
        session: &Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Option<Reply> {
        let routing = self.routing.as_ref()?;
        let slot = slots_of(spec, args).find(|slot| !routing.executed.contains(*slot))?;
        let mut reply = Reply::default();
        reply.error(routing.topology.redirection(slot, session).as_bytes());
        self.stats.redirected.add(1);
        Some(reply)
    }

    /// Ends a client's SSUBSCRIBE subscriptions to channels whose hash slots have moved to another
    /// node, and pushes `sunsubscribe` as Redis does.
    pub fn end_moved_subscriptions(&mut self, session: &mut Session, reply: &mut Reply) -> bool {
        let Some((routing, topics)) = self.routing.as_ref().zip(session.topics.as_mut()) else {
            return false;
        };
        let (kept, names) =
            (routing.admitted | routing.held, &mut topics.0[Topic::Sharded as usize]);
        let moved: Vec<Box<[u8]>> =
            names.iter().filter(|name| !kept.contains(slot_of(name))).cloned().collect();
        for name in &moved {
            names.remove(name);
            super::connection::pubsub::forget(self, Topic::Sharded, name, session.connection);
            reply.push(3);
            reply.bulk(b"sunsubscribe");
            reply.bulk(name);
            reply.count(names.len());
        }
        session.topics.take_if(|topics| topics.0.iter().all(|names| names.is_empty()));
        !moved.is_empty()
    }

    /// Invalidates all client-side caches, because this node cannot report changes in slots that
    /// have moved away.
    pub fn invalidate_client_caches(&mut self) {
        self.tracking.flushed(&mut self.effects.notices);
    }

    /// Queues a message of PUBLISH for the other nodes.
    pub(super) fn publish_to_cluster(&mut self, channel: &[u8], payload: &[u8]) {
        if let Some(published) = self.published().filter(|it| it.len() < MAX_PUBLISHED_BYTES) {
            put_message(published, channel);
            put_message(published, payload);
        }
    }

    /// The queue of PUBLISH messages for other nodes, if any of them can have subscribers.
    #[inline]
    pub fn published(&mut self) -> Option<&mut Vec<u8>> {
        if self.is_sharded() {
            return self.routing.as_mut().map(|routing| &mut routing.published);
        }
        let replication = self.replication.as_mut()?;
        let mut others = replication.topology.sentinels.iter();
        others.any(|node| node.direct_port.is_some()).then_some(&mut replication.published)
    }

    /// Delivers Pub/Sub messages that were published on another node to this shard's own
    /// subscribers.
    pub fn deliver_published(&mut self, messages: &[u8]) {
        let mut rest = Bytes(messages);
        while let Some((channel, payload)) = take_message(&mut rest).zip(take_message(&mut rest)) {
            if !self.subscriptions.is_empty() {
                let (channel, payload) = (channel.into(), payload.into());
                let message = Publication {
                    topic: Topic::Channel,
                    channel,
                    payload,
                    is_key_event: false,
                    is_direct: false,
                    key_owner: None,
                    reservation: Reservation::default(),
                };
                self.effects.publish.push((message, vec![self.id]));
            }
        }
    }

    /// Stores records of slots that move to this node. The recorder journals their effects.
    ///
    /// # Errors
    /// When the move must be cancelled.
    pub fn import(&mut self, records: &[u8], now: Now) -> Result<(), ImportError> {
        if self.node_memory_estimate() + 2 * records.len() as u64 > self.max_node_memory() {
            return Err(ImportError::Full);
        }
        let loader = Loader::new(self.partition.slots(self.id));
        let loaded = self.without_key_events(|store| {
            loader.expect_keys(store, records)?;
            loader.batch(store, Position(1), records, now)
        });
        self.publish_memory_usage();
        Ok(loaded?)
    }

    /// Runs `change` on the store without publishing keyspace notifications, for changes that
    /// another node has made and already published.
    pub fn without_key_events<T>(&mut self, change: impl FnOnce(&mut store::Store) -> T) -> T {
        self.notify_changes();
        self.store.note_changes(false);
        let result = change(&mut self.store);
        self.update_hooks();
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::command::{OwnedArgs, lookup};
    use crate::replica_map::{ClusterSpec, ReplicaMap, ReplicaSet};
    use crate::session::SharedLink;
    use crate::slot_routing::ClusterTopology;
    use crate::stripes::stripe_of;

    /// The routing of a node in a sharded cache that serves the slots `admitted`.
    fn routing(admitted: StripeSet) -> SlotRouting {
        let spec = ClusterSpec { primaries: 2, ..ClusterSpec::default() };
        let map = Arc::new(ReplicaMap::new(1, spec, ReplicaSet::new(1, 1)));
        let topology = Arc::new(ClusterTopology { map, me: 2, nodes: Default::default() });
        SlotRouting {
            topology,
            admitted,
            held: StripeSet::EMPTY,
            executed: admitted,
            is_primary: !admitted.is_empty(),
            published: Vec::new(),
        }
    }

    #[test]
    fn a_proxy_port_may_send_several_slots_while_the_node_has_them_all() {
        let verdict = |admitted, link, words: &[&[u8]]| {
            let mut session = Session::new(crate::ids::ClientId(1), true, Now::default());
            session.link = link;
            let (spec, args) = (lookup(words[0]).unwrap(), OwnedArgs::of(words));
            redirect_for(&routing(admitted), &session, spec, &args.as_args())
        };
        let (all, proxy) = (StripeSet::ALL, Some(SharedLink::Proxy { can_drain: true }));
        let only_a = [stripe_of(slot_of(b"a"))].into_iter().collect();
        for name in ["mget", "mset", "del", "unlink", "exists", "touch"] {
            let words: [&[u8]; 5] = [name.as_bytes(), b"a", b"a", b"b", b"b"];
            assert_eq!(verdict(all, proxy, &words), None, "{name}");
            assert_eq!(verdict(all, None, &words), Some(Redirect::CrossSlot), "{name}");
            assert_eq!(verdict(only_a, proxy, &words), Some(Redirect::CrossSlot), "{name}");
        }
        assert_eq!(verdict(all, proxy, &[b"rename", b"a", b"b"]), Some(Redirect::CrossSlot));
    }

    #[test]
    fn a_replica_redirects_the_buckets_of_clients_but_not_forwarded_ones() {
        let routing = routing(StripeSet::EMPTY);
        let (spec, args) = (
            lookup(b"cl.throttle").unwrap(),
            OwnedArgs::of(&[b"cl.throttle", b"bucket", b"1", b"1", b"1"]),
        );
        let verdict = |session| redirect_for(&routing, &session, spec, &args.as_args());
        assert_eq!(verdict(Session::remote(Now::default())), None);
        let client = Session::new(crate::ids::ClientId(1), true, Now::default());
        assert_eq!(verdict(client), Some(Redirect::OtherNode(slot_of(b"bucket"))));
    }
}
