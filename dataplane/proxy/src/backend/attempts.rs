//! Keeps count of a request's attempts: which endpoint is to blame, and whether another attempt is
//! allowed. `connect` opens the connections.

#![forbid(unsafe_code)]

use base::time::Nanos;
use driver::telemetry::ProxyStats;

use super::balancer::Balancer;
use super::connect::RetryReason;
use super::endpoint_failure::Failure;
use super::target::Target;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, Exchanges, Upstream};
use crate::grpc::GrpcStatus;
use crate::observe::request_id::Random;
use crate::state::Backends;
use crate::{ActiveConfig, HttpProxy, h1};

/// Maximum connection attempts per request. A retry policy allows additional attempts.
const MAX_CONNECTS: u8 = 3;
/// Maximum number of times that a request is resent after an HTTP/2 backend has refused its stream.
/// A backend that replaces its connections after a few requests can refuse the same one many times
/// under load.
const MAX_REJECTIONS: u8 = 32;

/// The attempts of a shard's requests, and the state of their endpoints.
pub(crate) struct Attempts<'a> {
    pub(super) exchanges: &'a mut Exchanges,
    pub(super) served: &'a ActiveConfig,
    pub(super) random: &'a mut Random,
    pub(super) now: Nanos,
    backends: &'a mut Backends,
    h1: &'a h1::Connections,
    stats: &'a ProxyStats,
}

impl HttpProxy {
    #[inline]
    pub(crate) fn attempts(&mut self) -> Attempts<'_> {
        Attempts {
            exchanges: &mut self.exchanges,
            served: self.served.get(),
            random: &mut self.random,
            now: self.now.mono,
            backends: &mut self.backends,
            h1: &self.h1,
            stats: &self.stats,
        }
    }
}

