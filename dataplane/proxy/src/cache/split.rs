//! Detaches a client from its backend request, which continues as a cache fill: an exchange without
//! a client that writes the response into the cache.
//!
//! The fill keeps the exchange's ID, to which the backend's connection refers. The client moves to
//! a new exchange.

use std::mem::{swap, take};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use base::time::Nanos;

use super::body::Progress;
use super::shard::ShardCache;
use super::state::{Fetch, Role, State};
use super::store::NotStored;
use crate::HttpProxy;
use crate::downstream::Backlog;
use crate::exchange::{Deadlines, Downstream, Exchange, ExchangeId};
use crate::filter::Filtering;

/// Number of cache fills (backend responses being written into the cache) per shard above which one
/// is aborted as soon as no client reads it.
const MAX_FILLS: usize = 256;
/// Age of a request after which the download of its response into the cache is aborted if no client
/// is reading it.
const MAX_UNREAD_AGE: Nanos = Nanos(30 * Nanos::SECOND.0);

impl HttpProxy {
    /// Detaches a backend request from its client, so that it continues only for the cache, in the
    /// given `role`. Returns the client's new exchange, or `None` if it had no client.
    pub(super) fn split(&mut self, id: ExchangeId, role: Role) -> Option<ExchangeId> {
        let exchange = self.exchanges.get(id)?;
        if matches!(role, Role::Discard) {
            self.cache.transfers.watched.push(id);
        }
        if exchange.downstream == Downstream::CacheFill {
            let state = exchange.cache_state()?;
            (state.role, state.entry) = (role, None);
            return None;
        }
        let peer = exchange.peer.clone();
        let (new, _) = self.exchanges.open(Downstream::CacheFill, peer);
        let [fill, client] = self.exchanges.get_both(id, new)?;
        self.cache.transfers.fills += 1;
        swap(fill, client);
        move_attempt(client, fill, role);
        client.deadlines.last_progress = self.now.mono;
        let downstream = client.downstream;
        self.client_writer().attach(downstream, new);
        self.arm_exchange(id);
        self.arm_exchange(new);
        Some(new)
    }

    /// Detaches a backend's response that nobody wants. Its connection stays usable if the response
    /// ends in this turn. Returns the client's new exchange.
    pub(crate) fn discard_response(&mut self, id: ExchangeId) -> Option<ExchangeId> {
        self.split(id, Role::Discard)
    }

    /// When a client disconnects, keeps its backend fetch running for the other requests that wait
    /// for the same response. Returns the exchange that the caller must end.
    #[inline]
    pub(crate) fn keep_fetch(&mut self, id: ExchangeId) -> ExchangeId {
        let has_room = self.cache.transfers.fills < MAX_FILLS;
        let is_wanted = |fetch: &Fetch| has_room && fetch.is_claimed;
        let role = self.exchanges.get(id).and_then(|it| it.take_fetch(is_wanted));
        role.and_then(|role| self.split(id, role)).unwrap_or(id)
    }

    /// Called after a request's head has been written for the backend. If the request is a
    /// background refresh (`stale-while-revalidate`), its client gets the stale response now.
    #[inline]
    pub(crate) fn fetch_sent(&mut self, id: ExchangeId) {
        if let Some(exchange) = self.exchanges.get(id)
            && let Some(role) = exchange.take_fetch(|fetch| fetch.is_background)
            && let Some(client) = self.split(id, role)
        {
            self.serve_cached(client);
        }
    }

    /// Ends a backend request that was only filling the cache. Its result is reported only to the
    /// circuit breaker, since the client's request was logged separately.
    pub(crate) fn close_fill(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        self.cache.transfers.fills -= 1;
        self.served.get().note_attempt(&exchange.attempt, self.now.mono);
        self.filters.end(exchange, &mut self.cache, &mut self.io.buffers, self.now.mono);
        self.exchanges.close(id, &mut self.io.buffers);
    }
}

