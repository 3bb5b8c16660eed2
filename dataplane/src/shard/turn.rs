//! The steps of one event loop iteration, and the timeout of the following sleep.

#![forbid(unsafe_code)]

use std::io;
use std::sync::atomic::Ordering;

use driver::{Driver, Pausable, Tls, Wait};
use shards::ids::DbId;
use shards::quota;
use shards::time::Nanos;
use store::NextTick;

use super::front::{DrainState, Front};
use super::pause::SharedFront;
use super::protocols::Protocols;
use super::stalls::TurnPhase;
use super::{Context, EventLoop, UpgradePhase};

/// Maximum number of entries of SLOWLOG that a shard copies for the admin API.
const MAX_SLOW_COMMANDS: usize = 32;

/// The outcome of a turn's work on the cache.
struct CacheTurn {
    tick: NextTick,
    snapshot: Option<SnapshotTurn>,
}

/// The CPU times of a turn with a step of a snapshot.
struct SnapshotTurn {
    is_first: bool,
    cpu_before: Nanos,
    step: Nanos,
}

impl<D: Driver> EventLoop<D> {
    /// Borrows the protocol context, the protocols and the front separately.
    pub(super) fn split(
        &mut self,
    ) -> (Context<'_, Pausable<Tls<D>>>, &mut Protocols, &SharedFront<D>) {
        let Self {
            driver,
            shard,
            mesh,
            node,
            registry,
            departures,
            draining_sockets,
            settings,
            commit,
            peers,
            protocols,
            front,
            now,
            ..
        } = self;
        let (mesh, now) = (mesh.as_mut(), *now);
        (
            Context {
                driver,
                shard,
                mesh,
                node,
                now,
                registry,
                departures,
                draining_sockets,
                settings,
                commit,
                peers,
            },
            protocols,
            front,
        )
    }

    /// Handles the pending events, and returns how long the shard may sleep.
    pub(super) fn turn(&mut self) -> io::Result<Wait> {
        let start = self.now.mono;
        let front = self.front.clone();

        quota::begin_part(Nanos(0));
        let front_events = self.driver.other_events.len();
        let has_proxied = self.serve_front();
        let served = if has_proxied { self.driver.monotonic() } else { start };
        if has_proxied {
            SharedFront::<D>::begin_commands(served.since(start), front_events);
        }

        front.enter_phase(TurnPhase::Redis, served);
        let cache = front.pausing(start, || self.serve_cache(&front))?;

        let now = self.now;
        let front_wait = front.enter(now, |front, cx| {
            front.finish(cx);
            front.wait(cx, now.mono)
        });
        self.end_turn(start, cache.snapshot);
        Ok(self.next_wait(front_wait, cache.tick))
    }

    /// Runs the front on the events of the latest poll. Returns whether a proxy has run.
    #[inline]
    fn serve_front(&mut self) -> bool {
        let is_draining = self.draining.is_some();
        let rejects_clients = is_draining && self.handle.upgrade.phase() != UpgradePhase::Retire;
        // Scripts with commands begin in groups, between which the Redis server runs.
        let defers_http = self.protocols.filter_client.is_active();

        let has_proxied = self.front.enter(self.now, |front, cx| {
            front.drain = DrainState { is_draining, rejects_clients };
            front.checker.follow(&self.shard);
            front.serve(cx, &mut self.driver.other_events, defers_http)
        });
        self.shard.limiter.refresh_policies();
        has_proxied
    }

