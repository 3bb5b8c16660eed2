//! Envoy's rate-limit service (`--rls`): gRPC calls that the proxy handles itself.
//!
//! A call is an exchange without a backend. This module receives the call and responds, and `check`
//! takes the tokens for its descriptors. A call that is too large gets OVER_LIMIT, because its size is up
//! to Envoy's client, and Envoy admits a request after an error.

mod check;
mod matching;
mod memory;
mod messages;

use base::time::Nanos;
use driver::Driver;
use http_codec::{Method, RequestHead};
use prost::Message;

use self::check::DescriptorCheck;
pub(super) use self::check::RlsCall;
pub(super) use self::matching::DescriptorTree;
pub(super) use self::memory::CallMemory;
use self::memory::SMALL_CALL_BYTES;
use self::messages::{HealthCheckRequest, HealthCheckResponse, PREFIX_BYTES, RateLimitRequest};
use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::{Downstream, Exchange, ExchangeId, Wait};
use super::grpc::GrpcStatus;
use super::policy::limits::{Buckets, LimitReply};
use super::responder::Responder;
use crate::Context;

/// The internal ID of the listener for Envoy's rate limit service API (`--rls`). It is above the
/// IDs that configured listeners use.
pub(super) const RLS_LISTENER: u16 = 60_000;

const SHOULD_RATE_LIMIT: &[u8] = b"/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH_CHECK: &[u8] = b"/grpc.health.v1.Health/Check";
/// The service names accepted in gRPC health checks. `ratelimit` is the name that Envoy's own
/// rate-limit server uses.
const SERVICES: [&str; 3] = ["", "envoy.service.ratelimit.v3.RateLimitService", "ratelimit"];
const NOT_FOUND_HEAD: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-type: application/grpc\r\n\
    grpc-status: 5\r\ngrpc-message: unknown service\r\n\r\n";
const RESPONSE_HEAD: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-type: application/grpc\r\n\r\n";

/// Maximum size of a request body: a message of gRPC's usual maximum size.
const MAX_REQUEST_BYTES: usize = PREFIX_BYTES + (4 << 20);
const MAX_DESCRIPTORS: usize = 64;
/// Maximum entries of all descriptors. A small call cannot have more.
const MAX_ENTRIES: usize = 32_768;
const CALL_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);

/// What a call needs next.
enum Request {
    /// The rest of its body.
    Incomplete,
    RateLimit(Box<RlsCall>),
    HealthCheck {
        is_known: bool,
    },
}

impl Exchange {
    /// Begins a request that has come to the `--rls` listener.
    pub(super) fn begin_rls_call(
        &mut self,
        bytes: &[u8],
        head: &RequestHead,
        now: Nanos,
    ) -> Result<(), ProxyError> {
        let is_call = self.request.head.is_grpc && head.method == Method::Post;
        let is_health_check = match head.target.path(bytes) {
            SHOULD_RATE_LIMIT if is_call => false,
            HEALTH_CHECK if is_call => true,
            _ => return Err(ProxyError::RlsMethod),
        };
        if self.request.is_complete {
            return Err(ProxyError::RlsMessage);
        }
        self.routing.wait = Some(Wait::RlsRequest { is_health_check });
        self.deadlines.request = now.after(CALL_TIMEOUT).min(self.deadlines.request);
        Ok(())
    }

    /// Decodes the request of an `--rls` call. `None` for other exchanges.
    #[inline]
    fn read_rls_request(&mut self, memory: &CallMemory) -> Result<Option<Request>, ProxyError> {
        let Some(Wait::RlsRequest { is_health_check }) = self.routing.wait else { return Ok(None) };
        let body = &mut self.request.early_body;
        self.request.body_bytes = body.data.len() as u64;

        if is_health_check && body.data.len() > SMALL_CALL_BYTES {
            return Err(ProxyError::BodyTooLarge);
        }
        if body.data.len() > SMALL_CALL_BYTES {
            let call = self.routing.rls_call.get_or_insert_with(RlsCall::new);
            call.account(body.data.len(), memory);

            // Envoy's timeout may not outlast the rest of the body.
            if call.is_rejected() {
                self.request.is_complete = body.has_ended;
                return Ok(self.routing.rls_call.take().map(Request::RateLimit));
            }
        }
        if !body.has_ended {
            return Ok(Some(Request::Incomplete));
        }
        self.request.is_complete = true;

        if is_health_check {
            let request: HealthCheckRequest =
                messages::from_body(&body.data).ok_or(ProxyError::RlsMessage)?;
            return Ok(Some(Request::HealthCheck {
                is_known: SERVICES.contains(&&*request.service),
            }));
        }

        let mut call = self.routing.rls_call.take().unwrap_or_else(RlsCall::new);
        call.decode(&mut body.data)?;
        Ok(Some(Request::RateLimit(call)))
    }
}

