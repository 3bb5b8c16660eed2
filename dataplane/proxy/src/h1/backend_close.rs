//! Releases HTTP/1 backend connections: returns them to the pool, or closes them on EOF or error.

use std::io;

use base::time::Nanos;
use driver::{ConnKey, Driver};
use store::fault;

use super::backend::{BackendConn, ResponseState, State};
use crate::Context;
use crate::HttpProxy;
use crate::backend::connect::RetryReason;
use crate::backend::dial::connect_error;
use crate::backend::reuse::{Persistence, Verdict};
use crate::backend::share::IdlePeriod;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Upstream};
use crate::output::UnsentOutput;
use crate::{early_response, relay_end};

/// Maximum number of idle connections to removed endpoints closed per event loop iteration. Each
/// takes about 10 us.
const CLOSED_PER_TURN: usize = 16;
/// Number of idle connections to close when file descriptors run out.
const CLOSED_FOR_ROOM: usize = 8;
/// How long a backend may take to close a connection after `Connection: close`.
const CLOSE_TIMEOUT: Nanos = Nanos(500 * Nanos::MILLISECOND.0);

impl HttpProxy {
    pub(super) fn h1_backend_reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &io::Error,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        let may_have_input = !backend.has_ended
            && relay_end::has_unread_input(cx.driver, key, backend.is_paused, error);
        match backend.state {
            State::Connecting(id) => {
                let error = connect_error(error, backend.target.address);
                self.h1_connect_failed(cx, key, id, error)
            }
            // The bytes before the reset are still read, once the client has caught up.
            State::Busy(_) if may_have_input && backend.response.body.is_some() => {
                backend.is_reset = true;
            }
            State::Tunnel(id) if may_have_input => {
                backend.is_reset |= !relay_end::follows_eof(error);
                backend.has_send_failed = true;
                backend.out.release(&mut self.io);
                self.resume_downstream(id);
            }
            _ => self.h1_backend_ended(cx, key, ProxyError::UpstreamReset),
        }
    }

    /// Fails over to another endpoint after an HTTP/1 connection attempt has failed. No request
    /// byte has been sent, so the buffered output moves to the new connection.
    fn h1_connect_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        error: ProxyError,
    ) {
        let Some(unsent) = self.h1.backends.get(key).map(|backend| backend.out.take()) else {
            return;
        };
        self.detach_upstream(cx, id);
        let upstream = self.fail_over(cx, id, error);
        self.requeue_output(upstream, unsent);
    }

    /// Moves a request that has not been sent yet to a new backend connection, because the pooled
    /// connection chosen for it has received unsolicited bytes.
    #[cold]
    pub(super) fn replace_h1_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        let (target, unsent) = (backend.target, backend.out.take());
        self.detach_upstream(cx, id);
        match self.connect(cx, id, target, false) {
            Ok(upstream) => self.requeue_output(Some(upstream), unsent),
            Err(error) => self.abort_exchange(cx, id, error),
        }
    }

    fn requeue_output(&mut self, upstream: Option<Upstream>, unsent: UnsentOutput) {
        if let Some(Upstream::Http1(next)) = upstream
            && let Some(backend) = self.h1.backends.get(next)
        {
            backend.out.put_back(unsent);
            backend.out.send.enlist(next, &mut self.io.dirty);
        }
    }

    /// Handles the end of a backend connection, by EOF (`UpstreamClosed`) or by a reset.
    pub(crate) fn h1_backend_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: ProxyError,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        let is_orderly = error == ProxyError::UpstreamClosed && !backend.is_reset;
        let id = match backend.state {
            State::Idle => return self.idle_backend_ended(cx, key),
            State::Closing => return self.close_idle_backend(cx, key),
            State::Tunnel(id) => return self.tunnel_backend_ended(cx, id, is_orderly),
            State::Uploading(id) => {
                early_response::end_upload(self, cx, id);
                return;
            }
            State::Connecting(id) | State::Busy(id) => id,
        };
        match &backend.response.body {
            Some(body)
                if is_orderly
                    && (body.may_end() || fault::is_active("truncated_body_accepted")) =>
            {
                backend.response.persistence = Persistence::Unknown;
                self.forward_response_end(id, &[]);
                self.response_complete(cx, key, id, false);
            }
            // The backend has concluded from the half-close that the client is gone.
            _ if backend.is_half_closed => self.abort_exchange(cx, id, ProxyError::ClientGone),
            Some(_) => self.response_invalid(cx, id, ProxyError::Truncated),
            None => {
                let (has_started, was_reused) =
                    (backend.response.received_bytes > 0, backend.is_reused);
                let reported =
                    if backend.has_send_failed { ProxyError::UpstreamReset } else { error };
                if was_reused
                    && !has_started
                    && let Some(exchange) = self.exchanges.peek(id)
                    && let Some(endpoint) = self.served.get().find(&backend.target)
                {
                    let idle = exchange.attempt.started.since(backend.idle_since);
                    endpoint.shared.idle_time.learn(idle);
                }
                // A backend may close a connection that it takes for idle, or whose client is slow.
                if (!was_reused || has_started) && !self.is_client_late(id) {
                    self.attempts().blame(id, error);
                }
                if has_started || !self.retry(cx, id, RetryReason::ConnectionLost { was_reused }) {
                    self.abort_exchange(cx, id, reported);
                }
            }
        }
    }

    /// Handles a failed send to a backend. The backend may have responded already, so its bytes and
    /// its EOF are still awaited.
    pub(super) fn h1_backend_send_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &io::Error,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        backend.has_send_failed = true;
        // With the other error, EPIPE, an orderly EOF had come first.
        backend.is_reset |= error.kind() == io::ErrorKind::ConnectionReset;
        backend.out.send.settle(self.now.mono);
        backend.out.release(&mut self.io);

        match backend.state {
            State::Tunnel(id) if backend.has_ended => self.tunnel_backend_ended(cx, id, false),
            State::Tunnel(id) => {
                backend.is_reset |= !relay_end::follows_eof(error);
                self.resume_downstream(id);
            }
            State::Uploading(id) => _ = early_response::end_upload(self, cx, id),
            _ => {}
        }
    }

    pub(crate) fn h1_backend_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        match self.h1.backends.peek(key).map(|backend| backend.state) {
            Some(State::Idle | State::Closing) => self.close_idle_backend(cx, key),
            Some(State::Connecting(id)) => {
                self.h1_connect_failed(cx, key, id, ProxyError::ConnectTimeout)
            }
            _ => {} // the exchange has its own timer
        }
    }

    /// Carries out the verdict on an HTTP/1 backend connection after the attempt of exchange `id`.
    pub(crate) fn release_h1_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        verdict: Verdict,
    ) {
        let Some(mut backend) = self.h1.backends.take(key) else { return };
        if backend.is_connecting() {
            self.backends.handshakes.end(&backend.target);
        }
        let is_served = self.attempts().end_at(&backend.target);
        self.io.buffers.put(&mut backend.response.input);
        backend.response = ResponseState::default();

        let can_send = !backend.has_send_failed && !backend.is_half_closed;
        if !is_served || !can_send || backend.out.pending() > 0 || self.draining {
            return self.close_backend(cx, backend);
        }

        let now = self.now.mono;
        let period = |timeout| IdlePeriod { since: now, deadline: now.after(timeout) };
        match verdict {
            Verdict::Share(timeout) => self.add_idle_backend(cx, backend, period(timeout)),
            Verdict::KeepPrivate(timeout) => {
                let Some(client) = self.claim_connection(cx, id, key, &backend.target) else {
                    return self.close_backend(cx, backend);
                };
                backend.client = Some(client);
                self.park_backend(cx, backend, State::Idle, period(timeout));
            }
            Verdict::AwaitClose => {
                self.park_backend(cx, backend, State::Closing, period(CLOSE_TIMEOUT));
            }
            Verdict::AwaitScript | Verdict::HalfClose => {
                if verdict == Verdict::HalfClose {
                    cx.driver.shutdown_write(key);
                }
                let period = period(self.settings.response_timeout);
                self.park_backend(cx, backend, State::Closing, period);
            }
            Verdict::Reset => {
                cx.driver.reset(key);
                self.close_backend(cx, backend);
            }
            Verdict::Close => self.close_backend(cx, backend),
        }
    }

    /// Puts a connection into the shared pool, or closes it if there is no room.
    #[inline]
    pub(crate) fn add_idle_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        backend: Box<BackendConn>,
        idle: IdlePeriod,
    ) {
        let deadline = backend.reuse_deadline.map_or(idle.deadline, |it| it.min(idle.deadline));
        if backend.client.is_some() || self.draining || deadline <= idle.since {
            return self.close_backend(cx, backend);
        }
        let Some(latest) = self.backends.pool.put(backend.target.slot, backend.key, idle.since)
        else {
            return self.close_backend(cx, backend);
        };

        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
        let deadline = self.cached_room.idle_deadline(deadline.min(latest), self.now.mono);
        let idle = IdlePeriod { deadline, ..idle };
        self.park_backend(cx, backend, State::Idle, idle);
    }

    /// Keeps a connection without a request open, and watches for its end.
    #[inline]
    fn park_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut backend: Box<BackendConn>,
        state: State,
        idle: IdlePeriod,
    ) {
        backend.state = state;
        backend.idle_since = idle.since;
        if std::mem::take(&mut backend.is_paused) {
            cx.driver.resume(backend.key);
        }

        backend.timer.set(&mut self.io.wheel, backend.key, idle.deadline);
        self.h1.backends.put(backend);
    }

    /// Closes an idle connection that its backend has ended, and learns the backend's idle time.
    pub(super) fn idle_backend_ended<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(backend) = self.h1.backends.peek(key)
            && let Some(endpoint) = self.served.get().find(&backend.target)
        {
            endpoint.shared.idle_time.learn(self.now.mono.since(backend.idle_since));
        }

        self.close_idle_backend(cx, key);
    }

    pub(crate) fn close_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut backend: Box<BackendConn>,
    ) {
        backend.timer.disarm(&mut self.io.wheel);
        if let Some(client) = backend.client {
            self.backends.private.remove(client, backend.key);
        }
        if backend.needs_reset || backend.out.pending() > 0 {
            // The kernel would keep the unsent bytes for minutes.
            cx.driver.reset(backend.key);
        }
        backend.out.release(&mut self.io);
        cx.driver.close(backend.key);
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
    }

    pub(crate) fn close_idle_backend<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(backend) = self.h1.backends.take(key) {
            self.backends.pool.forget(backend.target.slot, key);
            self.close_backend(cx, backend);
        }
    }

    /// Closes the connections that only wait for their backend to close, when the shard drains.
    pub(crate) fn close_finished_backends<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let finished = self.h1.backends.iter().filter(|backend| backend.state == State::Closing);
        for key in finished.map(|backend| backend.key).collect::<Vec<_>>() {
            self.close_idle_backend(cx, key);
        }
    }

    /// Closes some idle connections to endpoints that have left the configuration.
    pub(crate) fn close_removed_backends<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..CLOSED_PER_TURN {
            let Some(&slot) = self.backends.removed.last() else { return };
            if let Some(key) = self.backends.pool.oldest(slot) {
                self.close_idle_backend(cx, key);
            } else {
                self.backends.pool.release(slot);
                self.backends.removed.pop();
            }
        }
    }

    /// Frees descriptors by closing some idle connections.
    pub fn make_room<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..CLOSED_FOR_ROOM {
            match self.backends.pool.any() {
                Some(key) => self.close_idle_backend(cx, key),
                None => self.drop_oldest_private(cx),
            }
        }
    }
}
