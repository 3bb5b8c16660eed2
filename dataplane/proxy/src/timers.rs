//! Fires timers, and enforces the timeouts of exchanges.
//!
//! A timer is not re-armed when its deadline is postponed, so a steady stream of requests sets no
//! timers. The timer then fires early and is set again.

use base::time::Nanos;
use driver::Driver;
use http_codec::Version;

use super::HttpProxy;
use super::backend::connect::RetryReason;
use super::downstream::{ClientStatus, ClientWriter};
use super::error::ProxyError;
use super::exchange::upload_credit::UploadProgress;
use super::exchange::{Downstream, Exchange, ExchangeId, Upstream, Wait, Wakeup};
use super::phases::Resume;
use crate::{Context, h3};

/// How long a half-closed client of a gateway may read nothing. A sidecar allows `sendTimeout`.
pub(super) const HALF_CLOSED_SEND_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);
/// How long a gateway's tunnel may be silent after one side has ended and all data is delivered.
pub(super) const HALF_CLOSED_TUNNEL_TIMEOUT: Nanos = Nanos(60 * Nanos::SECOND.0);
/// How often the progress of blocked output is checked.
pub(super) const OUTPUT_CHECK_INTERVAL: Nanos = Nanos::SECOND;
/// The longest time between two checks of a client with an open request or unsent output.
pub(super) const MAX_CHECK_INTERVAL: Nanos = Nanos(10 * Nanos::SECOND.0);
/// The shortest time between two checks of the kernel's send queue, while a reset waits for it.
pub(super) const DRAIN_POLL_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);
/// Duration after which a backend connection attempt that the client abandons counts as a failure
/// of the endpoint.
pub(super) const SLOW_CONNECT: Nanos = Nanos(400 * Nanos::MILLISECOND.0);
/// Minimum number of body bytes that a client must send per `bodyTimeout`.
const MIN_BODY_BYTES: u64 = 5_000;
/// How long a backend has to react to `Expect: 100-continue`. Then the proxy asks for the body.
const CONTINUE_TIMEOUT: Nanos = Nanos::SECOND;
/// If a client pauses its upload for at least this long and the backend then closes the connection,
/// the backend is not counted as failed.
const LATE_CLIENT: Nanos = Nanos::SECOND;
/// Timers of each kind that fire in one event loop iteration. Each may close a connection, which
/// takes about 10 us.
const PER_TURN: usize = 16;

impl Exchange {
    /// Whether this is a gRPC call to an HTTP/2 backend, which may stay idle indefinitely.
    fn may_be_quiet(&self) -> bool {
        self.request.head.is_grpc && self.attempt.target.is_none_or(|target| target.is_http2)
    }

    /// Whether the proxy is waiting for the client to send more of the request body.
    #[inline]
    fn owes_body(&self, client: ClientStatus) -> bool {
        !client.is_paused && !self.may_be_quiet() && self.awaits_body()
    }

    /// When the proxy sends `100 Continue` itself, if the client waits for that of a backend.
    #[inline]
    fn continue_deadline(&self) -> Option<Nanos> {
        let is_awaited = self.request.head.expects_continue
            && self.request.head.version != Version::Http10
            && !self.request.is_complete
            && self.received_body_bytes() == 0
            && !self.response.has_continued
            && self.response.status == 0
            && self.attempt.upstream.is_some()
            && !self.is_waiting()
            && matches!(self.downstream, Downstream::Http1(_) | Downstream::Stream(..));

        is_awaited.then(|| self.attempt.started.after(CONTINUE_TIMEOUT))
    }

    /// When the rate of the upload must be checked next.
    fn body_deadline(&self, body_timeout: Option<Nanos>) -> Nanos {
        let since = self.deadlines.body_checked_at;
        match body_timeout {
            Some(timeout) => since.after(timeout),
            None => self.deadlines.upload_credit.deadline(since),
        }
    }

    /// Checks the upload against an explicit `bodyTimeout`, which applies to each request alone.
    fn misses_body_timeout(&mut self, timeout: Nanos, now: Nanos) -> bool {
        if now < self.body_deadline(Some(timeout)) {
            return false;
        }

        let new_bytes =
            self.received_body_bytes().saturating_sub(self.deadlines.body_checked_bytes);
        self.restart_body_check(now);

        new_bytes < MIN_BODY_BYTES
    }

    /// Checks the upload against the time that its connection has earned. `connection` is `None`
    /// for HTTP/1, where the request has the connection to itself.
    fn has_spent_upload_credit(&mut self, connection: Option<UploadProgress>, now: Nanos) -> bool {
        let at = self.deadlines.last_progress;
        let stream = UploadProgress { bytes: self.received_body_bytes(), at };

        let since = self.deadlines.body_checked_at;
        self.deadlines.upload_credit.update(since, stream, connection.unwrap_or(stream));

        self.body_deadline(None) <= now
    }

