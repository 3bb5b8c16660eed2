//! The shard state shared by the protocols of Redis clients.

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;

use driver::telemetry::LoopStats;
use driver::{ConnKey, ConnRegistry, Driver, Socket};
use driver::{Listener, Owner};
use shards::command::Shard;
use shards::quota;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::NextTick;

use super::commit::Commit;
use super::departures::Departures;
use super::drain::DrainingSockets;
use super::links::Mesh;
use super::{CacheHandle, ShardClock};
use crate::publish::Subscriber;

/// Maximum entries that key expiry visits per event loop iteration: about 10 us.
const TICK_BUDGET: usize = 256;

/// A shard's subscription to the node's settings.
pub(super) struct ShardSettings {
    pub(super) subscriber: Subscriber<Settings>,
    /// Whether the host has yet to follow a change.
    pub(super) has_changed: bool,
}

/// A protocol's access to its shard during an event loop iteration.
pub struct Context<'a, D> {
    /// The I/O driver.
    pub driver: &'a mut D,
    /// The shard's data: keys, rate limits, settings and counters.
    pub shard: &'a mut Shard,
    /// The channels to the node's other shards, if there are any.
    pub mesh: Option<&'a mut Mesh>,
    /// The handles of all shards, by ID. The first also holds node-wide state, such as client
    /// counts.
    pub node: &'a [Arc<CacheHandle>],
    /// When this event loop iteration began, or last read the clock for a command (`shard::clock`).
    pub now: Now,
    pub(super) clock: &'a ShardClock,
    pub(super) registry: &'a mut ConnRegistry,
    pub(super) departures: &'a mut Departures,
    pub(super) draining_sockets: &'a mut DrainingSockets,
    pub(super) settings: &'a mut ShardSettings,
    pub(super) commit: &'a mut Commit,
    pub(super) peers: &'a Option<super::peers::Peers>,
}

impl<D: Driver> Context<'_, D> {
    /// Registers a socket with the driver, and routes its events to `owner`.
    ///
    /// # Errors
    /// As for [`Driver::open`].
    pub(crate) fn open(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnKey> {
        self.registry.open(self.driver, socket, owner)
    }

    /// Registers an accepted socket; see [`ConnRegistry::accept`].
    pub(crate) fn accept(&mut self, socket: Socket, listener: Listener) -> io::Result<ConnKey> {
        self.registry.accept(self.driver, socket, listener)
    }

    /// Splits the context for executing a request that borrows from a receive buffer.
    #[inline]
    pub(crate) fn for_request(&mut self) -> RequestParts<'_, D> {
        let Self { driver, shard, mesh, node, now, .. } = self;
        RequestParts { driver, shard, node, mesh: mesh.as_deref_mut(), now: *now }
    }

    /// A clock for durations that stands still in pauses.
    #[inline]
    pub(crate) fn own_time(&self) -> Nanos {
        self.driver.monotonic().since(quota::paused())
    }

    /// Applies newly published settings, and wakes the other shards, since some settings start
    /// timers.
    #[inline]
    pub(crate) fn refresh_settings(&mut self) {
        self.registry.refresh_tls();
        if self.settings.subscriber.refresh() {
            self.apply_settings();
        }
    }

    #[cold]
    #[inline(never)]
    fn apply_settings(&mut self) {
        self.shard.set_settings(self.settings.subscriber.get().clone());
        self.settings.has_changed = true;
        if let Some(mesh) = &self.mesh {
            mesh.wake_all();
        }
    }

    /// Expires keys and releases unused memory, doing a bounded amount of work. Keys that are due
    /// after `limit_us` stay.
    pub(super) fn tick(&mut self, limit_us: Option<u64>) -> NextTick {
        let began = self.shard.times_own_work().then(|| self.own_time());
        let wall_us = limit_us.map_or(self.now.wall_us, |limit| limit.min(self.now.wall_us));
        let next = match self.shard.store.tick(Now { wall_us, ..self.now }, TICK_BUDGET) {
            // The limit ends with a message, or in a turn of this shard.
            NextTick::At(at) if limit_us.is_some() && at <= self.now.unix_ms() => NextTick::Idle,
            next => next,
        };
        if let Some(began) = began {
            self.shard.note_expiry(self.own_time().since(began), self.now);
        }
        next
    }

    /// Releases unused memory without expiring any key.
    pub(super) fn release_memory(&mut self) -> NextTick {
        match self.shard.store.tick(Now { wall_us: 0, ..self.now }, TICK_BUDGET) {
            NextTick::Soon => NextTick::Soon,
            _ => NextTick::Idle,
        }
    }

    /// Sends a connection's events to another protocol from now on.
    pub(crate) fn set_owner(&mut self, key: ConnKey, owner: Owner) {
        self.registry.set_owner(key, owner);
    }

    /// This shard's counters.
    pub(crate) fn loop_stats(&self) -> &LoopStats {
        &self.node[usize::from(self.shard.id.0)].loop_stats
    }

    /// Sends pending batches and messages to other shards, and wakes the sleeping ones.
    pub(crate) fn flush_mesh(&mut self) {
        self.end_batch();
        if let Some(mesh) = &mut self.mesh {
            mesh.flush(&mut |waker| self.driver.wake(waker));
        }
    }
}

/// The parts of the shard context needed to execute a request. The driver is read-only, since the
/// arguments may be in its buffers.
pub(crate) struct RequestParts<'a, D> {
    pub(crate) driver: &'a D,
    pub(crate) shard: &'a mut Shard,
    pub(crate) node: &'a [Arc<CacheHandle>],
    pub(crate) mesh: Option<&'a mut Mesh>,
    pub(crate) now: Now,
}