    /// Does the work of the Redis clients and of the store, all of which may be paused.
    #[inline]
    fn serve_cache(&mut self, front: &SharedFront<D>) -> io::Result<CacheTurn> {
        self.begin_commit();
        self.begin_placement();
        self.begin_replication();
        self.take_links();
        self.transfer_eviction_state();
        let (loading, follows) =
            (self.is_loading(), self.follows_primary() || self.upgrade.holds_keys());
        self.shard.is_handing_over_keys = self.upgrade.holds_keys();
        self.shard.memory_ceiling = self.node[0].memory_pressure.key_ceiling();
        let loads_soon = loading && self.now.mono < self.commit.loads_until();
        let snapshot = self.commit.snapshot_turn().map(|first| (first, self.driver.cpu_time()));
        let traffic = [self.stats.received_bytes.get(), self.stats.sent_bytes.get()];

        let draining = self.draining.is_some();
        self.redis_acceptor.is_holding = loads_soon && !draining;
        self.redis_acceptor.rejects_clients = draining || self.upgrade.rejects_redis_clients();
        self.handle_events()?;
        if front.borrow().has_handover() || self.redis_acceptor.waiting() > 0 {
            self.take_over();
        }

        let (mut cx, protocols, _) = self.split();
        protocols.work(&mut cx, front)?;
        front.enter_phase(TurnPhase::Store, cx.driver.monotonic());
        cx.check_draining_sockets();
        // A command may have changed the settings, and the next turn may be far off.
        cx.refresh_settings();
        if std::mem::take(&mut cx.settings.has_changed) {
            front.borrow().acceptor.follow_addresses(&mut cx);
            front.follow_settings(&cx.shard.settings);
            protocols.follow_settings(&cx);
        }
        protocols.report_rebalance(&mut cx);
        cx.flush_mesh();
        let is_rebalancing = protocols.is_rebalancing();
        let tick = match (loading, follows || is_rebalancing) {
            (true, _) => NextTick::Idle,
            (_, true) => cx.release_memory(),
            _ => cx.tick(protocols.expiry_limit_us()),
        };
        cx.shard.notify_changes();
        if cx.shard.has_memory_limit() {
            cx.shard.publish_memory_usage(); // expiry may have made room for other shards
        }
        cx.node[usize::from(cx.shard.id.0)].limited_bytes.set(cx.shard.memory_for_limit());
        cx.shard.measure(cx.now, traffic);
        // The snapshot step follows expiry, so that it sees those deletions.
        let step = snapshot.map(|_| cx.driver.cpu_time());
        if !is_rebalancing && let Some(slot) = cx.step_snapshot() {
            protocols.wait_for_slot(slot);
        }
        let step = step.map(|before| cx.driver.cpu_time().since(before));
        let snapshot = snapshot.zip(step).map(|((is_first, cpu_before), step)| SnapshotTurn {
            is_first,
            cpu_before,
            step,
        });
        self.now = cx.now;

        self.answer_inspection();
        Ok(CacheTurn { tick, snapshot })
    }

    /// Delivers the events of the Redis clients' connections, and the batches of other shards.
    #[inline]
    fn handle_events(&mut self) -> io::Result<()> {
        let mut events = std::mem::take(&mut self.events);
        let (mut cx, protocols, _) = self.split();
        cx.refresh_settings();
        if cx.settings.has_changed {
            protocols.follow_settings(&cx);
        }

        for event in events.drain(..) {
            protocols.event(&mut cx, event)?;
        }
        protocols.receive(&mut cx)?;

        self.now = cx.now; // it may have been refreshed
        self.events = events;
        Ok(())
    }

    /// Takes over what the front has left for the Redis server, and admits new Redis clients.
    #[inline(never)]
    fn take_over(&mut self) {
        let mut acceptor = std::mem::take(&mut self.redis_acceptor);
        let (mut cx, protocols, front) = self.split();

        let handover = {
            let Front { acceptor: own, checker, handover, .. } = &mut *front.borrow();
            acceptor.arrivals.append(&mut own.redis_arrivals);
            checker.record_timed_checks(cx.shard);
            std::mem::take(handover)
        };
        protocols.take_over(&mut cx, handover);
        acceptor.accept_some(&mut cx, protocols, front);

        self.redis_acceptor = acceptor;
        // An upgrade sets the state of all listeners in each turn.
        if self.redis_acceptor.waiting() == 0 && self.upgrade.is_serving() {
            self.front.borrow().acceptor.resume_redis_listeners(&mut self.driver);
        }
    }

