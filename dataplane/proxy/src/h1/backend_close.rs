//! Releases HTTP/1 backend connections: returns them to the pool, or closes them on EOF or error.

use std::io;

use base::time::Nanos;
use driver::{ConnKey, Driver};
use store::fault;

use super::backend::{BackendConn, ResponseState, State};
use crate::Context;
use crate::HttpProxy;
use crate::backend::connect::RetryReason;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Upstream};
use crate::output::UnsentOutput;

/// Maximum number of idle connections to removed endpoints closed per event loop iteration. Each
/// takes about 10 us.
const CLOSED_PER_TURN: usize = 16;
/// Number of idle connections to close when file descriptors run out.
const CLOSED_FOR_ROOM: usize = 8;

impl HttpProxy {
    pub(super) fn h1_backend_reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &io::Error,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        // TLS delivers nothing after an invalid record or a missing close_notify.
        let is_final =
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof);
        match backend.state {
            State::Connecting(id) => {
                self.h1_connect_failed(cx, key, id, ProxyError::of_connect(error))
            }
            // The bytes before the reset are still read, once the client has caught up.
            State::Busy(_)
                if !is_final
                    && backend.response.body.is_some()
                    && (backend.is_paused || cx.driver.recv_pending(key) > 0) =>
            {
                backend.is_reset = true;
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
            State::Idle => return self.close_idle_backend(cx, key),
            State::Tunnel(id) => return self.tunnel_backend_ended(cx, id, is_orderly),
            State::Connecting(id) | State::Busy(id) => id,
        };
        match &backend.response.body {
            Some(body)
                if is_orderly
                    && (body.may_end() || fault::is_active("truncated_body_accepted")) =>
            {
                backend.response.keep_alive = None;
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
        if matches!(backend.state, State::Tunnel(_)) {
            self.h1_backend_ended(cx, key, ProxyError::UpstreamReset);
        }
    }

    pub(crate) fn h1_backend_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        match self.h1.backends.peek(key).map(|backend| backend.state) {
            Some(State::Idle) => self.close_idle_backend(cx, key),
            Some(State::Connecting(id)) => {
                self.h1_connect_failed(cx, key, id, ProxyError::ConnectTimeout)
            }
            _ => {} // the exchange has its own timer
        }
    }

    /// Returns an HTTP/1 backend connection to the pool after an attempt, or closes it. It is
    /// reused only if `is_clean` says that the request and the response ended normally.
    pub(crate) fn release_h1_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        is_clean: bool,
    ) {
        let Some(mut backend) = self.h1.backends.take(key) else { return };
        let is_served = self.attempts().end_at(&backend.target);
        self.io.buffers.put(&mut backend.response.input);
        let ResponseState { keep_alive, .. } = std::mem::take(&mut backend.response);
        let can_send = !backend.has_send_failed && !backend.is_half_closed;
        let is_reusable = is_clean && is_served && backend.out.pending() == 0 && can_send;
        match keep_alive {
            Some(idle_timeout) if is_reusable => self.add_idle_backend(cx, backend, idle_timeout),
            _ => self.close_backend(cx, backend),
        }
    }

    /// Puts a connection into the pool, or closes it if there is no room.
    #[inline]
    pub(crate) fn add_idle_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut backend: Box<BackendConn>,
        idle_timeout: Nanos,
    ) {
        if self.draining || !self.backends.pool.put(backend.target.slot, backend.key) {
            return self.close_backend(cx, backend);
        }
        backend.state = State::Idle;
        if std::mem::take(&mut backend.is_paused) {
            cx.driver.resume(backend.key);
        }
        backend.timer.set(&mut self.io.wheel, backend.key, self.now.mono.after(idle_timeout));
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
        self.h1.backends.put(backend);
    }

    pub(crate) fn close_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut backend: Box<BackendConn>,
    ) {
        backend.timer.disarm(&mut self.io.wheel);
        if backend.out.pending() > 0 {
            // The kernel would keep the unsent bytes for minutes.
            cx.driver.reset(backend.key);
        }
        backend.out.release(&mut self.io);
        cx.driver.close(backend.key);
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
    }

    pub(super) fn close_idle_backend<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(backend) = self.h1.backends.take(key) {
            self.backends.pool.forget(backend.target.slot, key);
            self.close_backend(cx, backend);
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
            let Some(key) = self.backends.pool.any() else { return };
            self.close_idle_backend(cx, key);
        }
    }
}
