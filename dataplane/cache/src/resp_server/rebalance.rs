//! One shard's part in rebalancing, which changes the number of shards that own keys.
//! `shard::rebalance` holds the node-wide state.
//!
//! ```text
//! Open -> Draining: hold new commands, finish earlier ones -> Switched: send and receive keys -> Open
//! ```
//!
//! No thread waits: the proxies keep running, and held commands stay in their connection's queue.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use driver::{ConnKey, Driver, Wait};
use shards::blocking::AwaitedKeys;
use shards::command::{Handover, covers_port, may_use_keys};
use shards::ids::{ClientId, ShardId};
use shards::session::ServerMode;
use shards::time::{Nanos, Now};
use store::fault;
use store::journal::Position;

use super::RespServer;
use super::blocking::moved::MovedWaiter;
use super::conn::Conn;
use super::cross_shard::route::{Request, Routed};
use crate::shard::{Context, Phase, PortFallback, Progress, RequestParts};

/// State that moves to another shard together with its keys during a rebalance.
#[derive(Debug)]
pub enum Moved {
    /// Keys and subscriptions, sent to their new shard. On a replica, with the position of the last
    /// batch that the sender has applied.
    Keys(Handover, Option<Position>),
    /// A blocked command whose keys are moving between shards, sent from the keys' old shard back
    /// to the client's shard.
    Recalled(MovedWaiter),
    /// A blocked command whose keys have moved between shards, sent from the client's shard to the
    /// keys' new shard.
    Waiter(MovedWaiter),
    /// A command that is blocked on several shards rejoins the wait queues after a key rebalance.
    /// Holds its connection, its keys and its earlier queue position.
    Await(ConnKey, AwaitedKeys, u64),
}

/// A shard's state in one attempt to rebalance keys between shards.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    number: u32,
    since: Nanos,
    /// The deadline at which the key rebalance is aborted; `None` once the shard has switched to
    /// the new assignment of keys to shards.
    deadline: Option<Nanos>,
    /// Whether the shard has reported its amount of unfinished work in the current phase of the key
    /// rebalance.
    has_joined: bool,
    /// The amount of unfinished work that the shard has reported so far to the key rebalance, which
    /// waits for it to reach zero.
    reported: u32,
    /// Whether this shard's own progress report ended the rebalance phase, in which case no other
    /// shard will wake it.
    has_ended_phase: bool,
}

/// The connections that wait for a key rebalance, and this shard's progress in it.
#[derive(Default)]
pub(super) struct Rebalance {
    attempt: Option<Attempt>,
    held: Vec<ConnKey>,
    /// Clients with WATCHed keys that disconnected during the key rebalance, while their watches
    /// may have been in transit between shards.
    departed_watchers: Vec<ClientId>,
    /// This shard's last reading of [`PortFallback`]: whether commands on the per-shard Redis
    /// Cluster ports wait until keys are spread over all shards, or are forwarded to the shard that
    /// owns them.
    port_fallback: PortFallback,
}

impl Rebalance {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.attempt.is_some()
    }

    /// Holds a request that is affected by a key rebalance. Returns `None` if it may
    /// run.
    #[inline]
    pub(super) fn intercept<D: Driver>(
        &mut self,
        cx: &RequestParts<'_, D>,
        conn: &mut Conn,
        request: &Request<'_>,
    ) -> Option<Routed> {
        if self.is_active() {
            return Some(self.hold(conn));
        }
        if conn.session.mode != ServerMode::Cluster || !cx.shard.settings.has_dynamic_key_shards {
            return None;
        }
        self.intercept_on_port(cx, conn, request)
    }

    fn hold(&mut self, conn: &Conn) -> Routed {
        if self.held.last() != Some(&conn.key) {
            self.held.push(conn.key);
        }
        Routed::Queued
    }

    /// Handles a request on a shard's Redis Cluster port. If it uses keys, asks shard 0 to spread
    /// the keys over all shards, and may hold the request until then. Returns `None` if it is not
    /// held.
    fn intercept_on_port<D: Driver>(
        &mut self,
        cx: &RequestParts<'_, D>,
        conn: &mut Conn,
        request: &Request<'_>,
    ) -> Option<Routed> {
        let spec = request.spec.filter(|_| conn.session.authenticated)?;
        if !may_use_keys(spec) && !covers_port(cx.shard, &conn.session, spec, &request.args) {
            return None;
        }
        let in_use = &cx.node[0].rebalance.are_ports_in_use;
        let is_news = !in_use.load(Ordering::Acquire) && !in_use.swap(true, Ordering::AcqRel);
        let serves_keys = cx.shard.routing.as_ref().is_none_or(|routing| routing.is_primary);
        if !serves_keys || !cx.shard.lacks_port_slots(&conn.session) {
            return None;
        }
        if is_news {
            cx.mesh.iter().for_each(|mesh| mesh.wake_all());
            cx.driver.waker().wake(); // this may be the first shard
        }
        (self.port_fallback == PortFallback::Wait).then(|| self.hold(conn))
    }

    #[inline]
    pub(super) fn wait(&self, wait: Wait, now: Now) -> Wait {
        match self.attempt {
            Some(Attempt { has_ended_phase: true, .. }) => Wait::Poll,
            Some(Attempt { deadline: Some(at), .. }) => wait.at_most(at.since(now.mono).0),
            _ => wait,
        }
    }

    /// Records a client that disconnects during a key rebalance, while its WATCHed keys may be
    /// moving between shards. Must be called before its session ends.
    pub(super) fn client_left(&mut self, conn: &Conn) {
        if self.is_active() && !conn.session.watched.is_empty() {
            self.departed_watchers.push(conn.session.id);
        }
    }
}

