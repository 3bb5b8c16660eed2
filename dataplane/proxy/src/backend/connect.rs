//! Connects a request to its endpoint, and handles failover and retries.

use std::net::IpAddr;

use base::time::Nanos;
use driver::tls::UpstreamTls;
use driver::{ConnKey, Driver, Owner};
use host_info::descriptors;

use super::dial::{dial, dial_as};
use super::target::Target;
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Upstream};
use crate::output::Output;

/// Why a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryReason {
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
    pub(crate) fn connect<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        mut target: Target,
        mut may_reuse: bool,
    ) -> Result<Upstream, ProxyError> {
        loop {
            match self.acquire(cx, id, &mut target, may_reuse) {
                Ok(upstream) => {
                    self.attempts().begin(id, target, upstream);
                    if let Upstream::Http1(key) = upstream {
                        self.limit_read_ahead(cx, id, key);
                    }
                    return Ok(upstream);
                }
                Err(error @ (ProxyError::ConnectFailed | ProxyError::NoPort)) => {
                    let attempt = &mut self.exchanges.get(id).ok_or(error)?.attempt;
                    (attempt.count, attempt.target) =
                        (attempt.count.saturating_add(1), Some(target));
                    (target, may_reuse) =
                        (self.attempts().next_endpoint(id, error).ok_or(error)?, true);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts connecting to a backend endpoint, and returns the connection with its output buffer.
    /// `preface` is sent first, in plaintext: before the TLS handshake, or without TLS as the start
    /// of that buffer. `caller` is the source address, if a sidecar's program must see its caller's.
    pub(crate) fn dial_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        target: &Target,
        mut preface: Vec<u8>,
        caller: Option<IpAddr>,
    ) -> Result<(ConnKey, Output), ProxyError> {
        if descriptors::is_scarce() {
            self.share_last_descriptors(cx, target)?;
        }
        if base::room::is_exhausted() {
            return Err(ProxyError::NoMemory);
        }

        let security = |tls: &UpstreamTls, to| {
            Some(tls.for_http(to, target.is_http2, std::mem::take(&mut preface)))
        };
        let key = match caller {
            Some(caller) => dial_as(cx, caller, target, Owner::Http),
            None => dial(cx, self.served.get(), target, Owner::Http, security),
        };
        if key == Err(ProxyError::NoDescriptor) {
            self.make_room(cx);
        }
        let key = key?;
        self.stats.dialled.add(1);
        self.stats.upstreams.set(self.stats.upstreams.get() + 1);
        if let Some(endpoint) = self.served.get().find(target) {
            self.backends.pool.hold(target.slot, &endpoint.shared, Some(cx.shard));
            self.backends.pool.publish_requests(target.slot);
        }
        let mut out = Output::default();
        out.bytes = preface;
        Ok((key, out))
    }

    /// Closes idle connections, and refuses a Service that holds too much if that does not help.
    #[cold]
    fn share_last_descriptors<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        target: &Target,
    ) -> Result<(), ProxyError> {
        self.make_room(cx);

        let total = self.admission.descriptors;
        let is_blamed =
            self.backends.scarcity.blames(self.served.get(), target, total, self.now.mono);
        if is_blamed && descriptors::is_scarce() { Err(ProxyError::NoDescriptor) } else { Ok(()) }
    }

    /// Fails over to another endpoint after a connect error, which is safe for any request because
    /// nothing has been sent. Returns the new upstream, unless the exchange is aborted or retried
    /// later.
    pub(crate) fn fail_over<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) -> Option<Upstream> {
        let next = self.attempts().next_endpoint(id, error).ok_or(error);
        if next.is_err()
            && let Some(exchange) = self.exchanges.peek(id)
            && let (Some(retry), Some(failed)) = (exchange.rule_retry(), exchange.attempt.target)
            && let backoff = Nanos(retry.backoff_ns)
            && self.attempts().take_retry(id, &failed, RetryReason::Unreachable)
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
    pub(crate) fn retry<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        reason: RetryReason,
    ) -> bool {
        let Some(exchange) = self.exchanges.peek(id) else { return false };
        let (Some(failed), Some(old)) = (exchange.attempt.target, exchange.attempt.upstream) else {
            return false;
        };
        let reuse = exchange.attempt.reuse;
        let backoff = exchange.rule_retry().map(|retry| Nanos(retry.backoff_ns));
        let has_policy = backoff.is_some()
            || self
                .served
                .get()
                .policy(&failed)
                .is_some_and(|(it, _)| it.retry_attempts().is_some());
        if !self.attempts().take_retry(id, &failed, reason) {
            return false;
        }
        let may_stay = has_policy || reason != RetryReason::ConnectionLost { was_reused: false };
        let other =
            self.attempts().next_target(id, failed).filter(|other| other.slot != failed.slot);
        let Some(target) = other.or(may_stay.then_some(failed)) else { return false };
        if let Some(backoff) = backoff.filter(|it| *it > Nanos(0) && reason != RetryReason::Refused)
        {
            self.back_off(cx, id, target, backoff);
        } else if self.connect(cx, id, target, false).is_ok() {
            self.cancel_upstream(cx, id, old);
            self.send_again(id);
        } else {
            // The old connection's response may still be forwarded.
            if let Some(exchange) = self.exchanges.get(id) {
                exchange.attempt.reuse = reuse;
            }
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
}