impl ShardCache {
    /// Writes a chunk of a backend's response body into the cache.
    pub(crate) fn fill_data(
        &mut self,
        id: ExchangeId,
        exchange: &mut Exchange,
        data: &[u8],
        now: Nanos,
    ) {
        let is_old = now.since(exchange.deadlines.started) > MAX_UNREAD_AGE;
        let Some(state) = exchange.cache_state() else { return };
        let Role::Fill(writer) = &mut state.role else { return };
        let was_oversized = writer.progress.is_oversized();
        writer.write(data);
        let transfers = &mut self.transfers;
        if !transfers.written.last().is_some_and(|last| Arc::ptr_eq(last, &writer.progress)) {
            transfers.written.push(writer.progress.clone());
        }
        let is_oversized = writer.progress.is_oversized();
        let is_unwanted =
            (is_old || transfers.fills > MAX_FILLS) && writer.progress.followers.load(Relaxed) == 0;
        if (is_oversized || is_unwanted) && !transfers.watched.contains(&id) {
            transfers.watched.push(id);
        }
        if is_oversized && !was_oversized {
            let reason =
                if writer.is_too_long() { NotStored::Uncacheable } else { NotStored::NoRoom };
            self.report_oversized(state, reason, now);
        }
    }

    /// Marks the response body that an exchange writes into the cache as complete.
    pub(crate) fn fill_end(&mut self, exchange: &mut Exchange) {
        let Some(state) = exchange.cache_state() else { return };
        if let Role::Fill(writer) = take(&mut state.role) {
            self.transfers.written.push(writer.progress.clone());
            writer.finish();
            self.report_change(state.request.url_hash);
        }
    }
}

impl Exchange {
    /// Takes the role of a fetch that has been sent, if it is wanted without its client.
    #[inline]
    fn take_fetch(&mut self, is_wanted: impl Fn(&Fetch) -> bool) -> Option<Role> {
        self.attempt.upstream?;
        let state = self.cache_state()?;
        matches!(&state.role, Role::Fetch(fetch) if is_wanted(fetch)).then(|| take(&mut state.role))
    }

    /// The progress of the body that this exchange writes into the cache.
    pub(super) fn fill_progress(&self) -> Option<&Progress> {
        match &self.routing.filters.as_ref()?.state.cache.role {
            Role::Fill(writer) => Some(&writer.progress),
            _ => None,
        }
    }

    /// The backpressure on a backend whose response is being written into the cache. Non-zero only
    /// while a body that is too large to store is far ahead of all its readers.
    pub(crate) fn fill_backlog(&self) -> Backlog {
        let is_full = self.fill_progress().is_some_and(Progress::is_ahead);
        Backlog { bytes: is_full.into(), is_full }
    }
}

/// Moves the backend attempt, including the state needed for a retry, from the client's exchange to
/// the exchange `fill`, which writes the response into the cache.
fn move_attempt(client: &mut Exchange, fill: &mut Exchange, role: Role) {
    fill.attempt = take(&mut client.attempt);
    client.holdings.hand_over_fetch(&mut fill.holdings);
    (fill.request.head, fill.request.is_complete) =
        (client.request.head, client.request.is_complete);
    fill.response.status = take(&mut client.response.status);
    fill.deadlines = Deadlines { ..client.deadlines };

    if !matches!(role, Role::Fetch(Fetch { is_background: true, .. })) {
        (client.attempt.target, client.attempt.count) = (fill.attempt.target, fill.attempt.count);
    }
    fill.routing.filters = client.routing.filters.as_ref().map(|own| {
        let State { request, entry, uncacheable_key, .. } = &own.state.cache;
        let entry = entry.clone().filter(|_| matches!(role, Role::Fetch(_)));
        let cache = State {
            request: request.clone(),
            role,
            entry,
            uncacheable_key: *uncacheable_key,
            ..State::default()
        };
        let mut filtering = Box::new(Filtering::new(own.plan.clone(), own.backend));
        filtering.state.cache = cache;
        filtering
    });
}
