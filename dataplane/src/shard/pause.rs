//! Runs the front in the pauses of long work. This is the only place where the event loop is
//! re-entered.
//!
//! A command keeps its borrows of the store and of its arguments, and `base::spend` calls
//! [`SharedFront::pause`] from within it. That is sound because of what the two sides can reach:
//!
//! | state | shared | why a pause cannot outdate it |
//! | --- | --- | --- |
//! | store, Redis clients, journal, command links | no | [`Front`] has no reference to them |
//! | receive buffers and events of Redis clients | no | [`driver::Pausable`] leases or queues them |
//! | driver, limiter, [`Front`] | yes | each is borrowed for one call, in which nothing pauses |
//! | large values in replies | yes | a poll may drop one, which changes only atomics and a queue of releases |
//! | time | no | the front has its own, which never goes back |
//! | shutdown, upgrade, settings | no | the front learns of them between turns |

#![forbid(unsafe_code)]

use std::cell::{Cell, RefCell, RefMut};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use driver::{ConnRegistry, Driver, Event, SharedDriver, Tls};
use limit::SharedLimiter;
use shards::command::Shard;
use shards::ids::ShardId;
use shards::partition::Partition;
use shards::quota;
use shards::room::{self, Need};
use shards::settings::Settings;
use shards::time::{Nanos, Now};

use super::front::{Front, FrontContext, FrontLinks, Proxies};
use super::stalls::{Polled, StallDetector, TurnPhase};
use super::{CacheHandle, ShardHandle};

/// Input of Redis clients that may wait for a paused command. Beyond it, the command is no longer
/// paused.
const MAX_BACKLOG_BYTES: usize = 64 << 20;
/// The lower bound of that limit with a budget for clients: what one poll may receive anyway.
const MIN_BACKLOG_BYTES: usize = 4 << 20;
/// A longer backlog grows only while the node has room for another poll.
const UNASKED_BACKLOG_BYTES: usize = 256 << 10;
/// The backlog takes at most one part in this many of a shard's share of that budget.
const BUDGET_DIVISOR: usize = 4;
/// The part of a long turn that still counts against the timeouts of Lua filters. A shard that is
/// merely busy must not extend them.
const COUNTED_TURN_TIME: Nanos = Nanos(2 * Nanos::MILLISECOND.0);
/// Most time of the front that lengthens the quota of commands. More is usually preemption.
const MAX_FRONT_TIME: Nanos = Nanos(6 * Nanos::MILLISECOND.0);
/// Most time that one event of the front explains. The send of a response often lets its receiver
/// preempt the shard.
const MAX_EVENT_TIME: Nanos = Nanos(100_000);
/// How much more time than a paused command the front may take before both get the same.
const MAX_FRONT_LEAD: Nanos = Nanos(20 * Nanos::MILLISECOND.0);

/// A shard's [`Front`], with all that it needs to run.
pub(super) struct SharedFront<D> {
    state: RefCell<State>,
    driver: Rc<SharedDriver<Tls<D>>>,
    limiter: SharedLimiter,
    pub(super) node: Arc<[Arc<ShardHandle>]>,
    caches: Arc<[Arc<CacheHandle>]>,
    shard: ShardId,
    partition: Partition,
    pub(super) stalls: RefCell<StallDetector>,
    /// The phase of the work that a pause returns to.
    phase: Cell<TurnPhase>,
    /// `maxmemory-clients` in bytes; 0 is no limit.
    client_budget: Cell<usize>,
}

struct State {
    front: Front,
    registry: ConnRegistry,
    links: Option<FrontLinks>,
    now: Now,
}

/// The state of the pauses of one turn.
struct Pauses {
    /// From when on further time does not count against the timeouts of Lua filters.
    scripts_delayed_until: Nanos,
    has_paused: bool,
    /// A failure of the driver, which ends the shard after the turn.
    error: Option<io::Error>,
    share: TimeShare,
}

/// Gives paused work half of a shard whose front is always busy. A burst of requests changes nothing,
/// so that a lightly loaded proxy never waits longer than one ordinary quota.
#[derive(Default)]
struct TimeShare {
    /// How much more time the pauses have taken than the work.
    front_lead: Nanos,
    /// The thread's CPU time at the end of the last pause.
    resumed_at: Nanos,
}

/// One round of the front.
#[derive(Clone, Copy)]
struct Round {
    duration: Nanos,
    cpu_before: Nanos,
    cpu_after: Nanos,
}

