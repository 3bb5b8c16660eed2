//! The cache's steps of one event loop iteration, and its part in the following sleep.
//!
//! ```text
//! awake -> begin_turn -> handle_events -> take_over -> work -> end_turn -> wait -> must_not_park
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;

use driver::{Driver, Event, Listener, Socket, Wait};
use shards::time::{Nanos, Now};
use store::NextTick;

use super::{CacheServer, Handover, ShardHost};

/// The event loop's state of shutdown and upgrade during one turn.
#[derive(Clone, Copy)]
pub struct LoopState {
    /// Whether the shard is shutting down.
    pub is_draining: bool,
    /// Whether an upgrade admits no further Redis client.
    pub rejects_clients: bool,
    /// Whether an upgrade is transferring the keys, so that none may expire.
    pub holds_keys: bool,
}

/// The state of the cache before the commands of a turn.
#[derive(Clone, Copy)]
pub struct TurnStart {
    is_loading: bool,
    /// Whether another node or process decides when keys expire.
    suspends_expiry: bool,
    snapshot: Option<SnapshotStart>,
    received_bytes: u64,
    sent_bytes: u64,
}

/// The start of a turn in which a snapshot has a step.
#[derive(Clone, Copy)]
struct SnapshotStart {
    is_first: bool,
    cpu_before: Nanos,
}

/// The outcome of a turn's work on the cache.
pub struct CacheTurn {
    tick: NextTick,
    snapshot: Option<SnapshotTurn>,
}

/// The CPU times of a turn with a step of a snapshot.
#[derive(Clone, Copy)]
struct SnapshotTurn {
    start: SnapshotStart,
    step: Nanos,
}

impl CacheServer {
    /// Announces that the shard no longer sleeps. Returns the time at which the turn begins.
    #[inline]
    pub fn awake(&mut self, driver: &impl Driver) -> Now {
        if let Some(mesh) = &mut self.mesh {
            mesh.unpark();
        }
        self.commit.awake();

        self.now = driver.now();
        self.now
    }

    /// Follows the journal, the placement of keys, the replication thread and the cluster.
    #[inline(always)]
    pub fn begin_turn(
        &mut self,
        driver: &mut impl Driver,
        host: &impl ShardHost,
        state: LoopState,
    ) -> TurnStart {
        self.begin_commit();
        self.begin_placement(driver);
        self.begin_replication(driver, host);
        self.take_links(driver, host);
        // The transfer of the eviction state reads this flag, so it is set first.
        self.shard.is_handing_over_keys = state.holds_keys;
        self.transfer_eviction_state();
        self.shard.memory_ceiling = self.node[0].memory_pressure.key_ceiling();

        let is_loading = self.is_loading();
        let loads_soon = is_loading && self.now.mono < self.commit.loads_until();
        self.redis_acceptor.is_holding = loads_soon && !state.is_draining;
        self.redis_acceptor.rejects_clients = state.is_draining || state.rejects_clients;

        TurnStart {
            is_loading,
            suspends_expiry: self.follows_primary() || state.holds_keys,
            snapshot: self
                .commit
                .snapshot_turn()
                .map(|is_first| SnapshotStart { is_first, cpu_before: driver.cpu_time() }),
            received_bytes: self.stats.received_bytes.get(),
            sent_bytes: self.stats.sent_bytes.get(),
        }
    }

    /// Delivers the events of the Redis clients' connections, and the batches of other shards.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    #[inline]
    pub fn handle_events(
        &mut self,
        driver: &mut impl Driver,
        events: &mut Vec<Event>,
    ) -> io::Result<()> {
        let (mut cx, protocols) = self.split(driver);
        cx.refresh_settings();
        if cx.settings.has_changed {
            protocols.follow_settings(&cx);
        }

        for event in events.drain(..) {
            protocols.event(&mut cx, event)?;
        }
        protocols.receive(&mut cx)?;

        self.now = cx.now; // it may have been refreshed
        Ok(())
    }

    /// Takes the accepted connections of Redis clients, which [`Self::take_over`] admits.
    pub fn queue_clients(&mut self, arrivals: &mut VecDeque<(Socket, Listener)>) {
        self.redis_acceptor.arrivals.append(arrivals);
    }

    /// Number of accepted connections that can be admitted now.
    #[inline]
    pub fn waiting_clients(&self) -> usize {
        self.redis_acceptor.waiting()
    }

    /// Takes over what the host has left for the Redis server, and admits new Redis clients.
    #[inline]
    pub fn take_over(
        &mut self,
        driver: &mut impl Driver,
        host: &impl ShardHost,
        handover: Handover,
    ) {
        let mut acceptor = std::mem::take(&mut self.redis_acceptor);

        let (mut cx, protocols) = self.split(driver);
        protocols.take_over(&mut cx, handover);
        acceptor.accept_some(&mut cx, protocols, host);

        self.redis_acceptor = acceptor;
    }

