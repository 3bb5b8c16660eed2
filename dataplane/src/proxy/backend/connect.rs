//! Connects a request to its endpoint, and handles failover and retries.

use shards::time::Nanos;

use super::balancer::Balancer;
use super::dial::dial;
use super::endpoint_failure::Failure;
use super::target::Target;
use crate::driver::{ConnKey, Driver};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{ExchangeId, Upstream};
use crate::proxy::output::Output;
use crate::shard::{Context, Owner};
use crate::tls::UpstreamTls;

/// Maximum connection attempts per request. A retry policy allows additional attempts.
const MAX_CONNECTS: u8 = 3;
/// Maximum number of times that a request is resent after an HTTP/2 backend has refused its stream.
/// A backend that replaces its connections after a few requests can refuse the same one many times
/// under load.
const MAX_REJECTIONS: u8 = 32;

/// Why a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proxy) enum RetryReason {
    /// The connection or stream has ended before the response began.
    ConnectionLost { was_reused: bool },
    /// The response had a status that the retry policy names.
    Status,
    /// No endpoint has accepted a connection, and the rule has a retry policy.
    Unreachable,
    /// `timeouts.backendRequest` has expired.
    Timeout,
    /// An HTTP/2 backend says that it has not processed the request (RFC 9113 section 8.7).
    Refused,
}

