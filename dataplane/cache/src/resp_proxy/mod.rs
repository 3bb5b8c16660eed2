//! The proxy port (`--resp-proxy`): serves clients that know nothing of Redis Cluster, and sends
//! each command to the primary that owns its keys.
//!
//! ```text
//! client --> RequestBuffer --> Planner --> Round --> Links --> the Redis server of a primary
//! client <-- SendBuffer <----- Merge <---- Round <-- Links
//! ```
//! A request is sent again only if it was not executed, or if it only reads. The links also carry
//! users, functions and scripts between the primaries.

#![forbid(unsafe_code)]

mod client;
mod definition_sync;
mod drain;
mod filters;
mod frames;
mod input;
mod link;
mod links;
mod lost_writes;
mod merge;
mod plan;
mod round;
mod routes;
mod scan;
mod session;
mod subscriptions;
mod transaction;

use shards::time::{Nanos, Now};
use shards::timer_wheel::TimerWheel;

use crate::relay::RelayedClient;
use crate::resp_server::ClientBudget;
use crate::shard::message::AcceptedConn;
use crate::shard::{Context, LastOutput};
use client::{Client, CloseReason, NextWake};
use definition_sync::DefinitionSync;
use driver::conn::Table;
use driver::{ConnKey, Driver, Event, Owner, Wait};
pub(crate) use filters::FilterClient;
use link::{Delivery, RequestFailure, Requester};
use links::Links;
use round::RoundError;
use routes::{Routes, ServingSets};

const TIMERS_PER_TURN: usize = 256;

/// One shard's Redis proxy (`--resp-proxy`), which serves clients that do not support Redis
/// Cluster: its clients, and its connections to the primaries.
pub(crate) struct RespProxy {
    links: Links,
    requesters: Requesters,
    timers: TimerWheel<ConnKey>,
    serving_sets: ServingSets,
    /// Closed clients that `maxmemory-clients` still counts.
    closed: Vec<ConnKey>,
}

/// The originators of the Redis proxy's requests to primaries: its clients, and the task that
/// synchronizes ACL users, functions and scripts.
#[derive(Default)]
struct Requesters {
    clients: Table<Client>,
    /// Proxy clients that are scheduled to run in this event loop iteration.
    runnable: Vec<ConnKey>,
    definitions: DefinitionSync,
}

impl Requesters {
    #[inline]
    fn complete(
        &mut self,
        requester: Requester,
        outcome: Result<&[u8], RequestFailure>,
        now: Nanos,
    ) {
        match requester {
            Requester::Client(key, index) => {
                let Some(client) = self.clients.get(key) else { return };
                client.round.complete(index, outcome);
                if !client.round.is_waiting() {
                    client.wake(&mut self.runnable);
                }
            }
            Requester::Definitions(node) => self.definitions.complete(node, outcome, now),
        }
    }

    /// Extends the subscriptions of key events to a replica set that has begun to serve.
    #[cold]
    fn renew_key_events(&mut self) {
        for client in self.clients.iter_mut() {
            let subscriptions = &mut client.session.subscriptions;
            subscriptions.needs_renewal |= subscriptions.may_get_key_events();
            client.wake(&mut self.runnable);
        }
    }

    /// Applies `change` to the proxy client `key`, if it is still connected, and schedules it to
    /// run.
    fn update(&mut self, key: ConnKey, change: impl FnOnce(&mut Client)) {
        if let Some(client) = self.clients.get(key) {
            change(client);
            client.wake(&mut self.runnable);
        }
    }
}

impl RespProxy {
    pub(crate) fn new(now: Now) -> Self {
        let timers = TimerWheel::new(now.mono.0);
        Self {
            links: Links::default(),
            requesters: Requesters::default(),
            timers,
            serving_sets: ServingSets::default(),
            closed: Vec::new(),
        }
    }