    /// Runs the commands of the Redis clients, and then the store's own work.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    #[inline(always)]
    pub fn work(
        &mut self,
        driver: &mut impl Driver,
        host: &impl ShardHost,
        start: TurnStart,
    ) -> io::Result<CacheTurn> {
        let (mut cx, protocols) = self.split(driver);
        protocols.work(&mut cx, host)?;

        host.begin_store_phase(cx.driver.monotonic());
        cx.check_draining_sockets();
        // A command may have changed the settings, and the next turn may be far off.
        cx.refresh_settings();
        if std::mem::take(&mut cx.settings.has_changed) {
            host.apply_settings(cx.driver, cx.shard);
            protocols.follow_settings(&cx);
        }
        protocols.report_rebalance(&mut cx);
        cx.flush_mesh();

        let is_rebalancing = protocols.is_rebalancing();
        let tick = match (start.is_loading, start.suspends_expiry || is_rebalancing) {
            (true, _) => NextTick::Idle,
            (_, true) => cx.release_memory(),
            _ => cx.tick(protocols.expiry_limit_us()),
        };
        cx.shard.notify_changes();
        if cx.shard.has_memory_limit() {
            cx.shard.publish_memory_usage(); // expiry may have made room for other shards
        }
        cx.node[usize::from(cx.shard.id.0)].limited_bytes.set(cx.shard.memory_for_limit());
        cx.shard.measure(cx.now, [start.received_bytes, start.sent_bytes]);

        // The snapshot step follows expiry, so that it sees those deletions.
        let step = start.snapshot.map(|_| cx.driver.cpu_time());
        if !is_rebalancing && let Some(slot) = cx.step_snapshot() {
            protocols.wait_for_slot(slot);
        }
        let step = step.map(|before| cx.driver.cpu_time().since(before));
        let snapshot = start.snapshot.zip(step).map(|(start, step)| SnapshotTurn { start, step });
        self.now = cx.now;

        self.answer_inspection(host);
        Ok(CacheTurn { tick, snapshot })
    }

    /// Updates the statistics of a turn that has lasted from `start` to `end`.
    #[inline]
    pub fn end_turn(&mut self, driver: &impl Driver, turn: &CacheTurn, start: Nanos, end: Nanos) {
        shards::room::release();
        shards::audit::begin_turn(!self.commit.is_loading() && self.shard.replica.is_none());
        self.protocols.end_turn(start, end);
        if let Some(snapshot) = turn.snapshot {
            let took = driver.cpu_time().since(snapshot.start.cpu_before);
            self.note_snapshot_turn(snapshot.start.is_first, snapshot.step, took);
        }
        if let Some(monitor) = &mut self.load_monitor {
            monitor.end_turn(&self.shard, &self.node, driver, end);
        }
    }

    /// Lets the load monitor start a redistribution of keys among the shards if one is due, and
    /// advances any that is in progress.
    #[inline]
    fn begin_placement(&mut self, driver: &mut impl Driver) {
        let Some(mut monitor) = self.load_monitor.take() else { return };
        let (mut cx, protocols) = self.split(driver);
        cx.refresh_settings();
        monitor.begin_turn(&cx);
        protocols.follow_rebalance(&mut cx);
        self.load_monitor = Some(monitor);
    }

    /// Records the longest time spent on a snapshot in one event loop iteration (`step`), and the
    /// longest such iteration (`turn`). Uses thread CPU time, so that preemption is not counted.
    fn note_snapshot_turn(&self, is_first: bool, step: Nanos, turn: Nanos) {
        for (longest, took) in
            [(&self.stats.snapshot_step_ns, step), (&self.stats.snapshot_turn_ns, turn)]
        {
            longest.set(if is_first { took.0 } else { took.0.max(longest.get()) });
        }
    }

    /// Shortens the sleep that the host allows after `turn` as far as the cache requires.
    #[inline(always)]
    pub fn wait(&self, host_wait: Wait, turn: &CacheTurn) -> Wait {
        let reported = self.shard.effects.cannot_wait();
        let is_transferring = self.eviction_state.as_ref().is_some_and(|it| it.is_running());
        let has_input = self.redis_acceptor.waiting() > 0;
        if turn.tick == NextTick::Soon || has_input || reported || is_transferring {
            return Wait::Poll;
        }

        let mut wait = match host_wait {
            Wait::Poll => return Wait::Poll,
            Wait::AtMost(ns) => self.protocols.wait(self.now).at_most(ns),
            Wait::Forever => self.protocols.wait(self.now),
        };
        if let NextTick::At(at) = turn.tick {
            wait =
                wait.at_most(at.0.saturating_sub(self.now.unix_ms().0).saturating_mul(1_000_000));
        }
        if !self.redis_acceptor.arrivals.is_empty() {
            wait = wait.at_most(self.commit.loads_until().since(self.now.mono).0);
        }
        if let Some(monitor) = &self.load_monitor {
            wait = monitor.wait(&self.shard, wait, self.now.mono);
        }
        wait = self.draining_sockets.limit_wait(wait, self.now.mono);
        self.commit.wait(wait, self.now)
    }

    /// Whether another shard has sent commands, replies or messages.
    #[inline]
    pub fn has_batches(&self) -> bool {
        self.mesh.as_ref().is_some_and(|mesh| !mesh.is_quiet())
    }

    /// Announces that this shard is about to sleep. Returns `true` if work has arrived meanwhile.
    #[inline]
    pub fn must_not_park(&mut self) -> bool {
        self.commit.must_not_park() || self.mesh.as_mut().is_some_and(|mesh| !mesh.park())
    }
}
