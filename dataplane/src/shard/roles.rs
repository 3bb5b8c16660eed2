//! Follows the replication thread's commands in a shard's turn.

#![forbid(unsafe_code)]

use shards::command::Availability;
use shards::time::Nanos;

use super::replica::Replica;
use super::{Context, EventLoop, Outstanding};
use crate::driver::Driver;
use crate::replication::ReplicationPort;
use crate::replication::port::{Command, Mode, Route};

/// Commands of the replication thread in one turn: about 0.6 ms of applying.
const COMMANDS_PER_TURN: usize = 2;
/// After this time a fenced shard takes the batches between shards for the proxy's rate limits,
/// which never stop, and no longer waits for them.
const MESH_DRAIN_TIME: Nanos = Nanos(50 * Nanos::MILLISECOND.0);

impl<D: Driver> EventLoop<D> {
    /// Lets the shard take part in a replicated cache. Call this before it runs.
    pub fn with_replication(&mut self, port: ReplicationPort) {
        self.commit.replica = Some(Box::new(Replica::new(port)));
    }

    /// What replication wants at the beginning of a turn, after the journal.
    #[inline]
    pub(super) fn begin_replication(&mut self) {
        let is_concerned = |it: &Replica| {
            it.mode != Mode::Standalone || !it.port.commands.is_empty() || it.unsettled.is_some()
        };
        if self.commit.replica.as_deref().is_some_and(is_concerned) && !self.is_loading() {
            self.follow_replication();
        }
    }

    fn follow_replication(&mut self) {
        let has_journal = self.commit.has_journal();
        for _ in 0..COMMANDS_PER_TURN {
            let Some(replica) = &mut self.commit.replica else { return };
            let route = replica.route;
            match replica.port.commands.pop().map(|command| *command) {
                Some(Command::Direct(directive)) => {
                    replica.direct(directive, &mut self.shard, has_journal, self.now)
                }
                Some(Command::Apply(batches)) => replica.apply(&batches, &mut self.shard, self.now),
                Some(Command::Walk(id)) => replica.set_walk(id, &mut self.shard),
                Some(Command::Dump(is_on)) => replica.set_dump(is_on, &mut self.shard, self.now),
                None => break,
            }
            if replica.route != route {
                let (mut cx, protocols, _) = self.split();
                protocols.reroute(&mut cx);
            }
        }
        let is_quiet = self.is_fenced();
        let Some(replica) = &mut self.commit.replica else { return };
        if is_quiet {
            replica.settle(&self.shard);
        }
        if replica.mode == Mode::Replica {
            // Also stops eviction. No client is here to be told so.
            self.shard.availability = Availability::Loading;
        } else if !has_journal {
            self.shard.availability = Availability::Open;
        }
        let is_behind = replica.mode == Mode::Primary && replica.is_behind();
        self.commit.behind = is_behind || has_journal && self.commit.behind;
    }

    /// Whether nothing that clients have begun can still change keys, where that is required.
    fn is_fenced(&self) -> bool {
        let fencing = self.commit.replica.as_ref().filter(|replica| replica.mode == Mode::Fencing);
        let Some((_, since)) = fencing.and_then(|replica| replica.unsettled) else { return true };
        let Outstanding { busy, operations, running, locks, waiting, batches, messages, .. } =
            self.outstanding();
        let is_mesh_drained =
            batches + messages == 0 || self.now.mono.since(since) > MESH_DRAIN_TIME;
        is_mesh_drained && busy + operations + running + locks + waiting == 0
    }

    /// Whether keys must not expire here, because the primary decides that.
    #[inline]
    pub(super) fn follows_primary(&self) -> bool {
        self.commit
            .replica
            .as_ref()
            .is_some_and(|it| matches!(it.mode, Mode::Fencing | Mode::Replica))
    }
}

impl<D: Driver> Context<'_, D> {
    /// Where Redis clients are served.
    #[inline]
    pub(crate) fn route(&self) -> Route {
        self.commit.replica.as_ref().map_or(Route::Local, |replica| replica.route)
    }

    /// Whether this node is the primary of a replicated cache.
    pub(crate) fn is_primary(&self) -> bool {
        self.commit.replica.as_ref().is_some_and(|replica| replica.mode == Mode::Primary)
    }
}