impl HttpProxy {
    /// Starts a backend attempt at `target`, moving on to other endpoints as long as connecting
    /// fails immediately. `may_reuse` allows the use of an idle HTTP/1 connection.
    #[inline]
    pub(in crate::proxy) fn connect<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        mut target: Target,
        mut may_reuse: bool,
    ) -> Result<Upstream, ProxyError> {
        loop {
            let needs_own_connection = target.is_http2 && self.adapt_to_http2(id, &mut target);
            let upstream = if needs_own_connection && target.is_http2 {
                self.open_h2_backend(cx, target, Vec::new(), false).map(Upstream::Http2Pending)
            } else if target.is_http2 {
                self.h2_backend_for(cx, id, target).map(Upstream::Http2Pending)
            } else if may_reuse && let Some(key) = self.reuse_h1_backend(id, &target) {
                Ok(Upstream::Http1(key))
            } else {
                self.open_h1_backend(cx, id, target, Vec::new()).map(Upstream::Http1)
            };
            match upstream {
                Ok(upstream) => {
                    self.begin_attempt(id, target, upstream);
                    if let Upstream::Http1(key) = upstream {
                        self.limit_read_ahead(cx, id, key);
                    }
                    return Ok(upstream);
                }
                Err(error @ ProxyError::ConnectFailed) => {
                    let attempt = &mut self.exchanges.get(id).ok_or(error)?.attempt;
                    (attempt.count, attempt.target) =
                        (attempt.count.saturating_add(1), Some(target));
                    (target, may_reuse) = (self.next_endpoint(id, error).ok_or(error)?, true);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Detects requests that may make a healthy HTTP/2 backend close the connection: WebSocket
    /// handshakes, which are switched to HTTP/1.1, and requests with a large head. Returns whether
    /// this is one, in which case its failure is not blamed on the endpoint.
    #[inline]
    fn adapt_to_http2(&mut self, id: ExchangeId, target: &mut Target) -> bool {
        let Some(exchange) = self.exchanges.get(id) else { return false };
        let head = &mut exchange.request.head;
        if head.wants_upgrade {
            head.wants_upgrade = head.is_websocket && !self.served.get().is_grpc_rule(target.rule);
            target.is_http2 = !head.wants_upgrade;
        }
        exchange.attempt.is_exempt = head.wants_upgrade || head.is_large;
        exchange.attempt.is_exempt
    }

    #[inline]
    pub(super) fn begin_attempt(&mut self, id: ExchangeId, target: Target, upstream: Upstream) {
        self.backends.pool.begin(target.slot);
        let Some(exchange) = self.exchanges.get(id) else { return };
        let attempt = &mut exchange.attempt;
        (attempt.upstream, attempt.target, attempt.has_failed) =
            (Some(upstream), Some(target), None);
        attempt.count = attempt.count.saturating_add(1);
        attempt.started = self.now.mono;
        exchange.deadlines.start_attempt(self.now.mono);
    }

    /// Records the end of an attempt at `target`. Returns whether the endpoint is still configured.
    #[inline]
    pub(in crate::proxy) fn end_attempt_at(&mut self, target: &Target) -> bool {
        self.backends.pool.end(target.slot);
        let is_served = self.served.get().find(target).is_some();
        if !is_served {
            self.backends.pool.release(target.slot);
        }
        is_served
    }

    /// Starts connecting to a backend endpoint, and returns the connection with its output buffer.
    /// `preface` is sent first, in plaintext: before the TLS handshake, or without TLS as the start
    /// of that buffer.
    pub(in crate::proxy) fn dial_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        target: &Target,
        mut preface: Vec<u8>,
    ) -> Result<(ConnKey, Output), ProxyError> {
        let security = |tls: &UpstreamTls, to| {
            Some(tls.for_http(to, target.is_http2, std::mem::take(&mut preface)))
        };
        let key = dial(cx, self.served.get(), target, Owner::Http, security);
        if key == Err(ProxyError::NoDescriptor) {
            self.make_room(cx);
        }
        let key = key?;
        self.stats.dialled.add(1);
        self.stats.upstreams.set(self.stats.upstreams.get() + 1);
        if let Some(endpoint) = self.served.get().find(target) {
            self.backends.pool.hold(target.slot, &endpoint.shared, Some(cx.shard.id));
        }
        let mut out = Output::default();
        out.bytes = preface;
        Ok((key, out))
    }

    /// Selects another endpoint after the latest attempt has failed to connect.
    fn next_endpoint(&mut self, id: ExchangeId, error: ProxyError) -> Option<Target> {
        self.attempt_failed(id, error);
        let exchange = self.exchanges.peek(id).filter(|it| !it.is_health_check())?;
        let attempt = &exchange.attempt;
        let failed = attempt.target?;
        let retries = self.served.get().policy(&failed).and_then(|(it, _)| it.retry_attempts());
        let max_attempts = MAX_CONNECTS + retries.unwrap_or(0).min(100) as u8;
        if attempt.count - attempt.rejections >= max_attempts {
            return None;
        }
        let next = self.next_target(id, failed)?;
        self.stats.retries_connect.add(1);
        Some(next)
    }

    /// Fails over to another endpoint after a connect error, which is safe for any request because
    /// nothing has been sent. Returns the new upstream, unless the exchange is aborted or retried
    /// later.
    pub(in crate::proxy) fn fail_over<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) -> Option<Upstream> {
        let next = self.next_endpoint(id, error).ok_or(error);
        if next.is_err()
            && let Some(exchange) = self.exchanges.peek(id)
            && let (Some(retry), Some(failed)) = (exchange.rule_retry(), exchange.attempt.target)
            && let backoff = Nanos(retry.backoff_ns)
            && self.take_retry(id, &failed, RetryReason::Unreachable)
        {
            self.stats.retries_connect.add(1);
            self.back_off(cx, id, failed, backoff);
            return None;
        }
        let upstream = next.and_then(|next| self.connect(cx, id, next, true));
        match upstream {
            Ok(_) => self.arm_exchange(id),
            Err(error) => self.abort_exchange(cx, id, error),
        }
        upstream.ok()
    }

    /// Sends the request again, to another endpoint if there is one, and cancels the current
    /// attempt. HTTP/1 uses a new connection, since the whole backend may have died. Returns `false`
    /// if the request cannot or may not be retried.
    pub(in crate::proxy) fn retry<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        reason: RetryReason,
    ) -> bool {
        let Some(exchange) = self.exchanges.peek(id) else { return false };
        let (Some(failed), Some(old)) = (exchange.attempt.target, exchange.attempt.upstream) else {
            return false;
        };
        let backoff = exchange.rule_retry().map(|retry| Nanos(retry.backoff_ns));
        let has_policy = backoff.is_some()
            || self
                .served
                .get()
                .policy(&failed)
                .is_some_and(|(it, _)| it.retry_attempts().is_some());
        if !self.take_retry(id, &failed, reason) {
            return false;
        }
        let may_stay = has_policy || reason != RetryReason::ConnectionLost { was_reused: false };
        let other = self.next_target(id, failed).filter(|other| other.slot != failed.slot);
        let Some(target) = other.or(may_stay.then_some(failed)) else { return false };
        if let Some(backoff) = backoff.filter(|it| *it > Nanos(0) && reason != RetryReason::Refused)
        {
            self.back_off(cx, id, target, backoff);
        } else if self.connect(cx, id, target, false).is_ok() {
            self.cancel_upstream(cx, id, old);
            self.send_again(id);
        } else {
            return false;
        }
        let counter = match reason {
            RetryReason::ConnectionLost { .. } => &self.stats.retries_died,
            RetryReason::Status => &self.stats.retries_status,
            RetryReason::Unreachable => &self.stats.retries_connect,
            RetryReason::Timeout => &self.stats.retries_timeout,
            RetryReason::Refused => &self.stats.retries_refused,
        };
        counter.add(1);
        true
    }

    /// Sends the buffered request over the backend connection of a retry, and resumes reading from
    /// the client.
    pub(super) fn send_again(&mut self, id: ExchangeId) {
        self.replay_request(id);
        self.resume_downstream(id);
        self.arm_exchange(id);
    }

    /// Returns whether a retry is allowed, and counts it if so. Without a retry policy, an
    /// idempotent request gets one retry after a lost connection, which is never charged to a retry
    /// budget.
    fn take_retry(&mut self, id: ExchangeId, failed: &Target, reason: RetryReason) -> bool {
        // The client has probably given up, and retries would multiply the load of a slow backend.
        if self.is_half_close_forwarded(id) {
            return false;
        }
        let Some(exchange) = self.exchanges.get(id) else { return false };
        if !exchange.attempt.replay.is_kept() || exchange.is_health_check() {
            return false;
        }
        exchange.deadlines.last_progress = self.now.mono;
        let of_rule = exchange.rule_retry().map(|retry| retry.attempts);
        let attempt = &mut exchange.attempt;
        if reason == RetryReason::Refused {
            let is_allowed = attempt.rejections < MAX_REJECTIONS;
            attempt.rejections += u8::from(is_allowed);
            return is_allowed;
        }
        let is_free = matches!(reason, RetryReason::ConnectionLost { .. }) && attempt.retries == 0;
        let policy = self.served.get().policy(failed);
        let policy =
            policy.and_then(|(backend, breaker)| Some((backend.retry_attempts()?, breaker)));
        let max_retries = of_rule.or(policy.map(|(max, _)| max)).unwrap_or(0);
        let has_budget = || {
            let has_budget = policy.is_none_or(|(_, breaker)| breaker.retry_budget.withdraw());
            self.stats.retries_denied.add((!has_budget).into());
            has_budget
        };
        let is_allowed = exchange.request.head.is_idempotent
            && (is_free || attempt.retries < max_retries && has_budget());
        attempt.retries += u32::from(is_allowed);
        is_allowed
    }

    #[inline]
    pub(in crate::proxy) fn balancer(&mut self) -> Balancer<'_> {
        Balancer {
            served: self.served.get(),
            pool: &self.backends.pool,
            turns: &mut self.backends.turns,
            random: &mut self.random,
            now: self.now.mono,
        }
    }

    /// Blames the endpoint for the failure of an exchange's latest attempt.
    pub(in crate::proxy) fn attempt_failed(&mut self, id: ExchangeId, error: ProxyError) {
        let Some(exchange) = self.exchanges.get(id).filter(|it| !it.is_health_check()) else {
            return;
        };
        exchange.attempt.has_failed = Some(true);
        if let Some(target) = exchange.attempt.target.filter(|_| !exchange.attempt.is_exempt) {
            self.endpoint_failed(target, error.into());
        }
    }

    /// Counts a failure towards the ejection of an endpoint.
    pub(in crate::proxy) fn endpoint_failed(&mut self, target: Target, failure: Failure) {
        let is_ejected = self.served.get().endpoint_failed(&target, failure, self.now.mono);
        self.stats.ejections.add(is_ejected.into());
    }
}
