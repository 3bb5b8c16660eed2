//! Active health checks: endpoints are asked whether they are well, and get no requests while they
//! are not.
//!
//! Owns when each endpoint is asked, and what the answers come to. An endpoint is asked by its home,
//! the shard that its number on the node leads to, over a connection of its own; all shards see the
//! outcome. A check is an exchange that no client has asked for.
//!
//! ```text
//! due --> connect --> TCP: well
//!                \--> GET --> status from 200 to 399: well; anything else, or its time is up: not
//! ```

#![forbid(unsafe_code)]

use std::sync::Arc;

use routing::balance::{CheckStreak, Outcome};
use routing::config::{BackendId, HealthCheckView, RuleId};
use shards::time::Nanos;
use shards::timer_wheel::TimerWheel;

use super::endpoint_failure::Failure;
use crate::driver::{ConnKey, Driver, RecvBuffer};
use crate::http::{self, Method, RequestInfo};
use crate::net::proxy_protocol;
use crate::proxy::HttpProxy;
use crate::proxy::active_config::{ActiveConfig, EndpointState};
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::Origin;
use crate::proxy::h1::conns::{Target, Upstream, UpstreamState};
use crate::shard::Context;

const LOG_TARGET: &str = "dataplane::proxy::health_checks";

/// Checks begun in one turn. Each takes about 20 us.
const PER_TURN: usize = 8;

/// An endpoint that is asked.
#[derive(Debug)]
struct Check {
    target: Target,
    shared: Arc<EndpointState>,
    streak: CheckStreak,
    is_under_way: bool,
}

/// See the module's text.
#[derive(Debug)]
pub(crate) struct HealthChecks {
    /// By the numbers of the endpoints on this node.
    list: Vec<Check>,
    /// Positions in the list.
    due: TimerWheel<usize>,
    fired: Vec<usize>,
}

impl HealthChecks {
    pub(crate) fn new(now: Nanos) -> Self {
        Self { list: Vec::new(), due: TimerWheel::new(now.0), fired: Vec::new() }
    }

    /// When the next one is due.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.due.next_deadline()
    }

    /// Another configuration has come: what is known of endpoints that are still asked stays.
    fn follow(&mut self, served: &ActiveConfig, (me, shards): (usize, usize), now: Nanos) {
        let mut before = std::mem::take(&mut self.list);
        for backend in (0..served.config.backends()).map(BackendId) {
            let view = served.config.backend(backend);
            if view.health_check().is_none() {
                continue;
            }
            for place in served.members(backend) {
                let endpoint = &served.endpoints[place as usize];
                if endpoint.slot as usize % shards != me {
                    continue;
                }
                self.list.push(Check {
                    // No route leads here.
                    target: served.target(place, RuleId(u32::MAX), backend),
                    shared: endpoint.shared.clone(),
                    streak: CheckStreak::default(),
                    is_under_way: false,
                });
            }
        }
        self.list.sort_by_key(|check| check.target.slot);
        for old in before.drain(..) {
            match self.position(old.target.slot) {
                Some(at) if self.list[at].target.address == old.target.address => {
                    let check = &mut self.list[at];
                    (check.streak, check.is_under_way) = (old.streak, old.is_under_way);
                }
                _ => _ = old.shared.health.set_down(false),
            }
        }
        self.due = TimerWheel::new(now.0);
        (0..self.list.len()).for_each(|at| _ = self.due.insert(now.0, at));
    }

    fn position(&self, slot: u32) -> Option<usize> {
        self.list.binary_search_by_key(&slot, |check| check.target.slot).ok()
    }

    fn down(&self) -> usize {
        self.list.iter().filter(|check| check.streak.is_down()).count()
    }
}