    /// Updates the statistics, and responds to the control plane.
    #[inline]
    fn end_turn(&mut self, start: Nanos, snapshot: Option<SnapshotTurn>) {
        let end = self.driver.monotonic();
        self.protocols.end_turn(start, end);
        self.stats.turns.add(1);
        self.stats.busy_ns.add(end.since(start).0);
        self.front.stalls.borrow_mut().end_turn(end, || self.driver.thread_usage());
        self.idle_since = end;
        if let Some(SnapshotTurn { is_first, cpu_before, step }) = snapshot {
            self.note_snapshot_turn(is_first, step, self.driver.cpu_time().since(cpu_before));
        }
        if let Some(monitor) = &mut self.load_monitor {
            monitor.end_turn(&self.shard, &self.node, &self.driver, end);
        }
        self.report();
    }

    /// Lets the load monitor start a redistribution of keys among the shards if one is due, and
    /// advances any that is in progress.
    #[inline]
    fn begin_placement(&mut self) {
        let Some(mut monitor) = self.load_monitor.take() else { return };
        let (mut cx, protocols, _) = self.split();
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

    fn next_wait(&self, front_wait: Wait, tick: NextTick) -> Wait {
        let reported = self.shard.effects.cannot_wait();
        let is_transferring = self.eviction_state.as_ref().is_some_and(|it| it.is_running());
        let has_input = self.redis_acceptor.waiting() > 0 || self.driver.has_backlog();
        if tick == NextTick::Soon || has_input || reported || is_transferring {
            return Wait::Poll;
        }
        let mut wait = match front_wait {
            Wait::Poll => return Wait::Poll,
            Wait::AtMost(ns) => self.protocols.wait(self.now).at_most(ns),
            Wait::Forever => self.protocols.wait(self.now),
        };
        if let NextTick::At(at) = tick {
            wait =
                wait.at_most(at.0.saturating_sub(self.now.unix_ms().0).saturating_mul(1_000_000));
        }
        if !self.redis_acceptor.arrivals.is_empty() {
            wait = wait.at_most(self.commit.loads_until().since(self.now.mono).0);
        }
        if let Some(monitor) = &self.load_monitor {
            wait = monitor.wait(&self.shard, wait, self.now.mono);
        }
        if self.draining.is_some() {
            wait = wait.at_most(10 * Nanos::MILLISECOND.0);
        }
        wait = self.draining_sockets.limit_wait(wait, self.now.mono);
        self.commit.wait(wait, self.now)
    }

    /// Replies to pending requests for histograms and slow commands, and updates the gauges.
    fn report(&mut self) {
        let stats = &self.stats;
        stats.starved_receives.set(self.driver.recv_starved());
        let (store, counts) = (&self.shard.store, &self.shard.stats);
        let (limiter, protocols) = (&self.shard.limiter, &self.protocols);
        self.handle.stages.respond(|form| {
            protocols.measure(form);
            self.front.borrow().proxies.iter().for_each(|proxies| proxies.measure(form));
            self.handle.upgrade.runs_script.store(protocols.runs_script(), Ordering::Relaxed);
            stats.set_path_counts(self.driver.path_counts());
            stats.cpu_ns.set(self.driver.cpu_time().0);
            let all = (0..store.databases()).map(DbId);
            counts.keys.set(all.clone().map(|db| store.len(db) as u64).sum());
            let has_others = all.clone().skip(1).any(|db| store.len(db) > 0);
            self.handle.has_other_databases.store(has_others, Ordering::Relaxed);
            counts.expiring_keys.set(all.map(|db| store.expires(db) as u64).sum());
            limiter.borrow().report();
        });
        self.handle.slow_commands.respond(|entries| {
            entries.extend(self.shard.slow_commands().take(MAX_SLOW_COMMANDS).cloned());
        });
    }
}