impl RespServer {
    /// Whether this shard is taking part in a key rebalance.
    #[inline]
    pub(crate) fn is_rebalancing(&self) -> bool {
        self.rebalance.is_active()
    }

    /// Advances this shard to the node's current rebalance phase.
    #[inline]
    pub(crate) fn follow_rebalance<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let shared = cx.rebalance();
        if self.rebalance.is_active()
            || shared.state().phase != Phase::Stable
            || shared.port_fallback() != self.rebalance.port_fallback
        {
            self.follow_phase(cx);
        }
    }

    #[cold]
    fn follow_phase<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let (shared, now) = (cx.rebalance(), cx.now.mono);
        let state = shared.state();
        let fallback = shared.port_fallback();
        let is_over = |it: &mut Attempt| state.phase == Phase::Stable || it.number != state.attempt;
        if let Some(ended) = self.rebalance.attempt.take_if(is_over) {
            cx.shard.stats.key_shard_pause_ns.add(now.since(ended.since).0);
            self.resume_held(cx);
        }
        if std::mem::replace(&mut self.rebalance.port_fallback, fallback) != fallback
            && !self.is_rebalancing()
        {
            self.resume_held(cx);
        }
        if state.phase == Phase::Stable {
            return;
        }
        let attempt = self.rebalance.attempt.get_or_insert(Attempt {
            number: state.attempt,
            since: now,
            deadline: Some(now.after(shared.drain_timeout())),
            has_joined: false,
            reported: 0,
            has_ended_phase: false,
        });
        attempt.has_ended_phase = false;
        if state.phase == Phase::Switching && attempt.deadline.take().is_some() {
            attempt.has_joined = false;
            self.switch(cx, state.key_shards);
        }
    }

    fn resume_held<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(cross) = &mut self.cross else { return };
        for key in self.rebalance.held.drain(..) {
            self.conns
                .get(key)
                .into_iter()
                .for_each(|conn| conn.make_runnable(&mut cross.runnable));
        }
        for client in self.rebalance.departed_watchers.drain(..) {
            cx.shard.store.watches.unwatch(client);
            let homes = (0..cx.shard.partition.key_shards()).map(ShardId);
            let me = cx.shard.id;
            cx.shard.effects.unwatch.extend(homes.filter(|it| *it != me).map(|it| (it, client)));
        }
    }

    /// Adopts the new number of shards that own keys, and sends away the keys and state that now
    /// belong to other shards.
    fn switch<D: Driver>(&mut self, cx: &mut Context<'_, D>, key_shards: u16) {
        // No message leaves before the journal batch has ended, so the next owner's changes follow ours.
        let applied = cx.applied_position();
        for (home, handover) in cx.shard.change_key_shards(key_shards) {
            self.blocking().send_moved(cx, home, Moved::Keys(handover, applied));
        }

        if let Some(cross) = &mut self.cross {
            cross.reads.relay_all();
        }
        self.blocking().move_waiters(cx);
        self.settle_moved_waiters(cx);
        cx.shard.stats.key_shard_changes.add(1);
    }

    /// Reports this shard's amount of unfinished work to the key rebalance, which waits for it to
    /// drain, or aborts the rebalance.
    #[inline]
    pub(crate) fn report_rebalance<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if let Some(attempt) = self.rebalance.attempt {
            self.rebalance.attempt = Some(self.report_progress(cx, attempt));
        }
    }

    #[cold]
    fn report_progress<D: Driver>(&self, cx: &Context<'_, D>, attempt: Attempt) -> Attempt {
        let shared = cx.rebalance();
        let must_abort = |deadline| cx.now.mono >= deadline || cx.are_key_shards_frozen();
        let in_flight = cx.mesh.as_ref().map_or(0, |mesh| mesh.redis_balance());
        let is_busy = self.is_using_keys(cx) && !fault::is_active("rebalance_without_drain");
        let pending = in_flight.wrapping_add(is_busy.into());
        let progress = Progress {
            attempt: attempt.number,
            joins: !attempt.has_joined,
            pending: pending.wrapping_sub(attempt.reported),
        };
        let has_ended_phase = attempt.deadline.is_some_and(must_abort)
            && shared.abort(attempt.number)
            || shared.report(progress, cx.shard.partition.shards());
        if has_ended_phase {
            cx.wake_other_shards();
        }
        Attempt { has_joined: true, reported: pending, has_ended_phase, ..attempt }
    }

    /// Whether any unfinished work, other than blocked commands, relies on the current assignment
    /// of keys to shards.
    fn is_using_keys<D: Driver>(&self, cx: &Context<'_, D>) -> bool {
        cx.is_loading()
            || !self.batch.entries.is_empty()
            || !self.scripts.is_empty()
            || self.long.iter().any(|key| !self.only_waits(*key))
            || self.blocked.has_ended()
            || cx.shard.effects.concern_clients()
            || self.cross.as_ref().is_some_and(|cross| cross.is_using_keys())
    }
}