    /// When the backend counts as stalled.
    #[inline]
    fn idle_deadline(&self) -> Nanos {
        let timeout = if self.may_be_quiet() {
            super::exchange::FOREVER
        } else {
            self.deadlines.idle_timeout
        };
        self.deadlines.last_progress.after(timeout)
    }
}

impl HttpProxy {
    pub(super) fn fire_timers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        for _ in 0..PER_TURN {
            match self.exchanges.pop_due(now) {
                Some(Some(id)) => self.exchange_due(cx, id),
                Some(None) => {}
                None => break,
            }
        }
        if self.io.wheel.next_deadline().is_none_or(|next| next > now.0) {
            return;
        }
        let mut due = std::mem::take(&mut self.io.due);
        self.io.wheel.expire(now.0, PER_TURN, |key| due.push(key));
        for key in due.drain(..) {
            if let Some(client) = self.h1.clients.get(key) {
                if client.timer.has_expired(&mut self.io.wheel, key, now) {
                    self.h1_client_due(cx, key);
                }
            } else if let Some(backend) = self.h1.backends.get(key) {
                if backend.timer.has_expired(&mut self.io.wheel, key, now) {
                    self.h1_backend_due(cx, key);
                }
            } else if key.is_socketless() {
                h3::Clients::of(self).timer_fired(cx, key);
            } else {
                self.h2_timer_fired(cx, key);
            }
        }
        self.io.due = due;
    }

    /// Sets the exchange's timer to the first moment at which one of its timeouts can expire.
    #[inline]
    pub(super) fn arm_exchange(&mut self, id: ExchangeId) {
        let (now, client) = (self.now.mono, self.client_status(id));
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let deadlines = &exchange.deadlines;
        let mut at = if exchange.owes_body(client) {
            let timeout = self.profiles.of(&exchange.peer).body_timeout;
            exchange.body_deadline(timeout).min(now.after(MAX_CHECK_INTERVAL))
        } else if client.is_blocked {
            now.after(OUTPUT_CHECK_INTERVAL)
        } else {
            exchange.idle_deadline().min(now.after(MAX_CHECK_INTERVAL))
        };
        if !client.is_blocked && deadlines.awaiting_client_since.is_none() {
            at = at.min(deadlines.attempt);
        }
        if !client.is_blocked && client.is_half_closed {
            let last_activity = deadlines.last_progress.max(client.last_read);
            at = at.min(last_activity.after(self.h1.half_closed_timeout(exchange, &self.profiles)));
        }
        if let Some(
            Wait::Delay(until)
            | Wait::Backoff(until)
            | Wait::Body(until)
            | Wait::Commit(until)
            | Wait::Script(until),
        ) = exchange.routing.wait
        {
            at = at.min(until);
        }
        if let Some(deadline) = exchange.continue_deadline() {
            at = at.min(deadline);
        }
        self.exchanges.set_timer(id, at.min(deadlines.request));
    }

    /// Sends `100 Continue` if the backend ignores `Expect`, since both sides would wait otherwise.
    fn continue_if_due(&mut self, id: ExchangeId) {
        let now = self.now.mono;
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.continue_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }

        self.stats.answered_1xx.add(1);
        exchange.request.head.has_requested_body = true;
        exchange.response.has_continued = true;
        exchange.restart_body_check(now);
        exchange.await_client(now);

        let mut client =
            ClientWriter { h1: &mut self.h1, h2: &mut self.h2, h3: &mut self.h3, io: &mut self.io };
        client.write_continue(exchange.downstream);
    }

    /// Whether the client has kept the backend waiting for the body unusually long.
    pub(super) fn is_client_late(&self, id: ExchangeId) -> bool {
        self.exchanges.peek(id).is_some_and(|exchange| {
            exchange.owes_body(self.client_status(id))
                && exchange.deadlines.last_progress.after(LATE_CLIENT) <= self.now.mono
        })
    }

    fn exchange_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        match exchange.routing.wait {
            Some(wait @ Wait::SharedConnection(number)) => {
                let Some(target) = self.backends.shares.requested_target(number) else { return };
                self.stats.late_loans.add(1);
                return self.resume_request(cx, id, wait, Resume::Target(target));
            }
            Some(Wait::Delay(until)) if until <= self.now.mono => {
                return self.resumable.push(id, Wakeup::Delay(until));
            }
            Some(Wait::Commit(until)) if until <= self.now.mono => {
                let tasks = self.tasks.as_ref();
                let Some(deadline) = tasks.and_then(|it| it.extended_deadline(self.now.mono))
                else {
                    return self
                        .resumable
                        .push(id, Wakeup::Task(Err(ProxyError::TasksUnavailable)));
                };

                if let Some(exchange) = self.exchanges.get(id) {
                    exchange.routing.wait = Some(Wait::Commit(deadline));
                }
                return self.arm_exchange(id);
            }
            Some(Wait::Script(deadline)) if deadline <= self.now.mono => {
                return self.resumable.push(id, Wakeup::Script);
            }
            Some(Wait::Backoff(until)) if until <= self.now.mono => {
                return self.backoff_ended(cx, id);
            }
            Some(Wait::Body(until)) if until <= self.now.mono => {
                return self.abort_exchange(cx, id, ProxyError::SlowBody);
            }
            _ => {}
        }
        let is_tunnel = exchange.response.status == 101;
        if self.close_dead_peer(cx, id) {
            return;
        }
        if is_tunnel {
            // The client's connection has the tunnel's idle timer.
            return self.watch_undelivered_tunnel(cx.driver, id);
        }
        self.continue_if_due(id);
        self.poll_send_progress(cx, id);
        let client = self.client_status(id);
        let Some(error) = self.expired_timeout(id, client) else { return self.arm_exchange(id) };
        let Some(exchange) = self.exchanges.peek(id) else { return };
        if error == ProxyError::ClientGone
            && !client.is_blocked
            && self.h1.forward_half_close(cx.driver, id, exchange)
        {
            return self.arm_exchange(id);
        }
        let (now, deadlines, downstream) =
            (self.now.mono, &exchange.deadlines, exchange.downstream);
        let is_attempt_over = error == ProxyError::ResponseTimeout && deadlines.attempt <= now;
        let is_backend_slow = matches!(
            error,
            ProxyError::ResponseTimeout | ProxyError::RequestTimeout | ProxyError::Stalled
        );
        let is_client_at_fault = client.is_blocked
            || deadlines.awaiting_client_since.is_some()
            || deadlines.client <= now;
        let is_disk_slow =
            exchange.stream().is_some_and(|it| it.is_spooled() && it.backlog().is_full);
        if is_backend_slow
            && !is_client_at_fault
            && !is_disk_slow
            && exchange.attempt.upstream.is_some()
        {
            self.attempts().blame(id, error);
        }
        if is_attempt_over && self.retry(cx, id, RetryReason::Timeout) {
            return;
        }
        match downstream {
            Downstream::Http1(key) if error.status() == 0 => {
                self.close_h1_client(cx, key, Some(error))
            }
            _ => self.abort_exchange(cx, id, error),
        }
    }

    /// Polls the driver for the progress of a long send, which produces no event until it
    /// completes.
    fn poll_send_progress<D: Driver>(&mut self, cx: &Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if let Downstream::Http1(key) = exchange.downstream
            && let Some(client) = self.h1.clients.get(key)
        {
            client.out.send.look(cx.driver, key, self.now.mono);
        }
        if let Some(Upstream::Http1(key)) = exchange.attempt.upstream
            && let Some(backend) =
                self.h1.backends.get(key).filter(|it| it.out.send.in_flight() > 0)
        {
            let last_read = backend.out.send.look(cx.driver, key, self.now.mono);
            exchange.deadlines.last_progress = exchange.deadlines.last_progress.max(last_read);
        }
    }

    /// The error for the timeout that has expired, if any.
    fn expired_timeout(&mut self, id: ExchangeId, client: ClientStatus) -> Option<ProxyError> {
        let (now, exchange) = (self.now.mono, self.exchanges.get(id)?);
        let is_watched = client.is_half_closed && !client.is_blocked;
        let half_closed_timeout =
            is_watched.then(|| self.h1.half_closed_timeout(exchange, &self.profiles));
        let (deadlines, owes_body) = (&exchange.deadlines, exchange.owes_body(client));
        let last_activity = deadlines.last_progress.max(client.last_read);
        if half_closed_timeout.is_some_and(|timeout| last_activity.after(timeout) <= now) {
            return Some(ProxyError::ClientGone);
        }
        if deadlines.request <= now {
            return Some(if owes_body { ProxyError::SlowBody } else { ProxyError::RequestTimeout });
        }
        let late = if exchange.awaits_disk() {
            ProxyError::SpoolFull
        } else if exchange.response.status == 0 {
            ProxyError::ResponseTimeout
        } else {
            ProxyError::Stalled
        };
        if !client.is_blocked
            && deadlines.awaiting_client_since.is_none()
            && deadlines.attempt <= now
        {
            return Some(late);
        }
        if owes_body {
            let connection = match exchange.downstream {
                Downstream::Stream(key, _) => self.h2.uploads(key).or_else(|| self.h3.uploads(key)),
                _ => None,
            };
            let is_slow = match self.profiles.of(&exchange.peer).body_timeout {
                Some(timeout) => exchange.misses_body_timeout(timeout, now),
                None => exchange.has_spent_upload_credit(connection, now),
            };
            return is_slow.then_some(ProxyError::SlowBody);
        }
        let (deadline, error) = match (client.is_blocked, client.is_half_closed) {
            (true, true) if exchange.peer.direction.is_none() => {
                (client.last_read.after(HALF_CLOSED_SEND_TIMEOUT), ProxyError::ClientGone)
            }
            (true, _) => {
                let timeout = self.profiles.of(&exchange.peer).send_timeout;
                (client.last_read.after(timeout), ProxyError::SlowReader)
            }
            (false, _) => (exchange.idle_deadline(), late),
        };
        (deadline <= now).then_some(error)
    }
}
