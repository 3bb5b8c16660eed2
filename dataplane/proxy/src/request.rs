//! The request path: opens the exchange, routes the request and writes it to a backend.

use std::rc::Rc;

use driver::Driver;
use http_codec::write::Address;
use http_codec::{Framing, HeadScan, KnownHeader, Method, RequestHead, Version};
use store::fault;

use super::backend::reuse::{Reuse, Scope};
use super::backend::share::SHARE_TIMEOUT;
use super::buffering::BodyBuffers;
use super::downstream::ClientWriter;
use super::error::ProxyError;
use super::exchange::{Deadlines, Downstream, ExchangeId, FOREVER, HeadInfo, Wait};
use super::h3::write_alt_svc;
use super::heavy::cost;
use super::input::{BodyData, Located};
use super::observe::request_id;
use super::peer::Peer;
use super::phases::{Incoming, Resume, Stop};
use super::policy::limit_headers;
use super::policy::limits::Buckets;
use super::rls::RLS_LISTENER;
use super::{HttpProxy, grpc, shortage};
use crate::Context;

/// Body bytes that are read and dropped after an early response, so that an HTTP/1 connection can
/// be reused. With more, the connection is closed.
pub(super) const MAX_DISCARD_BYTES: u64 = 64 << 10;

impl HttpProxy {
    /// Opens the exchange for a head that was just parsed from `bytes`.
    #[inline]
    pub(super) fn open_exchange(
        &mut self,
        (downstream, peer): (Downstream, Rc<Peer>),
        bytes: &[u8],
        head: &RequestHead,
        is_complete: bool,
    ) -> ExchangeId {
        self.stats.requests.add(1);
        base::spend(cost::REQUEST_NS);
        let fields = &self.scratch.fields;
        let (id, exchange) = self.exchanges.open(downstream, peer);
        let request = &mut exchange.request;
        (request.id, request.is_complete) = (self.random.id(), is_complete);
        request.head = HeadInfo {
            method: head.method,
            version: head.version,
            is_idempotent: is_idempotent(head.method),
            is_chunked: head.body == Framing::Chunked
                || head.version >= Version::Http2
                    && !is_complete
                    && fields.named(bytes, b"trailer").next().is_some(),
            is_grpc: head.version >= Version::Http2 && grpc::is_grpc(fields, bytes),
            wants_upgrade: head.upgrade.is_some_and(|upgrade| may_upgrade(upgrade.of(bytes))),
            is_websocket: head
                .upgrade
                .is_some_and(|it| it.of(bytes).eq_ignore_ascii_case(b"websocket")),
            is_large: head.len > LARGE_HEAD_BYTES,
            expects_continue: head.expects_continue,
            accepts_trailers: head.accepts_trailers,
            has_requested_body: false,
            buffered_len: None,
        };
        let client_id = fields.all(KnownHeader::XRequestId).next().map(|span| span.of(bytes));
        if let Some(client_id) = client_id.filter(|id| request_id::is_kept(id)) {
            request.client_id.extend_from_slice(client_id);
        }
        if head.names_fields && request.head.is_chunked {
            fields.connection_options(bytes, &mut request.hop_headers);
        }
        let timeout = request.head.is_grpc.then(|| fields.named(bytes, b"grpc-timeout").next());
        let timeout = timeout.flatten().and_then(|value| grpc::parse_timeout(value.of(bytes)));
        exchange.deadlines = Deadlines::new(
            self.now.mono,
            timeout.unwrap_or(FOREVER),
            self.settings.response_timeout,
        );
        if exchange.peer.is_trusted
            && let Some(ip) = self.served.get().trusted().client(bytes, fields)
        {
            (exchange.client_ip, exchange.client_address) = (ip, Address::of(ip));
        }
        if self.served.get().has_quic(exchange.peer.listener)
            && head.version != Version::Http3
            && exchange.peer.client_auth().is_none()
        {
            write_alt_svc(&mut exchange.response.extra_headers, bytes, head);
        }
        self.recorder().begin(id, bytes, head);
        id
    }