impl RlsCall {
    /// Accounts for the `bytes` of a large body so far, or rejects the call.
    #[cold]
    fn account(&mut self, bytes: usize, memory: &CallMemory) {
        // The earlier share must end first.
        self.memory = None;
        self.memory = memory.share(bytes).filter(|_| bytes <= MAX_REQUEST_BYTES);

        if self.memory.is_none() {
            self.reject();
        }
    }

    /// Decodes the complete `body`, and frees a large one.
    fn decode(&mut self, body: &mut Vec<u8>) -> Result<(), ProxyError> {
        // An empty descriptor or entry takes 24 times its size once it is decoded.
        let large_body = self.memory.is_some().then(|| std::mem::take(body));
        if let Some(body) = &large_body {
            let counts = messages::count(body).ok_or(ProxyError::RlsMessage)?;
            if counts.descriptors > MAX_DESCRIPTORS || counts.entries > MAX_ENTRIES {
                self.reject();
                return Ok(());
            }
        }

        let request: RateLimitRequest = messages::from_body(large_body.as_ref().unwrap_or(body))
            .ok_or(ProxyError::RlsMessage)?;
        match request.descriptors.len() {
            0..=MAX_DESCRIPTORS => self.request = request,
            _ => self.reject(),
        }
        Ok(())
    }
}

impl HttpProxy {
    /// Handles a chunk of a request body, and processes the call if that completes a request to the
    /// rate limit service (`--rls`).
    #[inline]
    pub(super) fn continue_rls_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let downstream = exchange.downstream;

        match exchange.read_rls_request(&self.rls_memory) {
            Ok(None) => {}
            Ok(Some(Request::Incomplete)) => self.client_writer().grant_credit(downstream),
            Ok(Some(Request::RateLimit(call))) => self.check_rls_call(cx.buckets(), id, call, None),
            Ok(Some(Request::HealthCheck { is_known })) => {
                let Some(responder) = self.responder(id) else { return };
                respond(responder, is_known.then_some(&HealthCheckResponse { is_serving: true }));
                self.finish_exchange(id);
            }
            Err(error) => self.respond_with_error(id, error),
        }
    }

    /// Checks the remaining descriptors of a call and responds, unless the call has to wait.
    /// `reply` is the limit decision that it last waited for.
    pub(super) fn check_rls_call(
        &mut self,
        buckets: Buckets<'_>,
        id: ExchangeId,
        call: Box<RlsCall>,
        reply: Option<Result<LimitReply, ProxyError>>,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let mut check = DescriptorCheck {
            exchange,
            served: self.served.get(),
            limit_checks: &mut self.limit_checks,
            observers: &mut self.observers,
            stats: &self.stats,
            shard: self.shard,
            now: self.now.mono,
        };
        if let Some(response) = check.run(buckets, id, call, reply)
            && let Some(responder) = self.responder(id)
        {
            respond(responder, Some(&response));
            self.finish_exchange(id);
        }
    }
}

/// Responds to a call with a message, or else with NOT_FOUND.
fn respond(Responder { exchange, client, .. }: Responder<'_>, message: Option<&impl Message>) {
    let Downstream::Stream(key, stream) = exchange.downstream else { return };
    let response = &mut exchange.response;
    let Some(body) = message.map(messages::to_body) else {
        (response.status, response.grpc_status) = (200, Some(GrpcStatus::NOT_FOUND));
        return client.h2.send_whole_response(client.io, (key, stream), NOT_FOUND_HEAD, 0);
    };
    (response.status, response.grpc_status) = (200, Some(GrpcStatus::OK));
    response.body_bytes = body.len() as u64;
    if let Some((codec, out)) = client.h2.writer(client.io, key, body.len()) {
        codec.send_response(out, stream, RESPONSE_HEAD, false);
        codec.send_data(out, stream, &body, false);
        codec.send_end(out, stream, b"grpc-status: 0\r\n");
    }
}
