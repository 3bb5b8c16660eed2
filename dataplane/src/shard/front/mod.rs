//! The part of a shard that never waits for a command: the proxies, the acceptor and the rate limits.
//!
//! It runs first in each turn, and again in each pause (`pause.rs`). Nothing here can reach the
//! store or a Redis client. Work for them is left in [`Handover`].
//!
//! ```text
//! configuration -> events -> other shards -> accepts -> managed limits -> proxies -> flush
//! ```

#![forbid(unsafe_code)]

mod lazy_protocol;
mod links;
mod proxies;

use std::io;
use std::sync::Arc;

use cache::shard::{DecidedThrottle, Handover};
use driver::{Driver, Event, Gather, Wait};
use limit::managed::Waiter;
use shards::command::LimitChecker;
use shards::ids::ShardId;
use shards::time::Nanos;

pub(super) use links::{FrontBatch, FrontLinks, FrontMessage};
pub use proxies::ProtocolStats;
pub(super) use proxies::{ConfiguredListeners, Proxies};

use super::ShardHandle;
use super::accept::Acceptor;
use crate::limits::LimitPort;

/// The log target of this module, which log filters and JSON logs depend on.
const LOG_TARGET: &str = "dataplane::shard::turn";

/// The front's access to its shard.
pub(super) struct FrontContext<'a, D> {
    pub(super) proxy: proxy::Context<'a, D>,
    /// The handles of all shards, by ID. The first also holds node-wide state.
    pub(super) node: &'a [Arc<ShardHandle>],
    /// The channels to the other shards, if there are any.
    pub(super) links: Option<&'a mut FrontLinks>,
}

impl<'a, D> FrontContext<'a, D> {
    /// This shard's handle.
    pub(super) fn handle(&self) -> &'a ShardHandle {
        &self.node[usize::from(self.proxy.shard.0)]
    }
}

/// The shard's state of shutdown. It changes only between turns.
#[derive(Clone, Copy, Default)]
pub(super) struct DrainState {
    pub(super) is_draining: bool,
    /// Whether new clients of the proxies are rejected.
    pub(super) rejects_clients: bool,
}

/// The proxies, the acceptor and the rate limits of one shard.
pub(super) struct Front {
    /// `None` if the node runs no proxy.
    pub(super) proxies: Option<Proxies>,
    pub(super) acceptor: Acceptor,
    /// The shard's buckets of managed limits. `None` in a simulation.
    pub(super) limit_port: Option<LimitPort>,
    /// Decides the limit checks of other shards.
    pub(super) checker: LimitChecker,
    pub(super) handover: Handover,
    pub(super) drain: DrainState,
    /// Whether a configuration has had a listener, a route or a limit, so that pauses are of use.
    pub(super) is_in_use: bool,
    /// The buffer for the events of a pause's poll.
    pub(super) spare_events: Vec<Event>,
    /// Whether the HTTP proxy has got the events of the latest poll, and has yet to run.
    is_http_deferred: bool,
    /// When the shard last decided a limit check of another shard.
    last_check: Nanos,
}

impl Front {
    pub(super) fn new(proxies: Option<Proxies>, acceptor: Acceptor, checker: LimitChecker) -> Self {
        Self {
            proxies,
            acceptor,
            limit_port: None,
            checker,
            handover: Handover::default(),
            drain: DrainState::default(),
            is_in_use: false,
            spare_events: Vec::new(),
            is_http_deferred: false,
            last_check: Nanos(0),
        }
    }