    /// Starts serving an accepted client of the Redis proxy. It counts towards the Redis server's
    /// number of clients.
    pub(crate) fn adopt<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn) {
        conn.socket.keep_alive(cx.shard.settings.tcp_keepalive);
        let Ok(key) = cx.accept(conn.socket, conn.listener) else { return count_departure(cx) };
        cx.set_owner(key, Owner::RespProxy);
        cx.loop_stats().resp_proxy_connections.add(1);
        self.requesters.clients.put(Box::new(Client::new(key, conn.client)));
    }

    pub(crate) fn event<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, event: Event) {
        if self.links.table.has(key) {
            return self.link_event(cx, key, event);
        }
        match event {
            Event::Received(_, buffer) => self.requesters.update(key, |client| {
                if !client.session.is_closing {
                    client.input.extend(cx.driver.bytes(buffer));
                }
            }),
            Event::Sent(_, payload) => self.requesters.update(key, |it| it.output.sent(payload)),
            Event::PeerClosed(_) => self.requesters.update(key, |client| client.has_ended = true),
            Event::Reset(..) | Event::SendFailed(..) => self.close(cx, key, CloseReason::Ended),
            _ => {}
        }
    }

    fn link_event<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, event: Event) {
        let (Some(link), requesters) = (self.links.table.get(key), &mut self.requesters) else {
            return;
        };
        let mut deliver = |delivery: Delivery<'_>| match delivery {
            Delivery::Reply(requester, reply) => {
                requesters.complete(requester, Ok(reply), cx.now.mono)
            }
            Delivery::Push(client, push) => requesters.update(client, |client| {
                if !client.session.is_closing {
                    client.session.subscriptions.receive(push, &mut client.output.queued);
                }
            }),
            Delivery::Evicted(client) => requesters.update(client, |client| {
                client.session.subscriptions.has_lost_messages = true;
            }),
        };
        let handled = match event {
            Event::Received(_, buffer) => link.receive(cx.driver.bytes(buffer), &mut deliver),
            Event::Connected(_) => cx
                .authenticate_link(key)
                .map(|_| link.pipeline.connected(link.role.client_kind()))
                .ok_or(RequestFailure::NotSent),
            Event::Sent(_, payload) => {
                link.pipeline.sent(payload);
                Ok(())
            }
            _ => Err(RequestFailure::NotSent),
        };
        match handled {
            Ok(()) => self.links.dirty.push(key),
            Err(cause) => self.fail_link(cx, key, cause),
        }
    }

    /// Closes a connection to a primary and fails its pending requests. Those that were not sent
    /// yet fail with `cause`.
    fn fail_link<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        cause: RequestFailure,
    ) {
        let Some(link) = self.links.close(cx.driver, key) else { return };
        if !link.pipeline.is_ready() && cause != RequestFailure::Denied {
            self.links.avoid(link.node, cx.now.mono);
        }
        if let Some(client) = link.subscriber() {
            self.requesters.update(client, |it| it.session.subscriptions.needs_renewal = true);
        }
        let owner = link.owner.and_then(|client| self.requesters.clients.peek(client));
        let is_cancelled = owner.is_some_and(|client| client.drain.has_cancelled(key));
        for (requester, failure) in link.into_failures(cause) {
            let failure = if is_cancelled { RequestFailure::NotSent } else { failure };
            cx.loop_stats()
                .resp_proxy_lost_requests
                .add(matches!(failure, RequestFailure::Lost(_)).into());
            self.requesters.complete(requester, Err(failure), cx.now.mono);
        }
    }

    fn close<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, reason: CloseReason) {
        let Some(mut client) = self.requesters.clients.take(key) else { return };
        client.close_links(cx.driver, &mut self.links);
        if matches!(reason, CloseReason::Finished | CloseReason::Drained) {
            let has_only_messages = client.session.subscriptions.covers(client.output.len());
            let output = std::mem::take(&mut client.output).into_last_output();
            let has_peer_ended = client.has_ended;
            cx.drain_socket(key, LastOutput { has_peer_ended, has_only_messages, ..output });
        } else {
            cx.driver.close(key);
        }
        self.closed.push(key);
        count_departure(cx);
        let stats = cx.loop_stats();
        let counter = match reason {
            CloseReason::Ended | CloseReason::Finished => return stats.closed_peer.add(1),
            CloseReason::Drained => return stats.closed_drained.add(1),
            CloseReason::Round(RoundError::Denied) => &stats.closed_killed,
            CloseReason::Evicted => &stats.closed_evicted,
            CloseReason::QueryTooLarge => &stats.closed_query,
            CloseReason::NotReading | CloseReason::LostMessages | CloseReason::Round(_) => {
                &stats.closed_output
            }
        };
        counter.add(1);
        tracing::warn!(%reason, "closed a client of the proxy port");
    }

    /// Runs the Redis proxy for one event loop iteration: fires timers, runs the scheduled clients,
    /// and flushes the connections to the primaries.
    pub(crate) fn work<D: Driver>(&mut self, cx: &mut Context<'_, D>, budget: &mut ClientBudget) {
        while let Some(key) = budget.next_evicted_proxied() {
            self.close(cx, key, CloseReason::Evicted);
        }

        let now = cx.now.mono;
        let routes = Routes::of(cx);
        if self.serving_sets.has_gained(&routes) {
            self.requesters.renew_key_events();
        }
        for key in self.links.expired(&routes, now) {
            self.fail_link(cx, key, RequestFailure::NotSent);
        }
        if self.timers.next_deadline().is_some_and(|at| at <= now.0) {
            let wake = |key| self.requesters.update(key, |client| client.timer = None);
            self.timers.expire(now.0, TIMERS_PER_TURN, wake);
        }
        let count = self.requesters.runnable.len();
        for index in 0..count {
            self.advance(cx, self.requesters.runnable[index], &routes, budget);
        }
        self.report_memory(budget, count);
        self.requesters.runnable.drain(..count);

        self.requesters.definitions.work(cx, &mut self.links, &routes);
        self.links.flush(cx);
    }

    /// Updates `budget` for the closed clients, and for the first `advanced` runnable ones.
    fn report_memory(&mut self, budget: &mut ClientBudget, advanced: usize) {
        for key in self.closed.drain(..) {
            budget.release_proxied(key);
        }

        let Requesters { clients, runnable, .. } = &self.requesters;
        if budget.take_proxied_recount() {
            for client in clients.iter() {
                client.report_memory(budget);
            }
        } else if budget.is_enabled() {
            for client in runnable[..advanced].iter().filter_map(|key| clients.peek(*key)) {
                client.report_memory(budget);
            }
        }
    }

    fn advance<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        routes: &Routes,
        budget: &ClientBudget,
    ) {
        let Some(client) = self.requesters.clients.get(key) else { return };
        client.is_runnable = false;
        match client.advance(cx, &mut self.links, routes, budget) {
            Ok(NextWake::Turn) => client.wake(&mut self.requesters.runnable),
            Ok(NextWake::At(at)) if client.timer.is_none_or(|pending| at < pending) => {
                client.timer = Some(at);
                self.timers.insert(at.0, key);
            }
            Ok(NextWake::At(_) | NextWake::Event) => {}
            Err(reason) => self.close(cx, key, reason),
        }
    }

    /// Takes the server end of a new socket pair from the proxy to this node's own Redis server,
    /// which must adopt it as a client.
    pub(crate) fn next_local_link(&mut self) -> Option<RelayedClient> {
        self.links.local_ends.pop()
    }

    /// Shortens the shard's sleep time `wait` to the Redis proxy's next deadline, or to zero if a
    /// client has work.
    pub(crate) fn wait(&self, wait: Wait, now: Now) -> Wait {
        let timer = self.timers.next_deadline().map(Nanos);
        let deadlines = [timer, self.links.next_check, self.requesters.definitions.next_deadline()];
        match deadlines.into_iter().flatten().min() {
            _ if !self.requesters.runnable.is_empty() => Wait::Poll,
            Some(at) if at <= now.mono => Wait::Poll,
            Some(at) => wait.at_most(at.since(now.mono).0),
            None => wait,
        }
    }
}

fn count_departure<D: Driver>(cx: &Context<'_, D>) {
    cx.loop_stats().departed_connections.add(1);
    cx.node[0].clients.of(Owner::Resp).leave();
}
