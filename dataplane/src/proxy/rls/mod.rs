//! Envoy's rate-limit service (`--rls`): gRPC calls that the proxy handles itself.
//!
//! A call is an exchange without a backend. This module receives the call and responds, and `check`
//! takes the tokens for its descriptors.

mod check;
mod messages;

use prost::Message;
use shards::time::Nanos;

pub(super) use self::check::RlsCall;
use self::messages::{HealthCheckRequest, HealthCheckResponse, RateLimitRequest};
use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId, Wait};
use super::grpc::GrpcStatus;
use crate::driver::Driver;
use crate::http::{Method, RequestHead};
use crate::shard::Context;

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

/// Maximum size of an `--rls` request body. Below a stream's initial window, which is never
/// refilled for these calls.
const MAX_REQUEST_BYTES: usize = 60 << 10;
const MAX_DESCRIPTORS: usize = 64;
const CALL_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);

impl HttpProxy {
    /// Begins a request that has come to the `--rls` listener.
    pub(super) fn begin_rls_call(&mut self, id: ExchangeId, bytes: &[u8], head: &RequestHead) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let is_call = exchange.request.head.is_grpc && head.method == Method::Post;
        let is_health_check = match head.target.path(bytes) {
            SHOULD_RATE_LIMIT if is_call => false,
            HEALTH_CHECK if is_call => true,
            _ => return self.respond_with_error(id, ProxyError::RlsMethod),
        };
        if exchange.request.is_complete {
            return self.respond_with_error(id, ProxyError::RlsMessage);
        }
        exchange.routing.wait = Some(Wait::RlsRequest { is_health_check });
        let deadline = &mut exchange.deadlines.request;
        *deadline = self.now.mono.after(CALL_TIMEOUT).min(*deadline);
        self.arm_exchange(id);
    }

    /// Handles a chunk of a request body, and processes the call if that completes a request to the
    /// rate limit service (`--rls`).
    #[inline]
    pub(super) fn continue_rls_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let Some(Wait::RlsRequest { is_health_check }) = exchange.routing.wait else { return };
        let body = &exchange.request.early_body;
        exchange.request.body_bytes = body.data.len() as u64;
        if body.data.len() > MAX_REQUEST_BYTES {
            return self.respond_with_error(id, ProxyError::BodyTooLarge);
        }
        if !body.has_ended {
            return;
        }
        exchange.request.is_complete = true;
        if is_health_check {
            return match messages::from_body::<HealthCheckRequest>(&body.data) {
                Some(request) if SERVICES.contains(&request.service.as_str()) => {
                    self.respond_to_rls_call(id, &HealthCheckResponse { is_serving: true })
                }
                Some(_) => self.respond_not_found(id),
                None => self.respond_with_error(id, ProxyError::RlsMessage),
            };
        }
        match messages::from_body::<RateLimitRequest>(&body.data) {
            Some(request) if request.descriptors.len() <= MAX_DESCRIPTORS => {
                self.check_descriptors(cx.shard, id, RlsCall::new(request), None)
            }
            _ => self.respond_with_error(id, ProxyError::RlsMessage),
        }
    }

    fn respond_not_found(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let response = &mut exchange.response;
        (response.status, response.grpc_status) = (200, Some(GrpcStatus::NOT_FOUND));
        if let Downstream::Http2(key, stream) = exchange.downstream {
            self.h2.send_whole_response(&mut self.io, (key, stream), NOT_FOUND_HEAD, 0);
        }
        self.finish_exchange(id);
    }

    fn respond_to_rls_call(&mut self, id: ExchangeId, message: &impl Message) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (body, response) = (messages::to_body(message), &mut exchange.response);
        (response.status, response.grpc_status) = (200, Some(GrpcStatus::OK));
        response.body_bytes = body.len() as u64;
        if let Downstream::Http2(key, stream) = exchange.downstream
            && let Some((codec, out)) = self.h2.writer(&mut self.io, key, body.len())
        {
            codec.send_response(out, stream, RESPONSE_HEAD, false);
            codec.send_data(out, stream, &body, false);
            codec.send_end(out, stream, b"grpc-status: 0\r\n");
        }
        self.finish_exchange(id);
    }
}