impl HttpProxy {
    /// Looks who is to be asked under a new configuration.
    pub(crate) fn follow_checks<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let place = (usize::from(cx.shard.id.0), cx.node.len());
        self.checks.follow(self.served.get(), place, self.now.mono);
        self.stats.endpoints_down.set(self.checks.down() as u64);
    }

    /// Begins the checks that are due.
    pub(crate) fn begin_checks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        if self.draining || self.checks.due.next_deadline().is_none_or(|next| next > now.0) {
            return;
        }
        let mut fired = std::mem::take(&mut self.checks.fired);
        self.checks.due.expire(now.0, PER_TURN, |at| fired.push(at));
        for at in fired.drain(..) {
            self.begin_check(cx, at);
        }
        self.checks.fired = fired;
    }

    fn begin_check<D: Driver>(&mut self, cx: &mut Context<'_, D>, at: usize) {
        let now = self.now.mono;
        let check = &mut self.checks.list[at];
        let target = check.target;
        let Some(view) = self.served.get().config.backend(target.backend).health_check() else {
            return;
        };
        let timeout = view.timeout;
        self.checks.due.insert(now.after(view.interval).0, at);
        if std::mem::replace(&mut check.is_under_way, true) {
            return;
        }
        let mut request = self.buffers.take();
        let mut preface = Vec::new();
        if let Some(announcement) = self.served.get().config.backend(target.backend).announces() {
            let out = if target.secured { &mut preface } else { &mut request };
            proxy_protocol::write_local(out, announcement.into());
        }
        write_request(&mut request, &view, self.served.get().address_text(&target).get());
        let shared = check.shared.clone();
        let exchange = self.exchanges.open(Origin::Check);
        match self.open_connection_with(cx, Some(exchange), target, preface) {
            Ok(key) => {
                self.pool.begin(target.slot);
                self.pool.hold(target.slot, &shared, Some(cx.shard.id));
                if let Some(upstream) = self.upstreams.get(key) {
                    upstream.out.bytes = std::mem::take(&mut request);
                }
                self.alarm_check(key, timeout);
            }
            Err(cause) => {
                self.exchanges.close(exchange, &mut self.buffers);
                // That this node has no descriptor left says nothing of the endpoint.
                let failed = (cause != ProxyError::NoDescriptor).then_some(cause);
                self.note_check(target.slot, failed.map(|cause| Err(cause.into())));
            }
        }
        self.buffers.put(&mut request);
    }

    fn alarm_check(&mut self, key: ConnKey, timeout: Nanos) {
        let at = self.now.mono.after(timeout);
        if let Some(upstream) = self.upstreams.get(key) {
            upstream.alarm.set(&mut self.wheel, key, at);
        }
    }

    /// An endpoint has accepted the connection of a check.
    pub(crate) fn check_connected<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut upstream) = self.upstreams.take(key) else { return };
        upstream.state = UpstreamState::Busy;
        if upstream.out.pending() == 0 {
            return self.end_check(cx, upstream, Ok(()));
        }
        Self::make_dirty_upstream(&mut self.dirty, &mut upstream);
        self.upstreams.put(upstream);
    }

    /// The bytes of a check have been sent. A TCP check sends only a PROXY header and ends here.
    pub(crate) fn check_sent<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(slot) = self.upstreams.peek(key).map(|it| it.target.slot) else { return };
        let backend = self.checks.position(slot).map(|at| self.checks.list[at].target.backend);
        let view = backend.and_then(|id| self.served.get().config.backend(id).health_check());
        if view.is_some_and(|view| view.target.is_empty())
            && let Some(upstream) = self.upstreams.take(key)
        {
            self.end_check(cx, upstream, Ok(()));
        }
    }

    /// Bytes of the answer have come.
    pub(crate) fn check_answered<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        loan: RecvBuffer,
    ) {
        self.buffers.fill(&mut upstream.input);
        upstream.input.extend_from_slice(cx.driver.bytes(loan));
        let asked = RequestInfo { method: Method::Get, upgrade: false };
        loop {
            let (bytes, scan) = (&upstream.input, &mut upstream.scan);
            let outcome = match http::response(bytes, scan, &self.limits, &mut self.fields, asked) {
                Ok(None) => return self.upstreams.put(upstream),
                Ok(Some(head)) if head.is_interim() => {
                    upstream.input.drain(..head.len);
                    continue;
                }
                Ok(Some(head)) if (200..400).contains(&head.status) => Ok(()),
                Ok(Some(head)) => Err(Failure::Status(head.status)),
                Err(_) => Err(ProxyError::BadResponse.into()),
            };
            return self.end_check(cx, upstream, outcome);
        }
    }

    /// The connection of a check has come to its end too early; `false` where it is none.
    pub(crate) fn fail_check<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        cause: ProxyError,
    ) -> bool {
        let exchange = self.upstreams.get(key).and_then(|upstream| upstream.exchange);
        if !self.exchanges.is_check(exchange) {
            return false;
        }
        if let Some(upstream) = self.upstreams.take(key) {
            self.end_check(cx, upstream, Err(cause.into()));
        }
        true
    }

    fn end_check<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        outcome: Result<(), Failure>,
    ) {
        if let Some(exchange) = upstream.exchange.take() {
            self.exchanges.close(exchange, &mut self.buffers);
        }
        // First, so that who sees the connection end can count on the outcome.
        self.note_check(upstream.target.slot, Some(outcome));
        self.drop_upstream(cx, upstream);
    }

    /// A check is over, with an outcome or without.
    fn note_check(&mut self, slot: u32, outcome: Option<Result<(), Failure>>) {
        let Some(at) = self.checks.position(slot) else { return };
        let check = &mut self.checks.list[at];
        check.is_under_way = false;
        let backend = self.served.get().config.backend(check.target.backend);
        let (Some(outcome), Some(view)) = (outcome, backend.health_check()) else { return };
        let counter =
            if outcome.is_ok() { &self.stats.checks_passed } else { &self.stats.checks_failed };
        counter.add(1);
        if let Err(failure) = outcome {
            check.shared.failed_check.set(failure);
        }
        let changed = check.streak.note(outcome.is_ok(), view.failures, view.passes);
        let address = check.target.address;
        match changed {
            Some(Outcome::Down) => {
                let why = outcome.err().map_or_else(String::new, |failure| failure.to_string());
                let served = self.served.get();
                let members = served.members(check.target.backend);
                let mut others = members.map(|place| &served.endpoints[place as usize]);
                match others.any(|it| it.slot != slot && !it.shared.health.is_down()) {
                    true => tracing::warn!(
                        target: LOG_TARGET, %address, why, "an endpoint fails its health checks and gets no requests"
                    ),
                    false => tracing::warn!(
                        target: LOG_TARGET, %address, why, "an endpoint fails its health checks; it still gets requests, since its \
                        Service has no other that passes them"
                    ),
                }
            }
            Some(Outcome::Up) => {
                tracing::info!(target: LOG_TARGET, %address, "an endpoint passes its health checks again");
                // What it has failed before says nothing more.
                check.shared.health.succeeded(self.now.mono);
                check.shared.health.begins(self.now.mono);
            }
            None if check.shared.health.is_unchecked() => {}
            None => return,
        }
        check.shared.health.set_down(check.streak.is_down());
        self.stats.endpoints_down.set(self.checks.down() as u64);
    }
}

/// The GET of a check; nothing where connecting is enough.
fn write_request(out: &mut Vec<u8>, check: &HealthCheckView<'_>, address: &[u8]) {
    if check.target.is_empty() {
        return;
    }
    let host = if check.host.is_empty() { address } else { check.host.as_bytes() };
    for part in [b"GET ", check.target.as_bytes(), b" HTTP/1.1\r\nHost: ", host] {
        out.extend_from_slice(part);
    }
    out.extend_from_slice(b"\r\nUser-Agent: corelane-health-check\r\nConnection: close\r\n\r\n");
}