impl TimeShare {
    /// Records a pause. Returns the time that the work is owed next, if the front is ahead.
    fn record(&mut self, round: Round) -> Option<Nanos> {
        // The receiver of a response often preempts the shard. Much more than that is no work of the front.
        let front_time = round.duration.min(Nanos(2 * round.cpu_after.since(round.cpu_before).0));
        let work_time = round.cpu_before.since(self.resumed_at);

        self.front_lead = self.front_lead.since(work_time).after(front_time);
        self.resumed_at = round.cpu_after;

        (self.front_lead > MAX_FRONT_LEAD.max(Nanos(2 * front_time.0))).then_some(front_time)
    }
}

impl<D: Driver> SharedFront<D> {
    pub(super) fn new(
        front: Front,
        driver: Rc<SharedDriver<Tls<D>>>,
        links: Option<FrontLinks>,
        shard: &Shard,
        node: Arc<[Arc<ShardHandle>]>,
    ) -> Self {
        let handle = &node[usize::from(shard.id.0)];
        let stalls = StallDetector::new(handle.turns.clone(), handle.shard_stats.clone());
        let state = State { front, registry: ConnRegistry::default(), links, now: Now::default() };

        let new = Self {
            state: RefCell::new(state),
            driver,
            limiter: shard.limiter.clone(),
            caches: ShardHandle::caches(&node),
            node,
            shard: shard.id,
            partition: shard.partition.spread(),
            stalls: RefCell::new(stalls),
            phase: Cell::new(TurnPhase::Redis),
            client_budget: Cell::default(),
        };
        new.follow_settings(&shard.settings);
        new
    }

