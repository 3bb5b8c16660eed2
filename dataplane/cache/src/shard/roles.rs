//! Applies the replication thread's commands in a shard's event loop.

#![forbid(unsafe_code)]

use std::sync::atomic::{Ordering, fence};

use driver::Driver;
use replication::millis;
use replication::standby::LocalCatalog;
use shards::command::{Availability, READ_ONLY, STANDBY_READ_ONLY};
use shards::time::Nanos;
use store::journal::Position;

use super::member::ShardMember;
use super::{CacheServer, Context, Outstanding, ShardHost};
use crate::replication::port::{Command, Mode, PinnedCommand, Route};
use crate::replication::{ReplicationPort, lease_clock};

/// Maximum number of commands from the replication thread that a shard applies per event loop
/// iteration, which takes about 0.6 ms.
const COMMANDS_PER_TURN: usize = 2;
/// How long a primary that steps down waits for command batches in flight between shards. It cannot
/// wait until there are none, since the proxy's rate limit checks never stop.
const MESH_DRAIN_TIME: Nanos = millis(50);

impl CacheServer {
    /// Lets the shard take part in a replicated cache. Call this before it runs.
    pub fn with_replication(&mut self, port: ReplicationPort) {
        self.shard.failover = port.shared.failover.clone();
        self.commit.member = Some(Box::new(ShardMember::new(port)));
    }

    /// Handles replication commands at the start of an event loop iteration, after the journal is
    /// polled.
    #[inline]
    pub(super) fn begin_replication(&mut self, driver: &mut impl Driver, host: &impl ShardHost) {
        let is_concerned = |it: &ShardMember| {
            it.mode != Mode::Standalone || !it.port.commands.is_empty() || it.unsettled.is_some()
        };
        if self.commit.member.as_deref().is_some_and(is_concerned) && !self.is_loading() {
            self.follow_replication(driver, host);
        }
    }

    fn follow_replication(&mut self, driver: &mut impl Driver, host: &impl ShardHost) {
        let has_journal = self.commit.has_journal();
        // During a change of the key shards, a command may be meant for the new ones.
        let budget = if self.protocols.is_rebalancing() { 0 } else { COMMANDS_PER_TURN };
        for _ in 0..budget {
            let Some(member) = self.commit.member.as_mut().filter(|it| it.deferred.is_none())
            else {
                break;
            };
            let (route, mut keeps_clients, mut has_lost_node) = (member.route, None, false);
            let was_replica = self.shard.replica.is_some();
            let was_serving = member.serves_keys(&self.shard);
            let mut is_planned = false;
            let Some(PinnedCommand { command, _pin }) =
                member.port.commands.pop().map(|pinned| *pinned)
            else {
                break;
            };
            match command {
                Command::Direct(directive) => {
                    if let Some(mesh) = self.mesh.as_ref().filter(|_| !has_journal) {
                        let shared = member.port.shared.clone();
                        let next = move || shared.last_batch.fetch_add(1, Ordering::AcqRel) + 1;
                        mesh.log.set_position_source(move || Position(next()));
                    }
                    let before =
                        self.shard.replication.as_ref().map(|it| &it.topology.silent_nodes);
                    let mut silent = directive.topology.iter().flat_map(|it| &it.silent_nodes);
                    has_lost_node = silent.any(|node| before.is_none_or(|it| !it.contains(node)));
                    is_planned = directive.is_planned;
                    keeps_clients =
                        Some(member.direct(*directive, &mut self.shard, has_journal, self.now));
                }
                Command::ApplyAsStandby(batches, pending_shards) => {
                    self.apply_as_standby(driver, batches, pending_shards.as_deref());
                    continue;
                }
                Command::ReadCatalog(result) => {
                    let _ = result.set(LocalCatalog::read(&self.shard.store.catalog));
                    member.port.shared.notify_thread();
                }
                Command::Apply(batches) => member.apply(&batches, &mut self.shard, self.now),
                Command::Load(batches) => member.load(&batches, &mut self.shard, self.now),
                Command::Import(records) => member.import(&records, &mut self.shard, self.now),
                Command::Publish(messages) => self.shard.deliver_published(&messages),
                Command::Walk(walk) => {
                    // No chunk may miss a part from before the start of the stream.
                    self.mesh.iter_mut().for_each(|mesh| mesh.log.settle());
                    member.set_walk(walk, &mut self.shard);
                }
                Command::Dump(number) => member.set_dump(number, &mut self.shard, self.now),
            }
            let (Some(keeps_clients), is_rerouted) = (keeps_clients, member.route != route) else {
                continue;
            };
            let is_promoted = was_replica && self.shard.replica.is_none();
            let (mut cx, protocols) = self.split(driver);
            if is_rerouted || is_promoted {
                // A node that served no keys has run no writes.
                if was_serving {
                    protocols.report_unanswered(&cx);
                }
                protocols.reroute(&mut cx, keeps_clients, is_planned);
            }
            if has_lost_node {
                self.members_changed(driver, host);
            }
            let (mut cx, protocols) = self.split(driver);
            protocols.routing_changed(&mut cx);
        }
        self.append_standby_entry(driver);
        let may_settle = self.may_settle(host);
        let Some(member) = &mut self.commit.member else { return };
        if may_settle {
            member.settle(&self.shard);
        }

        let script_age =
            self.protocols.oldest_script().map(|since| driver.monotonic().since(since));
        let script_since = script_age.map_or(0, |age| lease_clock().since(age).0);
        member.port.flags().script_since.store(script_since, Ordering::Relaxed);

        member.refresh_reads(&mut self.shard);
        if self.shard.replica.is_some() {
            self.shard.availability = Availability::NoWrites(READ_ONLY);
        } else if self.shard.store.keeps_expired {
            self.shard.availability =
                match member.port.shared.has_partial_copy.load(Ordering::Relaxed) {
                    true => Availability::Loading,
                    false => Availability::NoWrites(STANDBY_READ_ONLY),
                };
        } else if member.mode == Mode::Replica {
            // The node has no clients, but this also stops eviction.
            self.shard.availability = Availability::Loading;
        } else if !has_journal {
            self.shard.availability = Availability::Open;
        }
        let is_behind = member.mode == Mode::Primary && member.is_behind();
        let is_journal_behind = has_journal && self.commit.behind;
        self.commit.admits_removals = is_behind && !is_journal_behind && member.admits_removals();
        self.commit.behind = is_behind || is_journal_behind;
        self.follow_slots(driver);
    }