impl Attempts<'_> {
    #[inline]
    pub(super) fn begin(&mut self, id: ExchangeId, target: Target, upstream: Upstream) {
        self.backends.pool.begin(target.slot);
        let Some(exchange) = self.exchanges.get(id) else { return };
        let attempt = &mut exchange.attempt;
        (attempt.upstream, attempt.target, attempt.has_failed) =
            (Some(upstream), Some(target), None);
        attempt.count = attempt.count.saturating_add(1);
        attempt.started = self.now;
        exchange.deadlines.start_attempt(self.now);
    }

    /// Records the end of an attempt at `target`. Returns whether the endpoint is still configured.
    #[inline]
    pub(crate) fn end_at(&mut self, target: &Target) -> bool {
        self.backends.pool.end(target.slot);
        let is_served = self.served.find(target).is_some();
        if !is_served {
            self.backends.pool.release(target.slot);
        }
        is_served
    }

    /// Selects another endpoint after the latest attempt has failed to connect.
    pub(super) fn next_endpoint(&mut self, id: ExchangeId, error: ProxyError) -> Option<Target> {
        self.blame(id, error);
        let exchange = self.exchanges.peek(id).filter(|it| !it.is_health_check())?;
        let attempt = &exchange.attempt;
        let failed = attempt.target?;
        let retries = self.served.policy(&failed).and_then(|(it, _)| it.retry_attempts());
        let max_attempts = MAX_CONNECTS + retries.unwrap_or(0).min(100) as u8;
        if attempt.count - attempt.rejections >= max_attempts {
            return None;
        }
        let next = self.next_target(id, failed)?;
        self.stats.retries_connect.add(1);
        Some(next)
    }

    /// Returns whether a retry is allowed, and counts it if so. Unless its rule has
    /// `attempts: 0`, an idempotent request gets one retry after a lost connection, which is never
    /// charged to a retry budget.
    pub(super) fn take_retry(
        &mut self,
        id: ExchangeId,
        failed: &Target,
        reason: RetryReason,
    ) -> bool {
        // The client has probably given up, and retries would multiply the load of a slow backend.
        if self.exchanges.peek(id).is_none_or(|it| self.h1.is_half_close_forwarded(it)) {
            return false;
        }
        let Some(exchange) = self.exchanges.get(id) else { return false };
        if !exchange.attempt.replay.is_kept() || exchange.is_health_check() {
            return false;
        }
        if matches!(reason, RetryReason::ConnectionLost { .. }) && exchange.has_proxy_as_caller() {
            return false;
        }
        exchange.deadlines.last_progress = self.now;
        let of_rule = exchange.rule_retry().map(|retry| retry.attempts);
        let attempt = &mut exchange.attempt;
        if reason == RetryReason::Refused {
            let is_allowed = attempt.rejections < MAX_REJECTIONS;
            attempt.rejections += u8::from(is_allowed);
            return is_allowed;
        }
        let is_free = matches!(reason, RetryReason::ConnectionLost { .. })
            && attempt.retries == 0
            && of_rule != Some(0);
        let policy = self.served.policy(failed);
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

    /// Blames the endpoint for the failure of an exchange's latest attempt.
    pub(crate) fn blame(&mut self, id: ExchangeId, error: ProxyError) {
        let Some(exchange) = self.exchanges.get(id).filter(|it| !it.is_health_check()) else {
            return;
        };
        // A Unix socket only makes a connection wait while all workers of its server are busy.
        let is_busy = |target: Target| {
            target.is_fastcgi
                && matches!(target.address, driver::net::endpoint::EndpointAddress::Unix(_))
        };
        if error == ProxyError::ConnectTimeout && exchange.attempt.target.is_some_and(is_busy) {
            return;
        }
        exchange.attempt.has_failed = (error != ProxyError::NoPort).then_some(true);
        if let Some(target) = exchange.attempt.target.filter(|_| !exchange.attempt.is_exempt) {
            self.endpoint_failed(target, error.into());
        }
    }

    /// Counts a failure towards the ejection of an endpoint.
    pub(crate) fn endpoint_failed(&mut self, target: Target, failure: Failure) {
        let is_ejected = self.served.endpoint_failed(&target, failure, self.now);
        self.stats.ejections.add(is_ejected.into());
    }

    /// Records the outcome of an attempt whose response is complete.
    #[inline]
    pub(crate) fn complete(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.attempt.upstream = None;
        let (status, grpc_status) = (exchange.backend_status(), exchange.response.grpc_status);
        let is_error = status >= 500 || grpc_status.is_some_and(GrpcStatus::is_server_error);
        exchange.attempt.has_failed = Some(is_error);
        let Some(target) = exchange.attempt.target.filter(|_| !exchange.is_health_check()) else {
            return;
        };
        self.backends.pool.note_response(target.slot, is_error, self.now);
        match (status, grpc_status) {
            (502..=504, _) => self.endpoint_failed(target, Failure::Status(status)),
            (_, Some(status @ GrpcStatus::UNAVAILABLE)) => {
                self.endpoint_failed(target, Failure::GrpcStatus(status.code()))
            }
            _ => self.served.endpoint_succeeded(&target, exchange.deadlines.started),
        }
    }

    pub(super) fn balancer(&mut self) -> Balancer<'_> {
        self.backends.balancer(self.served, self.random, self.now)
    }
}

impl Exchange {
    /// Detects requests that may make a healthy HTTP/2 backend close the connection: WebSocket
    /// handshakes, which are switched to HTTP/1.1, and requests with a large head. Returns whether
    /// this is one, in which case its failure is not blamed on the endpoint.
    #[inline]
    pub(super) fn adapt_to_http2(&mut self, target: &mut Target, served: &ActiveConfig) -> bool {
        let head = &mut self.request.head;
        if head.wants_upgrade {
            head.wants_upgrade = head.is_websocket && !served.is_grpc_rule(target.rule);
            target.is_http2 = !head.wants_upgrade;
        }
        self.attempt.is_exempt = head.wants_upgrade || head.is_large;
        self.attempt.is_exempt
    }
}
