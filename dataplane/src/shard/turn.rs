//! The steps of one event loop iteration, and the timeout of the following sleep.

#![forbid(unsafe_code)]

use std::io;
use std::sync::atomic::Ordering;

use cache::shard::{CacheTurn, LoopState};
use driver::{Driver, Wait};
use shards::ids::DbId;
use shards::quota;
use shards::time::Nanos;

use super::front::{DrainState, Front};
use super::pause::SharedFront;
use super::stalls::TurnPhase;
use super::{EventLoop, UpgradePhase};

/// Maximum number of entries of SLOWLOG that a shard copies for the admin API.
const MAX_SLOW_COMMANDS: usize = 32;

impl<D: Driver> EventLoop<D> {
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
        self.end_turn(start, &cache);
        Ok(self.next_wait(front_wait, &cache))
    }

    /// Runs the front on the events of the latest poll. Returns whether a proxy has run.
    #[inline]
    fn serve_front(&mut self) -> bool {
        let is_draining = self.draining.is_some();
        let rejects_clients = is_draining && self.handle.upgrade.phase() != UpgradePhase::Retire;
        // Scripts with commands begin in groups, between which the Redis server runs.
        let defers_http = self.cache.has_filter_commands();

        let has_proxied = self.front.enter(self.now, |front, cx| {
            front.drain = DrainState { is_draining, rejects_clients };
            front.checker.follow(&self.cache.shard);
            front.serve(cx, &mut self.driver.other_events, defers_http)
        });
        self.cache.shard.limiter.refresh_policies();
        has_proxied
    }

    /// Does the work of the Redis clients and of the store, all of which may be paused.
    #[inline]
    fn serve_cache(&mut self, front: &SharedFront<D>) -> io::Result<CacheTurn> {
        let state = LoopState {
            is_draining: self.draining.is_some(),
            rejects_clients: self.upgrade.rejects_redis_clients(),
            holds_keys: self.upgrade.holds_keys(),
        };
        let begun = self.cache.begin_turn(&mut self.driver, front, state);

        self.cache.handle_events(&mut self.driver, &mut self.events)?;
        if front.borrow().has_handover() || self.cache.waiting_clients() > 0 {
            self.take_over(front);
        }

        let turn = self.cache.work(&mut self.driver, front, begun)?;
        self.now = self.cache.now();
        Ok(turn)
    }

    /// Passes to the cache what the front has left for it, and admits new Redis clients.
    #[inline(never)]
    fn take_over(&mut self, front: &SharedFront<D>) {
        let handover = {
            let Front { acceptor, checker, handover, .. } = &mut *front.borrow();
            self.cache.queue_clients(&mut acceptor.redis_arrivals);
            checker.record_timed_checks(&mut self.cache.shard);
            std::mem::take(handover)
        };
        self.cache.take_over(&mut self.driver, front, handover);

        // An upgrade sets the state of all listeners in each turn.
        if self.cache.waiting_clients() == 0 && self.upgrade.is_serving() {
            front.borrow().acceptor.resume_redis_listeners(&mut self.driver);
        }
    }

    /// Updates the statistics, and responds to the control plane.
    #[inline]
    fn end_turn(&mut self, start: Nanos, cache: &CacheTurn) {
        let end = self.driver.monotonic();
        self.stats.turns.add(1);
        self.stats.busy_ns.add(end.since(start).0);
        self.front.stalls.borrow_mut().end_turn(end, || self.driver.thread_usage());
        self.idle_since = end;
        self.cache.end_turn(&self.driver, cache, start, end);
        self.report();
    }

    #[inline]
    fn next_wait(&self, front_wait: Wait, cache: &CacheTurn) -> Wait {
        if self.driver.has_backlog() {
            return Wait::Poll;
        }

        let wait = self.cache.wait(front_wait, cache);
        if self.draining.is_some() { wait.at_most(10 * Nanos::MILLISECOND.0) } else { wait }
    }

    /// Replies to pending requests for histograms and slow commands, and updates the gauges.
    fn report(&mut self) {
        let stats = &self.stats;
        stats.starved_receives.set(self.driver.recv_starved());
        let (store, counts) = (&self.cache.shard.store, &self.cache.shard.stats);
        self.handle.stages.respond(|form| {
            self.cache.measure(form);
            self.front.borrow().proxies.iter().for_each(|proxies| proxies.measure(form));
            self.handle.upgrade.runs_script.store(self.cache.runs_script(), Ordering::Relaxed);
            stats.set_path_counts(self.driver.path_counts());
            stats.cpu_ns.set(self.driver.cpu_time().0);
            let all = (0..store.databases()).map(DbId);
            counts.keys.set(all.clone().map(|db| store.len(db) as u64).sum());
            let has_others = all.clone().skip(1).any(|db| store.len(db) > 0);
            self.handle.has_other_databases.store(has_others, Ordering::Relaxed);
            counts.expiring_keys.set(all.map(|db| store.expires(db) as u64).sum());
            self.cache.shard.limiter.borrow().report();
        });
        self.handle.slow_commands.respond(|entries| {
            entries.extend(self.cache.shard.slow_commands().take(MAX_SLOW_COMMANDS).cloned());
        });
    }
}