    /// Adopts a new configuration, if there is one.
    ///
    /// # Errors
    /// When a listener cannot be opened.
    #[inline(always)]
    pub(super) fn follow_config<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
    ) -> io::Result<()> {
        match self.proxies.as_mut().and_then(|it| it.begin_round(cx)) {
            Some(configured) => self.adopt_config(cx, configured),
            None => Ok(()),
        }
    }

    #[cold]
    fn adopt_config<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        configured: ConfiguredListeners,
    ) -> io::Result<()> {
        let has_routes = self.proxies.as_ref().is_some_and(Proxies::has_routes);
        self.is_in_use |=
            has_routes || !configured.sockets.is_empty() || !cx.proxy.limiter.policies().is_empty();
        if self.drain.is_draining { Ok(()) } else { self.acceptor.update(cx, configured) }
    }

    /// Handles the `events` of a poll, and all other input. With `defers_http`, the HTTP proxy runs
    /// only in [`Self::run_deferred`]. Returns whether a proxy has run.
    #[inline(always)]
    pub(super) fn serve<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        events: &mut Vec<Event>,
        defers_http: bool,
    ) -> bool {
        cx.proxy.registry.refresh_tls();
        self.limit_port.iter_mut().for_each(LimitPort::collect);
        if let Err(error) = self.follow_config(cx) {
            log_listener_error(&error);
        }

        if !events.is_empty() {
            self.dispatch(cx, events);
        }
        if cx.links.as_ref().is_some_and(|links| links.may_have_input()) {
            self.receive(cx);
        }
        if let Some(proxies) = self.proxies.as_mut().filter(|_| self.acceptor.has_work()) {
            self.acceptor.accept_some(cx, proxies, self.drain.rejects_clients);
        }
        if self.drain.is_draining {
            cx.proxy.limiter.drain();
        }
        self.receive_limit_outcomes(cx);

        self.is_http_deferred = defers_http;
        let mut has_run = false;
        if let Some(proxies) = &mut self.proxies {
            has_run = proxies.run_tcp(cx);
            if !defers_http && proxies.is_http_due(cx.proxy.now) {
                proxies.run_http(cx);
                has_run = true;
            }
        }
        has_run
    }

    #[inline(never)]
    fn dispatch<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>, events: &mut Vec<Event>) {
        for event in events.drain(..) {
            match (event.conn(), &mut self.proxies) {
                (Some(conn), Some(proxies)) => proxies.event(cx, conn, event),
                _ => self.handle_listener_event(cx, event),
            }
        }
    }

    #[inline(never)]
    fn handle_listener_event<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>, event: Event) {
        match (event, &mut self.proxies) {
            (Event::Accepted(listener, socket), _) => self.acceptor.arrived(listener, socket),
            (Event::AcceptFailed(error), proxies) => {
                self.acceptor.failed(cx, proxies.as_mut(), &error);
            }
            (Event::Datagrams(socket), Some(proxies)) => {
                proxies.http.wake().datagrams_arrived(socket);
            }
            _ => {}
        }
    }

    /// Handles the batches of other shards. Their senders' credit bounds the limit checks, and the
    /// response cache only queues its messages here.
    #[inline(never)]
    fn receive<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        cx.links.iter_mut().for_each(|links| links.collect());

        while let Some((from, batch)) = cx.links.as_mut().and_then(|links| links.receive()) {
            self.handle_batch(cx, from, batch);
        }
    }

    #[inline(never)]
    fn handle_batch<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        from: ShardId,
        mut batch: Box<FrontBatch>,
    ) {
        if let Some(proxies) = &mut self.proxies {
            batch.messages.drain(..).for_each(|message| proxies.message(cx, from, message));

            batch.replies.iter().for_each(|reply| proxies.http.wake().limit_checked(reply));
            // A returning batch is room for them.
            if proxies.http.get().has_unsent_limit_checks() {
                proxies.http.wake();
            }
        }
        if batch.owner == from && !batch.checks.is_empty() {
            self.answer_checks(&mut cx.proxy, &mut batch);
        }

        if let Some(links) = &mut cx.links {
            links.put_back(from, batch);
        }
    }

    fn answer_checks<D: Driver>(&mut self, cx: &mut proxy::Context<'_, D>, batch: &mut FrontBatch) {
        self.last_check = cx.now.mono;
        batch.checks.iter().for_each(|(_, check)| cx.limiter.prefetch_entry(check.at));
        batch.checks.iter().for_each(|(_, check)| cx.limiter.prefetch_bucket(check.at));

        for (name, check) in &batch.checks {
            let name = &batch.names[name.clone()];
            let clock = || cx.driver.monotonic();
            batch.replies.push(self.checker.decide(cx.limiter, name, check, cx.now, clock));
        }
    }

    #[inline(always)]
    fn receive_limit_outcomes<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        let Self { limit_port: Some(port), proxies, handover, .. } = self else { return };

        port.receive(&mut cx.proxy, |bucket, caller, outcome| {
            if let Waiter::Resp(id) = caller.waiter {
                handover.throttles.push(DecidedThrottle { id, bucket: bucket.into(), outcome });
            } else if let Some(proxies) = proxies {
                proxies.http.wake().limit_decided(bucket, caller, outcome);
            }
        });
    }

    /// Runs the HTTP proxy if [`Self::serve`] has not. This must precede the next poll.
    #[inline(never)]
    pub(super) fn run_deferred<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        if std::mem::take(&mut self.is_http_deferred)
            && let Some(proxies) = self.proxies.as_mut().filter(|it| it.is_http_due(cx.proxy.now))
        {
            proxies.run_http(cx);
        }
    }

    /// Ends a round: sends the operations on managed limits, and the messages to other shards.
    #[inline(always)]
    pub(super) fn finish<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        if self.is_http_deferred {
            self.run_deferred(cx);
        }
        if let Some(port) = &mut self.limit_port {
            port.flush(&mut cx.proxy);
        }
        cx.proxy.limiter.tick(cx.proxy.now.mono);

        // Not earlier: a queued wake-up keeps others from waking the shard until it is submitted.
        if let Some(links) = &mut cx.links {
            links.flush(|waker| cx.proxy.driver.wake(waker));
        }
    }

    /// Keeps the `delay` that a long command has caused from counting against the timeouts of Lua
    /// filters, whose commands wait for it.
    pub(super) fn delay_scripts(&mut self, delay: Nanos) {
        if let Some(proxies) = &mut self.proxies {
            proxies.http.get_mut().delay_scripts(delay);
            self.handover.script_delay = self.handover.script_delay.after(delay);
        }
    }

    /// Whether the front has left anything for the Redis server.
    #[inline]
    pub(super) fn has_handover(&self) -> bool {
        !self.handover.throttles.is_empty()
            || self.handover.script_delay > Nanos(0)
            || self.checker.has_timed_checks()
            || !self.acceptor.redis_arrivals.is_empty()
    }

    /// How long, from `now` on, the front allows the shard to sleep.
    #[inline]
    pub(super) fn wait<D>(&self, cx: &FrontContext<'_, D>, now: Nanos) -> Wait {
        if self.has_handover() || self.acceptor.waiting() > 0 {
            return Wait::Poll;
        }

        let mut wait = Wait::Forever;
        if let Some(at) = cx.proxy.limiter.next_tick() {
            wait = wait.at_most(at.since(now).0);
        }
        if let Some(at) = self.acceptor.next_poll() {
            wait = wait.at_most(at.since(now).0);
        }
        let wait = self.limit_port.as_ref().map_or(wait, |port| port.wait(wait, now));
        self.proxies.as_ref().map_or(wait, |proxies| proxies.limit_wait(wait, now))
    }

    /// How the next poll may wait for more events. A shard that is serving cache commands or limit
    /// checks does not wait.
    #[inline]
    pub(super) fn batching(&mut self, now: Nanos, last_command: Nanos) -> Option<Gather> {
        self.proxies.as_mut()?.batching(now, last_command.max(self.last_check))
    }
}

#[cold]
fn log_listener_error(error: &io::Error) {
    tracing::error!(target: LOG_TARGET, %error, "cannot open a listener of the new configuration");
}