    /// Sends a request to its backend, responds to it, or holds it until it can continue.
    pub(super) fn route_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        source: Located<'_>,
        head: &RequestHead,
        resume: Resume,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (peer, bytes) = (exchange.peer.clone(), source.get(cx.driver));
        if peer.listener == RLS_LISTENER {
            return match exchange.begin_rls_call(bytes, head, self.now.mono) {
                Ok(()) => self.arm_exchange(id),
                Err(error) => self.respond_with_error(id, error),
            };
        }
        if matches!(resume, Resume::Start)
            && self.respond_for_acme(&Incoming { id, peer: &peer, bytes, head })
        {
            return;
        }
        let mut path = std::mem::take(&mut self.scratch.path);
        let incoming = Incoming { id, peer: &peer, bytes, head };
        let buckets = Buckets::new(cx.limiter, cx.partition, cx.shard);
        let next = self.run_phases(buckets, &incoming, &mut path, &resume);
        self.scratch.path = path;
        let destination = match next {
            Ok(destination) => destination,
            Err(stop) => return self.stop_request(id, &bytes[..head.len], stop),
        };
        let Some(exchange) = self.exchanges.get(id) else { return };
        let mut target = destination.target;
        let served = self.served.get();
        let edits = exchange.routing.filters.as_ref().map(|filters| &filters.state.request);
        let is_fastcgi = exchange.has_fastcgi_parameters();
        exchange.attempt.reuse = match is_fastcgi {
            true => Reuse::of_fastcgi(),
            false => Reuse::of_request(&self.scratch.fields, bytes, edits),
        };
        exchange.attempt.reuse.begin_attempt(target.reuse);
        exchange.deadlines.apply(served.rule_plans[target.rule.0 as usize].timeouts);
        if !(target.is_http2 || exchange.routing.has_borrowed || self.draining)
            && exchange.attempt.reuse.scope() == Scope::AnyClient
            && let Some(lender) = self.backends.lender(served, &target, self.shard, self.now.mono)
            && !self.backends.private.serves_client(exchange.downstream, &target)
        {
            exchange.routing.has_borrowed = true;
            let wait = self.backends.shares.request(id, target, lender);
            self.stop_request(id, &bytes[..head.len], Stop::Wait(wait));
            return self.exchanges.set_timer(id, self.now.mono.after(SHARE_TIMEOUT));
        }
        if peer.direction.is_some()
            && !target.is_http2
            && let waited = self.now.mono.since(exchange.deadlines.started)
            && let Some(pause) = self.backends.handshakes.pause(served, &target, waited)
            && !self.backends.pool.has(target.slot)
        {
            let wait = Wait::Delay(self.now.mono.after(pause));
            return self.stop_request(id, &bytes[..head.len], Stop::Wait(wait));
        }
        if !self.backends.private.is_empty() {
            self.prefer_authenticated_endpoint(id, &mut target);
        }
        match self.connect(cx, id, target, true) {
            Ok(_) => {}
            Err(ProxyError::BacklogFull) => {
                let stop = self.await_backlog(id).map_or_else(Stop::Fail, Stop::Wait);
                return self.stop_request(id, &source.get(cx.driver)[..head.len], stop);
            }
            Err(error) => return self.respond_with_error(id, error),
        }
        if is_fastcgi {
            self.add_connection_parameters(&*cx.driver, id);
        }
        if let Err(error) = self.write_request_head(id, source.get(cx.driver), head, &destination) {
            self.mirrors.head.clear();
            self.detach_upstream(cx, id);
            return self.respond_with_error(id, error);
        }
        if !self.mirrors.head.is_empty() {
            self.mirroring().begin(id, &target);
        }
        self.arm_exchange(id);
        self.fetch_sent(id);
    }

    /// Responds to a request that a phase has stopped, or suspends it with a copy of its head to
    /// resume from.
    fn stop_request(&mut self, id: ExchangeId, head: &[u8], stop: Stop) {
        let (Some(exchange), now) = (self.exchanges.get(id), self.now.mono) else { return };
        let wait = match stop {
            Stop::Fail(error) => return self.respond_with_error(id, error),
            Stop::Respond(status)
                if self.reroutes.follow_error((id, exchange), Ok(status), now) =>
            {
                return;
            }
            Stop::Respond(status) => return self.respond_locally(id, Ok(status)),
            Stop::Reroute if self.reroutes.follow_filter(id, exchange, now) => return,
            Stop::Reroute => return self.respond_with_error(id, ProxyError::NoFilter),
            Stop::Cached => return self.serve_cached(id),
            Stop::Subrequest(backend, timeout) => {
                let to = (backend, self.served.get().config.generation());
                let deadlines = Deadlines::new(now, timeout, FOREVER);
                self.subrequests.open(
                    (id, &mut self.exchanges),
                    to,
                    deadlines,
                    &mut self.io.buffers,
                );
                Wait::Subrequest
            }
            Stop::Wait(wait) => wait,
        };
        let Some(exchange) = self.exchanges.get(id) else { return };
        self.io.buffers.fill(&mut exchange.routing.held_head);
        exchange.routing.held_head.extend_from_slice(head);
        exchange.routing.wait = Some(wait);
        if exchange.is_buffering() {
            let mut client = ClientWriter {
                h1: &mut self.h1,
                h2: &mut self.h2,
                h3: &mut self.h3,
                io: &mut self.io,
            };
            BodyBuffers::request_body(exchange, &mut client);
        }
        self.arm_exchange(id);
    }

    /// Resumes routing a suspended request, if it is still waiting for the event `wait`.
    pub(super) fn resume_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        wait: Wait,
        resume: Resume,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.routing.wait.take_if(|it| *it == wait).is_none() {
            return;
        }
        if let (Some(call), Resume::LimitChecked(reply)) =
            (exchange.routing.rls_call.take(), resume)
        {
            return self.check_rls_call(cx.buckets(), id, call, Some(reply));
        }
        // Neither the client nor a backend is to blame for the wait.
        exchange.deadlines.last_progress = self.now.mono;
        exchange.restart_body_check(self.now.mono);
        let mut held = std::mem::take(&mut exchange.routing.held_head);
        let version = exchange.request.head.version;
        let generation = self.served.get().config.generation();
        if exchange.routing.matched.is_some_and(|(own, _)| own != generation) {
            // The request begins again with the rule of the new configuration, and keeps its holdings.
            limit_headers::retain_fields(&mut exchange.response.extra_headers);
            self.auth.restart(exchange, self.served.get(), &mut self.subrequests);
            self.filters.end(exchange, &mut self.cache, &mut self.io.buffers, self.now.mono);
        }
        if let Err(error) = shortage::admit_message(held.len()) {
            self.io.buffers.put(&mut held);
            self.respond_with_error(id, error);
            return self.resume_downstream(id);
        }

        match http_codec::request(
            &held,
            &mut HeadScan::default(),
            &self.profiles.members.head, // the wider limits, since the head has been admitted
            &mut self.scratch.fields,
        ) {
            Ok(Some(head)) => self.route_request(
                cx,
                id,
                Located::Memory(&held),
                &RequestHead { version, ..head },
                resume,
            ),
            // The limit for heads has been lowered meanwhile.
            _ => self.respond_with_error(
                id,
                ProxyError::Malformed(http_codec::ParseError::HeadTooLarge),
            ),
        }
        if let Some(exchange) = self.exchanges.get(id)
            && let Some(target) = exchange.attempt.upstream.and(exchange.attempt.target)
        {
            let is_fetching = exchange.is_claimed_fetch();
            exchange.holdings.release_unused(self.served.get(), &target, is_fetching);
        }
        self.io.buffers.put(&mut held);
        self.resume_downstream(id);
    }

    /// Forwards request body data. `is_last` lets HTTP/2 set END_STREAM on it;
    /// [`Self::forward_request_end`] must follow in any case.
    pub(super) fn forward_request_data(
        &mut self,
        id: ExchangeId,
        data: BodyData<'_>,
        is_last: bool,
    ) -> Result<(), ProxyError> {
        if let Some(copy) = self.exchanges.peek(id).and_then(|it| it.routing.mirror) {
            self.mirroring().push_data(copy, data.bytes);
        }
        let Some(exchange) = self.exchanges.get(id) else { return Ok(()) };
        exchange.keep_body_data(data.bytes);
        let (max_body_bytes, is_responding) =
            (exchange.max_body_bytes(&self.settings), exchange.stream().is_some());
        let (request, len) = (&mut exchange.request, data.bytes.len() as u64);
        request.body_bytes += len;
        if exchange.attempt.upstream.is_none() {
            request.discarded_bytes += len;
            exchange.deadlines.last_progress = self.now.mono;
            return if request.discarded_bytes > MAX_DISCARD_BYTES && !is_responding {
                Err(ProxyError::ClientGone)
            } else {
                Ok(())
            };
        }
        if request.body_bytes > max_body_bytes {
            return Err(ProxyError::BodyTooLarge);
        }
        if exchange.deadlines.client_has_sent(self.now.mono) {
            self.arm_exchange(id);
        }
        self.write_request_data(id, data, is_last);
        Ok(())
    }

    /// Ends the request's body. `trailers` is a valid trailer section, or empty.
    pub(super) fn forward_request_end(&mut self, id: ExchangeId, trailers: &[u8]) {
        if let Some(copy) = self.exchanges.get(id).and_then(|it| it.routing.mirror.take()) {
            self.mirroring().end(copy);
        }
        let Some(exchange) = self.exchanges.get(id) else { return };
        if !trailers.is_empty() {
            exchange.forbid_identity_trailers();
            exchange.keep_body_end(trailers);
        }
        exchange.request.is_complete = true;
        exchange.deadlines.client_has_sent(self.now.mono);
        if exchange.attempt.upstream.is_none() {
            return self.response_sent(id);
        }

        let is_answered = exchange.response.is_early;
        self.write_request_end(id, trailers);
        self.arm_exchange(id);
        if is_answered {
            self.resume_downstream(id);
        }
    }
}

/// Whether a method is idempotent (RFC 9110 section 9.2.2).
pub(super) fn is_idempotent(method: Method) -> bool {
    matches!(
        method,
        Method::Get | Method::Head | Method::Put | Method::Delete | Method::Options | Method::Trace
    ) || fault::is_active("repeats_post") && method == Method::Post
}

/// Size above which a request head counts as large. By default, nginx closes an HTTP/2 connection
/// on which one header exceeds 8 KiB.
const LARGE_HEAD_BYTES: usize = 8_000;

/// Whether an `Upgrade` offer may be forwarded. h2c may not, since its requests would bypass all
/// routes.
fn may_upgrade(offered: &[u8]) -> bool {
    let mut names = offered.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    !names.any(|name| name.eq_ignore_ascii_case(b"h2c"))
}
