//! One health check, as an exchange without a client. `health_checks` schedules them.
//!
//! A TCP check passes when it has connected, an HTTP check with a status from 200 to 399, and a
//! gRPC check when `grpc.health.v1.Health/Check` answers SERVING. Each uses a new connection.

use driver::Driver;
use driver::net::proxy_protocol;
use http_codec::Method;
use routing::config::HealthCheckView;

use super::endpoint_failure::Failure;
use super::health_checks::HealthChecks;
use super::target::Target;
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{Deadlines, Downstream, Exchange, ExchangeId, FOREVER, Upstream};
use crate::grpc::GrpcStatus;
use crate::peer::Peer;

/// A `HealthCheckResponse` with the status SERVING, after the prefix of a gRPC message.
const SERVING: [u8; 2] = [0x08, 0x01];
const GRPC_PREFIX_BYTES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckKind {
    Tcp,
    Http,
    /// A gRPC check, with the first bytes of the response body received so far.
    Grpc([u8; GRPC_PREFIX_BYTES + SERVING.len()]),
}

impl HttpProxy {
    /// Starts one health check. Its result goes to [`HealthChecks::report`].
    pub(super) fn begin_probe<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut target: Target,
    ) -> Result<(), ProxyError> {
        let (now, served) = (self.now.mono, self.served.get());
        let backend = served.config.backend(target.backend);
        let check = backend.health_check().ok_or(ProxyError::NoEndpoint)?;
        let kind = match check.target {
            _ if check.is_grpc => CheckKind::Grpc(Default::default()),
            "" => CheckKind::Tcp,
            _ => CheckKind::Http,
        };
        let mut preface = Vec::new();
        if let Some(announcement) = backend.announces() {
            proxy_protocol::write_local(&mut preface, announcement.into());
        }
        let (id, exchange) = self.exchanges.open(Downstream::HealthCheck(kind), Peer::none());
        exchange.deadlines =
            Deadlines { attempt_timeout: check.timeout, ..Deadlines::new(now, FOREVER, FOREVER) };
        exchange.request.is_complete = true;
        (exchange.request.head.method, exchange.request.head.is_grpc) =
            (Method::Get, check.is_grpc);
        let (replay, address) = (&mut exchange.attempt.replay, served.host_text(&target));
        replay.start(&mut self.io.buffers, |out| write_head(out, &check, address.get()));
        if check.is_grpc {
            replay.push_body(&mut self.io.buffers, &grpc_request(check.target));
            target.is_http2 = true;
        }
        let upstream = match target.is_http2 && kind != CheckKind::Tcp {
            true => {
                self.open_h2_backend(cx, target, preface, None, false).map(Upstream::Http2Pending)
            }
            false => self.open_h1_backend(cx, id, target, preface, None).map(Upstream::Http1),
        };
        let upstream = upstream.inspect_err(|_| self.exchanges.close(id, &mut self.io.buffers))?;
        self.attempts().begin(id, target, upstream);
        self.replay_request(id);
        self.arm_exchange(id);
        Ok(())
    }
}

impl HealthChecks {
    /// Handles a connection that has connected and flushed its output. A TCP check passes at this
    /// point.
    pub(crate) fn request_sent(&mut self, id: ExchangeId, exchange: &Exchange) {
        if exchange.downstream == Downstream::HealthCheck(CheckKind::Tcp) {
            self.report(id, Ok(()));
        }
    }

    pub(crate) fn head_received(&mut self, id: ExchangeId, kind: CheckKind, status: u16) {
        match (kind, status) {
            (CheckKind::Grpc(_), 200) => {}
            (CheckKind::Http, 200..400) => self.report(id, Ok(())),
            _ => self.report(id, Err(Failure::Status(status))),
        }
    }

    pub(crate) fn response_complete(&mut self, id: ExchangeId, exchange: &Exchange) {
        let Downstream::HealthCheck(CheckKind::Grpc(start)) = exchange.downstream else { return };
        let result = match exchange.response.grpc_status {
            Some(GrpcStatus::OK) if start.ends_with(&SERVING) => Ok(()),
            Some(GrpcStatus::OK) => Err(Failure::NotServing),
            Some(status) => Err(Failure::GrpcStatus(status.code())),
            None => Err(ProxyError::BadResponse.into()),
        };
        self.report(id, result);
    }
}

impl Exchange {
    /// Keeps the first bytes of the response to a gRPC health check.
    pub(crate) fn receive_check_data(&mut self, data: &[u8]) {
        if let Downstream::HealthCheck(CheckKind::Grpc(start)) = &mut self.downstream {
            let offset = self.response.body_bytes as usize - data.len();
            start.iter_mut().skip(offset).zip(data).for_each(|(kept, byte)| *kept = *byte);
        }
    }
}

/// Writes the request head of a health check. Writes nothing for a TCP check.
fn write_head(out: &mut Vec<u8>, check: &HealthCheckView<'_>, address: &[u8]) {
    let host = if check.host.is_empty() { address } else { check.host.as_bytes() };
    let (method, path, headers) = match check.target {
        _ if check.is_grpc => (
            "POST ",
            "/grpc.health.v1.Health/Check",
            "Content-Type: application/grpc\r\nTE: trailers",
        ),
        "" => return,
        path => ("GET ", path, "Connection: close"),
    };
    let agent = b"\r\nUser-Agent: corelane-health-check\r\n";
    for part in [
        method.as_bytes(),
        path.as_bytes(),
        b" HTTP/1.1\r\nHost: ",
        host,
        agent,
        headers.as_bytes(),
        b"\r\n\r\n",
    ] {
        out.extend_from_slice(part);
    }
}

/// A `HealthCheckRequest` as a gRPC message. The schema keeps `service` below 16,384 bytes.
fn grpc_request(service: &str) -> Vec<u8> {
    let field = match service.len() {
        0 => vec![],
        len @ 1..0x80 => vec![0x0a, len as u8],
        len => vec![0x0a, len as u8 | 0x80, (len >> 7) as u8],
    };
    let len = (field.len() + service.len()) as u32;
    [&[0][..], &len.to_be_bytes(), &field, service.as_bytes()].concat()
}