    /// Borrows the front for work that needs no I/O. No pause happens meanwhile.
    #[inline]
    pub(super) fn borrow(&self) -> RefMut<'_, Front> {
        RefMut::map(self.state.borrow_mut(), |state| &mut state.front)
    }

    /// Reads the links to the other shards' fronts, if there are any.
    #[inline(always)]
    pub(super) fn read_links<R>(&self, read: impl FnOnce(&FrontLinks) -> R) -> Option<R> {
        self.state.borrow().links.as_ref().map(read)
    }

    /// Runs `work` on the front, at the time `now` or at that of the latest pause.
    #[inline]
    pub(super) fn enter<R>(
        &self,
        now: Now,
        work: impl FnOnce(&mut Front, &mut FrontContext<'_, Tls<D>>) -> R,
    ) -> R {
        let state = &mut *self.state.borrow_mut();
        if now.mono >= state.now.mono {
            state.now = now;
            self.limiter.set_proxy_time(now.mono);
        }

        let proxy = proxy::Context {
            driver: &mut *self.driver.borrow(),
            registry: &mut state.registry,
            limiter: &mut self.limiter.borrow(),
            shard: self.shard,
            partition: self.partition,
            now: state.now,
        };
        let mut cx = FrontContext { proxy, node: &self.node, links: state.links.as_mut() };
        quota::without_pauses(|| work(&mut state.front, &mut cx))
    }

    /// Like [`Self::enter`], for the proxies. Returns `None` if the node has none.
    pub(super) fn enter_proxies<R>(
        &self,
        now: Now,
        work: impl FnOnce(&mut Proxies, &mut FrontContext<'_, Tls<D>>) -> R,
    ) -> Option<R> {
        self.enter(now, |front, cx| Some(work(front.proxies.as_mut()?, cx)))
    }

    pub(super) fn follow_settings(&self, settings: &Settings) {
        self.client_budget.set(settings.client_memory_limit() as usize);
    }

    /// When the driver last began to process TLS.
    #[inline]
    pub(super) fn tls_began(&self) -> Nanos {
        self.driver.borrow().work_began()
    }

    /// Tells the stall detector that a phase of the turn begins.
    #[inline]
    pub(super) fn enter_phase(&self, phase: TurnPhase, now: Nanos) {
        self.phase.set(phase);
        self.node[usize::from(self.shard.0)].turns.enter(phase, now);
    }

    /// Gives the commands their next quota, after the front has taken `front_time` for `events`.
    #[inline]
    pub(super) fn begin_commands(front_time: Nanos, events: usize) {
        quota::begin_part(time_without_preemption(front_time, events));
    }

    /// Runs `work`, and the front whenever that has used up its quota. The front must have been
    /// served since the latest poll. The turn has `begun` at that poll.
    ///
    /// # Errors
    /// Those of `work`, and when the driver fails in a pause.
    #[inline]
    pub(super) fn pausing<R>(
        &self,
        begun: Nanos,
        work: impl FnOnce() -> io::Result<R>,
    ) -> io::Result<R> {
        self.driver.expect_pauses(self.state.borrow().front.is_in_use);
        let scripts_delayed_until = begun.after(COUNTED_TURN_TIME);
        let share = TimeShare::default();
        let mut pauses = Pauses { scripts_delayed_until, has_paused: false, error: None, share };

        let result = quota::with_pause(&mut || self.pause(&mut pauses), work);
        if pauses.has_paused {
            // Scripts that began in a pause have also waited for the rest of the work.
            let now = self.driver.borrow().monotonic();
            self.delay_scripts(&mut pauses, now);
            // The next turn begins at once, and charges the input to its clients.
            self.node[usize::from(self.shard.0)].queued_input_bytes.set(0);
        }
        pauses.error.map_or(result, Err)
    }

    fn can_pause(&self) -> bool {
        self.state.try_borrow_mut().is_ok()
            && !self.limiter.is_in_use()
            && (self.driver.can_poll(UNASKED_BACKLOG_BYTES) || self.may_extend_backlog())
    }

    fn may_extend_backlog(&self) -> bool {
        let is_within_limit = self.driver.can_poll(MIN_BACKLOG_BYTES)
            || self.driver.can_poll(self.max_backlog_bytes());

        is_within_limit && room::has(Need::Work, MIN_BACKLOG_BYTES)
    }

    /// The current limit of the backlog. This reads a gauge of each shard.
    fn max_backlog_bytes(&self) -> usize {
        let budget = self.node[0].memory_pressure.client_limit(self.client_budget.get() as u64);
        let used = CacheHandle::budgeted_client_bytes(&self.caches);

        backlog_limit(budget as usize, used, self.node.len())
    }

    /// Runs one round of the front, and returns how long that took.
    #[cold]
    fn pause(&self, pauses: &mut Pauses) -> Nanos {
        let handle = &self.node[usize::from(self.shard.0)];
        let touched = || driver::clock::thread_usage().touched_bytes;

        if pauses.error.is_some() || !self.can_pause() {
            if let Some(now) = self.driver.try_now() {
                handle.clock.record(now.mono);
            }

            // The other shards must still learn how much of its claim the command has used.
            room::beside_claim(touched, || ());
            return Nanos(0);
        }

        let cpu_before = self.driver.borrow().cpu_time();
        let began = self.driver.borrow().now();
        pauses.has_paused = true;
        let round = room::beside_claim(touched, || self.run_round(pauses, began));
        let events = round.unwrap_or_else(|error| {
            pauses.error = Some(error);
            0
        });

        handle.queued_input_bytes.set(self.driver.backlog_bytes() as u64);

        let cpu_after = self.driver.borrow().cpu_time();
        let ended = self.driver.borrow().monotonic();
        handle.clock.record_pause(began.mono, ended);
        self.enter_phase(self.phase.get(), ended);

        let duration = ended.since(began.mono);
        match pauses.share.record(Round { duration, cpu_before, cpu_after }) {
            Some(owed) => begin_part_of(owed),
            None => Self::begin_commands(duration, events),
        }
        duration
    }

    /// Returns the number of the front's events.
    fn run_round(&self, pauses: &mut Pauses, began: Now) -> io::Result<usize> {
        quota::begin_part(Nanos(0));
        self.delay_scripts(pauses, began.mono);
        // The poll recycles the buffers of the proxies' last events.
        self.enter(began, Front::run_deferred);
        self.stalls.borrow_mut().end_turn(began.mono, || self.driver.borrow().thread_usage());

        let mut events = std::mem::take(&mut self.borrow().spare_events);
        self.driver.poll(&mut events)?;

        let now = self.driver.borrow().now();
        let tls_began = self.tls_began();
        let polled = Polled { may_have_slept: false, tls_began, ended: now.mono };
        self.stalls.borrow_mut().begin_turn(polled);
        self.delay_scripts(pauses, now.mono);

        let count = events.len();
        self.enter(now, |front, cx| serve(front, cx, events)).map(|()| count)
    }

    fn delay_scripts(&self, pauses: &mut Pauses, now: Nanos) {
        if now > pauses.scripts_delayed_until {
            self.borrow().delay_scripts(now.since(pauses.scripts_delayed_until));
            pauses.scripts_delayed_until = now;
        }
    }
}

/// Lets the work run for `time`, or for its ordinary quota if that is longer.
fn begin_part_of(time: Nanos) {
    // Work gets a third of the light work that has preceded it.
    quota::begin_part(Nanos(3 * time.0));
}

/// The part of `front_time` that the work for `events` can explain.
#[inline]
fn time_without_preemption(front_time: Nanos, events: usize) -> Nanos {
    front_time.min(Nanos(events as u64 * MAX_EVENT_TIME.0)).min(MAX_FRONT_TIME)
}

/// The limit of one shard's backlog while the node's clients hold `used` bytes of their `budget`.
fn backlog_limit(budget: usize, used: usize, shards: usize) -> usize {
    if budget == 0 {
        return MAX_BACKLOG_BYTES;
    }

    let room = budget.saturating_sub(used).min(budget / BUDGET_DIVISOR);
    (room / shards).clamp(MIN_BACKLOG_BYTES, MAX_BACKLOG_BYTES)
}

fn serve<D: Driver>(
    front: &mut Front,
    cx: &mut FrontContext<'_, D>,
    mut events: Vec<Event>,
) -> io::Result<()> {
    let has_run = front.serve(cx, &mut events, false);
    front.finish(cx);
    front.acceptor.limit_redis_arrivals(cx.proxy.driver);
    front.spare_events = events;

    if has_run {
        // The paused work may be in the middle of many sends.
        cx.proxy.driver.hint_sends(usize::MAX);
    }
    if has_run || cx.links.is_some() { cx.proxy.driver.submit() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_preempted_front_does_not_lengthen_the_quota_of_commands() {
        let front_time = Nanos(4 * Nanos::MILLISECOND.0);

        assert!(time_without_preemption(front_time, 2) < quota::Quota::DEFAULT_TIME);
        assert_eq!(time_without_preemption(front_time, 200), front_time);
    }

    /// Runs work beside rounds that each take `front_time`, of which they compute for `cpu_time`.
    /// Returns the work's percentage of the time.
    fn share_of_work(front_time: Nanos, cpu_time: Nanos) -> u64 {
        let mut share = TimeShare::default();
        let mut work_time = Nanos(0);
        let mut rounds = 0;

        while work_time < Nanos::SECOND {
            let cpu_before = Nanos(work_time.0 + rounds * cpu_time.0);
            let cpu_after = cpu_before.after(cpu_time);
            let owed = share.record(Round { duration: front_time, cpu_before, cpu_after });

            work_time = work_time.after(owed.unwrap_or_default().max(quota::Quota::DEFAULT_TIME));
            rounds += 1;
        }
        100 * work_time.0 / (work_time.0 + rounds * front_time.0)
    }

    #[test]
    fn the_work_gets_the_time_that_it_is_owed() {
        let simulated =
            quota::Quota { time: quota::Quota::DEFAULT_TIME, clock: quota::Clock::Estimates };

        quota::with_quota(simulated, || {
            begin_part_of(Nanos(3_000_000));

            (0..2_900).for_each(|_| quota::spend(1_000));
            assert!(!quota::is_used_up());

            (0..200).for_each(|_| quota::spend(1_000));
            assert!(quota::is_used_up());
        });
    }

    #[test]
    fn a_busy_front_leaves_half_of_the_time() {
        for front_time in [Nanos(400_000), Nanos(3_000_000), Nanos(60_000_000)] {
            assert!((45..=50).contains(&share_of_work(front_time, front_time)), "{front_time:?}");
        }
    }

    #[test]
    fn a_burst_or_a_preemption_does_not_lengthen_the_next_wait() {
        let mut share = TimeShare::default();
        let burst =
            Round { duration: Nanos::SECOND, cpu_before: Nanos(0), cpu_after: Nanos::SECOND };
        assert_eq!(share.record(burst), None);

        assert_eq!(share_of_work(Nanos(2_250_000), Nanos(50_000)), 10);
    }

    #[test]
    fn the_backlogs_take_only_the_room_that_the_clients_leave() {
        let limit = |used| backlog_limit(400 * MIB, used * MIB, 2);

        assert_eq!(limit(0), 50 * MIB);
        assert_eq!(limit(360), 20 * MIB);
        assert_eq!(limit(500), MIN_BACKLOG_BYTES);
        assert_eq!(backlog_limit(0, 500 * MIB, 2), MAX_BACKLOG_BYTES);
    }
}