    /// Whether the shard has reached the requested replication mode. When stepping down as primary,
    /// that is once no client work in progress can change keys.
    fn may_settle(&self, host: &impl ShardHost) -> bool {
        let fencing = self.commit.member.as_ref().filter(|member| member.mode == Mode::Fencing);
        let Some((_, since)) = fencing.and_then(|member| member.unsettled) else { return true };
        let Outstanding { busy, operations, running, locks, waiting, batches, messages, .. } =
            self.outstanding();
        let is_mesh_drained = batches + messages + host.pending_messages() == 0
            || self.now.mono.since(since) > MESH_DRAIN_TIME;
        is_mesh_drained && busy + operations + running + locks + waiting == 0
    }

    /// Whether this node is a replica, and so must not expire keys itself: the primary decides when
    /// they expire.
    #[inline]
    pub(super) fn follows_primary(&self) -> bool {
        self.commit
            .member
            .as_ref()
            .is_some_and(|it| matches!(it.mode, Mode::Fencing | Mode::Replica | Mode::Standby))
    }
}

impl<D: Driver> Context<'_, D> {
    /// Returns which node currently serves the Redis clients that connect to this node.
    #[inline]
    pub(crate) fn route(&self) -> Route {
        self.commit.member.as_ref().map_or(Route::Local, |member| member.route)
    }

    /// Whether this node serves a Redis client itself instead of relaying it to the primary.
    /// `is_direct` is set for clients of the `--resp-direct` port, which replicas serve too.
    pub(crate) fn serves_clients(&self, is_direct: bool) -> bool {
        self.route().is_here() && !self.hands_over_clients()
            || is_direct && self.shard.replica.is_some()
    }

    /// Makes this node serve reads whenever it is a replica, although it may have no direct port.
    pub(crate) fn request_replica_reads(&self) {
        let Some(shared) = self.commit.member.as_ref().map(|it| &it.port.shared) else { return };
        if !shared.has_readonly_clients.load(Ordering::Relaxed) {
            shared.has_readonly_clients.store(true, Ordering::Relaxed);
            shared.notify_thread();
        }
    }

    /// On a replica, updates the time and the replication position that decide whether the reads
    /// received so far may be served under its read lease.
    #[inline]
    pub(crate) fn refresh_reads(&mut self) {
        self.commit.member.iter().for_each(|member| member.refresh_reads(self.shard));
    }

    /// On a replica, the position of the last batch that this shard has applied.
    pub(crate) fn applied_position(&self) -> Option<Position> {
        self.commit.member.as_ref()?.applied
    }

    /// Takes over the [`Self::applied_position`] of a shard whose keys have moved here. Snapshots
    /// and reads rely on it to cover all changes of the shard's keys.
    pub(crate) fn adopt_applied_position(&mut self, position: Option<Position>) {
        if let Some(member) = &mut self.commit.member {
            member.applied = member.applied.max(position);
        }
    }

    /// On a replica, requests a wakeup for when its read lease or the committed replication
    /// position changes. Call this before rechecking the reads that wait for either.
    pub(crate) fn await_read_gate(&mut self) {
        self.refresh_reads();
        let Some((member, replica)) = self.commit.member.as_ref().zip(self.shard.replica.as_ref())
        else {
            return;
        };
        member.port.flags().awaits_gate.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if !replica.gate.has_waiters.load(Ordering::Relaxed) {
            replica.gate.has_waiters.store(true, Ordering::Relaxed);
            member.port.shared.notify_thread();
        }
    }

    /// Whether a replica will take over this node's clients when it shuts down.
    fn has_successor(&self) -> bool {
        let mut replicas = self.shard.replication.iter().flat_map(|it| &it.topology.replicas);
        replicas.any(|member| member.state.is_in_sync && member.state.is_connected)
    }

    /// Whether this primary is about to hand over or to change its role in a pair of regions, and
    /// waits for [`Self::report_clients_drained`].
    pub(crate) fn is_handing_over(&self) -> bool {
        self.commit.member.as_ref().is_some_and(|member| {
            member.mode.is_primary() && member.port.shared.drains_clients.load(Ordering::Acquire)
        })
    }

    /// Whether a handover is about to end all clients. New ones wait for its outcome.
    pub(crate) fn hands_over_clients(&self) -> bool {
        self.is_handing_over()
            && self.commit.member.as_ref().is_some_and(|member| member.serves_keys(self.shard))
    }

    /// Whether the proxy ports must send their further commands to the next primary.
    #[inline]
    pub(crate) fn drains_proxy_links(&self) -> bool {
        self.is_primary()
            && (self.is_handing_over() || self.node[0].is_leaving() && self.has_successor())
    }

    /// Tells the replication thread that this shard's clients have the replies of their commands, or
    /// will get them whatever the node's role is.
    pub(crate) fn report_clients_drained(&self) {
        if let Some(member) = &self.commit.member
            && !member.port.flags().has_drained_clients.swap(true, Ordering::AcqRel)
        {
            member.port.shared.notify_thread();
        }
    }

    /// Counts clients that were closed although their last commands may have taken effect.
    pub(crate) fn report_unanswered_clients(&self, clients: usize) {
        if let Some(member) = &self.commit.member {
            member.port.shared.unanswered_clients.fetch_add(clients as u64, Ordering::Relaxed);
        }
    }

    /// Whether this node is the primary of a replicated cache.
    #[inline]
    pub(crate) fn is_primary(&self) -> bool {
        self.commit.member.as_ref().is_some_and(|member| member.mode.is_primary())
    }

    /// Whether this node may journal changes of its own, instead of following a primary.
    pub(crate) fn takes_writes(&self) -> bool {
        self.commit
            .member
            .as_ref()
            .is_none_or(|it| matches!(it.mode, Mode::Standalone | Mode::Primary))
    }

    /// Whether the shard's changes come from a primary, and not from its own disk.
    pub(crate) fn is_replica(&self) -> bool {
        !self.commit.is_loading()
            && self.commit.member.as_ref().is_some_and(|it| it.mode == Mode::Replica)
    }
}
