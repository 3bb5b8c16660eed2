//! One request and its response, independent of the HTTP version on either side.
//!
//! Holds state only. Connections refer to an exchange by its [`ExchangeId`], and the exchange
//! refers to them by [`Downstream`] and [`Upstream`].

mod deadlines;
mod replay;
mod resume_queue;
mod slab;
pub(crate) mod upload_credit;

use std::net::IpAddr;
use std::rc::Rc;

use base::time::Nanos;
use routing::config::filters::RuleRetry;
use routing::config::{ProxySettings, RuleId};

pub(super) use deadlines::{Deadlines, FOREVER, RuleTimeouts};
pub(super) use replay::Replay;
pub(super) use resume_queue::{ResumeQueue, Wakeup};
pub(super) use slab::{ExchangeId, Exchanges};

use driver::ConnKey;
use http_codec::h2::StreamId;
use http_codec::write::Address;
use http_codec::{Method, ParseError, Version};

use super::auth::Authentication;
use super::backend::probe::CheckKind;
use super::backend::reuse::Reuse;
use super::backend::target::Target;
use super::buffers::Buffers;
use super::error::ProxyError;
use super::filter::Filtering;
use super::grpc::GrpcStatus;
use super::holdings::Holdings;
use super::observe::record::Record;
use super::observe::request_id::RequestId;
use super::peer::Peer;
use super::reroute::Rerouting;
use super::revocation::AdmittedRequest;
use super::rls::RlsCall;
use super::spool::SpooledUpload;

/// Where the request comes from and the response goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Downstream {
    Http1(ConnKey),
    /// One stream of a multiplexed client connection: HTTP/3 if the key is socketless, else HTTP/2.
    Stream(ConnKey, StreamId),
    HealthCheck(CheckKind),
    /// The copy of a mirrored request. Its response is dropped.
    Mirror,
    /// A subrequest that the proxy makes on behalf of the given exchange, which waits for it to
    /// complete.
    Subrequest(ExchangeId),
    /// A backend request that is detached from its client. Its response is written into the
    /// response cache.
    CacheFill,
}

/// The connection that carries the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upstream {
    Http1(ConnKey),
    /// An HTTP/2 backend connection on which the request has no stream yet, for example because the
    /// backend's SETTINGS have not arrived.
    Http2Pending(ConnKey),
    Http2(ConnKey, StreamId),
}

#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) downstream: Downstream,
    pub(super) peer: Rc<Peer>,
    /// The client's IP address: the TCP peer, or the address that a trusted proxy has forwarded.
    pub(super) client_ip: IpAddr,
    pub(super) client_address: Address,
    pub(super) request: Request,
    pub(super) routing: Routing,
    pub(super) admitted: AdmittedRequest,
    pub(super) holdings: Holdings,
    pub(super) attempt: Attempt,
    pub(super) response: Response,
    pub(super) deadlines: Deadlines,
    pub(super) record: Record,
}

#[derive(Debug, Default)]
pub(super) struct Request {
    pub(super) id: RequestId,
    /// The `X-Request-Id` that the client sent, if it is valid.
    pub(super) client_id: Vec<u8>,
    pub(super) head: HeadInfo,
    pub(super) body_bytes: u64,
    /// Body bytes that arrived after the response and were dropped.
    pub(super) discarded_bytes: u64,
    /// Whether the whole request body has been forwarded.
    pub(super) is_complete: bool,
    /// The headers that `Connection` names, which must not be forwarded as trailers either.
    pub(super) hop_headers: Vec<u8>,
    pub(super) early_body: EarlyBody,
    /// Whether WINDOW_UPDATE frames to an HTTP/2 client are withheld until the backend catches up.
    pub(super) is_credit_withheld: bool,
}

/// The properties of a request's head that are needed after it is forwarded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeadInfo {
    pub(super) method: Method,
    pub(super) version: Version,
    pub(super) is_idempotent: bool,
    /// Whether the body needs chunked encoding in HTTP/1.1: it has no Content-Length, or announces
    /// trailers.
    pub(super) is_chunked: bool,
    pub(super) is_grpc: bool,
    pub(super) wants_upgrade: bool,
    pub(super) is_websocket: bool,
    /// Whether the head may exceed the header limits of common HTTP/2 backends.
    pub(super) is_large: bool,
    pub(super) expects_continue: bool,
    pub(super) accepts_trailers: bool,
    /// Whether the proxy has asked for the body itself, so that no backend must.
    pub(super) has_requested_body: bool,
    /// The length of a chunked body that was read whole, and is sent with `Content-Length`.
    pub(super) buffered_len: Option<u64>,
}

/// The part of an HTTP/2 request body that arrived before the request could be forwarded. The
/// stream's flow-control window bounds it. For an HTTP/1 client, such bytes stay in the
/// connection's input buffer instead, unless its rule buffers bodies.
#[derive(Debug, Default)]
pub(super) struct EarlyBody {
    pub(super) data: Vec<u8>,
    /// Takes the place of `data` for a long body of a rule that spools requests.
    pub(super) spooled: Option<Box<SpooledUpload>>,
    pub(super) trailers: Vec<u8>,
    /// Whether `data` reaches to the end of the body. Never set while the body is spooled.
    pub(super) has_ended: bool,
}

impl EarlyBody {
    /// Appends `data`. `trailers` is `Some`, possibly empty, if the body ends here.
    pub(super) fn push(&mut self, buffers: &mut Buffers, data: &[u8], trailers: Option<&[u8]>) {
        if let Some(upload) = &mut self.spooled {
            upload.push(buffers, data, trailers.is_some());
        } else {
            buffers.fill(&mut self.data);
            self.data.extend_from_slice(data);
            self.has_ended = trailers.is_some();
        }
        self.trailers.extend_from_slice(trailers.unwrap_or_default());
    }

    /// Whether data or the body's end have yet to be forwarded.
    #[inline]
    pub(super) fn is_pending(&self) -> bool {
        self.holds_end() || !self.data.is_empty()
    }

    /// Whether the body's end has arrived, and has yet to be forwarded.
    #[inline]
    pub(super) fn holds_end(&self) -> bool {
        self.has_ended || self.spooled.as_ref().is_some_and(|upload| upload.holds_end())
    }

    /// The number of bytes that have yet to be forwarded.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.data.len() as u64 + self.spooled.as_ref().map_or(0, |upload| upload.unread())
    }
}

/// A request's progress through routing, rate limits and filters.
#[derive(Debug, Default)]
pub(super) struct Routing {
    /// The version (generation) of the configuration, and the rule in it that matched the request.
    pub(super) matched: Option<(u64, RuleId)>,
    pub(super) auth: Option<Box<Authentication>>,
    pub(super) filters: Option<Box<Filtering>>,
    pub(super) reroute: Option<Box<Rerouting>>,
    /// The cached URL that a successful response to this unsafe request invalidates.
    pub(super) invalidation: Option<Box<super::cache::Invalidation>>,
    /// The event that the request waits for. Its head is in `held_head` meanwhile.
    pub(super) wait: Option<Wait>,
    pub(super) held_head: Vec<u8>,
    /// Whether another shard has already been asked for an idle backend connection for this
    /// request.
    pub(super) has_borrowed: bool,
    /// The exchange of the mirrored request, while it collects the request body.
    pub(super) mirror: Option<ExchangeId>,
    /// The state of a call to Envoy's rate limit service API (`--rls`) while it waits for a limit
    /// check, or for the rest of a large body.
    pub(super) rls_call: Option<Box<RlsCall>>,
}

/// Why a request is suspended. A new cause needs an arm in `resuming::will_be_woken`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Waiting for a decision from the shard that owns the rate limit bucket.
    LimitCheck,
    /// Waiting for a permit of a Service that has reached `maxParallelRequests`.
    ServiceQueue,
    /// Waiting for an idle connection from another shard. Holds the sequence number of that
    /// request.
    SharedConnection(u32),
    /// Waiting for a filter's delay to end.
    Delay(Nanos),
    /// Waiting for a file thread to look up a file.
    FileLookup,
    /// Waiting for a thread to verify a token or a password.
    Verification,
    /// Waiting for the end of a subrequest to a forward authentication service.
    Subrequest,
    /// Waiting for the shard that owns the URL's cache entries, or for another request's response.
    Cache,
    /// Waiting for the client's body, which must arrive by this time.
    Body(Nanos),
    /// Waiting to be resumed, after the body has ended or has reached a limit.
    Buffered,
    /// Waiting for the commit of the task that an Enqueue filter has submitted, until this time.
    Commit(Nanos),
    /// Waiting for the planned step to the next rule. The head is not in `held_head` yet.
    Reroute,
    /// Waiting for the retry backoff to end. Meanwhile the request is kept in the retry buffer, not
    /// in `held_head`.
    Backoff(Nanos),
    /// Waiting for the rest of the gRPC request message of a call to `--rls`.
    RlsRequest { is_health_check: bool },
    /// Waiting for the script of a Lua filter, which must end by this time.
    Script(Nanos),
}

/// The latest attempt to get a response from a backend.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    pub(super) upstream: Option<Upstream>,
    pub(super) target: Option<Target>,
    /// When the attempt began.
    pub(super) started: Nanos,
    /// When the request last got an established connection. Earlier than `started` while the
    /// attempt is connecting.
    pub(super) connected: Nanos,
    /// Number of attempts so far, including failed connection attempts.
    pub(super) count: u8,
    /// How often the request was sent again after a backend may have processed it.
    pub(super) retries: u32,
    /// How often an HTTP/2 backend refused the request without processing it.
    pub(super) rejections: u8,
    /// Whether no further retry is possible, so that the response is forwarded even if the retry
    /// policy lists its status.
    pub(super) is_final: bool,
    /// Whether the circuit breaker counts the attempt as a failure. `None` if the backend is not to
    /// blame.
    pub(super) has_failed: Option<bool>,
    /// Whether the request itself may make a healthy backend fail, as one with a very large head
    /// can. Its failure then counts against neither the endpoint nor the circuit breaker.
    pub(super) is_exempt: bool,
    /// The reason for a retry that the destination's sidecar has reported, if its application has
    /// refused or lost the connection.
    pub(super) unreached: Option<super::backend::connect::RetryReason>,
    pub(super) reuse: Reuse,
    pub(super) replay: Replay,
}

#[derive(Debug, Default)]
pub(super) struct Response {
    /// The status sent to the client, or 0 until the final response head has been sent.
    pub(super) status: u16,
    pub(super) grpc_status: Option<GrpcStatus>,
    pub(super) body_bytes: u64,
    /// When the backend's final head arrived.
    pub(super) head_received: Option<Nanos>,
    pub(super) interim_count: u16,
    /// Whether the response is complete, while the request body is still being forwarded.
    pub(super) is_early: bool,
    /// Whether the backend has sent `100 Continue`.
    pub(super) has_continued: bool,
    /// Additional response header lines, added by rate limits, CORS and redirects.
    pub(super) extra_headers: Vec<u8>,
    /// The headers that `Connection` names, which must not be forwarded as trailers either.
    pub(super) hop_headers: Vec<u8>,
    /// Why the proxy responded itself or aborted the response.
    pub(super) error: Option<ProxyError>,
    /// Why the backend's head could not be parsed.
    pub(super) parse_error: Option<ParseError>,
}

impl Exchange {
    fn new(downstream: Downstream, peer: Rc<Peer>) -> Self {
        Self {
            downstream,
            client_ip: peer.ip,
            client_address: peer.address,
            peer,
            request: Request::default(),
            routing: Routing::default(),
            admitted: AdmittedRequest::default(),
            holdings: Holdings::default(),
            attempt: Attempt::default(),
            response: Response::default(),
            deadlines: Deadlines::default(),
            record: Record::default(),
        }
    }

    /// Reuses this entry for a new exchange, keeping the allocations of short strings.
    #[inline]
    fn reopen(&mut self, new_downstream: Downstream, new_peer: Rc<Peer>) {
        // Resetting in place avoids copying the holdings, which `release` has already emptied. The
        // pattern is exhaustive, so that no new field can keep the previous request's value.
        let Self {
            downstream,
            client_ip,
            client_address,
            peer,
            request,
            routing,
            admitted: _,
            holdings: _,
            attempt,
            response,
            deadlines,
            record,
        } = self;

        *downstream = new_downstream;
        *client_ip = new_peer.ip;
        *client_address = new_peer.address;
        *peer = new_peer;

        let mut client_id = std::mem::take(&mut request.client_id);
        client_id.clear();
        *request = Request { client_id, ..Request::default() };

        let mut extra_headers = std::mem::take(&mut response.extra_headers);
        extra_headers.clear();
        *response = Response { extra_headers, ..Response::default() };

        *routing = Routing::default();
        *attempt = Attempt::default();
        *deadlines = Deadlines::default();
        *record = Record::default();
    }

    /// Releases the buffers, permits and reservations that the exchange holds.
    #[inline]
    fn release(&mut self, buffers: &mut Buffers) {
        self.record.release(buffers);
        self.attempt.replay.discard(buffers);
        buffers.put(&mut self.routing.held_head);
        self.admitted.release();
        buffers.put(&mut self.request.early_body.data);
        buffers.put(&mut self.request.early_body.trailers);
        self.request.early_body.spooled = None;
        (self.routing.filters, self.routing.invalidation) = (None, None);
        self.routing.rls_call = None;
        self.holdings.release();
    }

    /// The retry policy of the request's rule.
    #[inline]
    pub(super) fn rule_retry(&self) -> Option<&RuleRetry> {
        self.routing.filters.as_ref()?.plan.retry.as_ref()
    }

    #[inline]
    pub(super) fn max_body_bytes(&self, settings: &ProxySettings) -> u64 {
        let options = self.routing.filters.as_ref().map(|it| &it.plan.options);
        let head = &self.request.head;
        let chunked = options
            .and_then(|it| it.max_chunked_body_bytes)
            .filter(|_| head.is_chunked || head.buffered_len.is_some());
        let own = options.and_then(|it| it.max_body_bytes);
        chunked.or(self.inherited_body_limit()).or(own).unwrap_or(settings.max_body_bytes)
    }

    /// The status of the response for an error in the request's rule.
    pub(super) fn status_of(&self, error: ProxyError) -> u16 {
        self.routing.filters.as_ref().map_or(error.status(), |it| it.plan.status_of(error))
    }

    #[inline]
    pub(super) fn is_health_check(&self) -> bool {
        matches!(self.downstream, Downstream::HealthCheck(_))
    }

    /// Whether the request is still waiting for an upstream. Its body is not read meanwhile.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.routing.wait.is_some()
            || matches!(self.attempt.upstream, Some(Upstream::Http2Pending(_)))
    }

    /// Whether the client is expected to send body bytes now.
    #[inline]
    pub(super) fn awaits_body(&self) -> bool {
        let Request { head, body_bytes, is_complete, early_body, .. } = &self.request;
        let awaits_continue =
            head.expects_continue && *body_bytes == 0 && !self.response.has_continued;
        !is_complete
            && !early_body.holds_end()
            && !awaits_continue
            && (!self.is_waiting() || self.is_buffering())
    }

    /// Whether the body is being read before a backend is chosen.
    #[inline]
    pub(super) fn is_buffering(&self) -> bool {
        matches!(self.routing.wait, Some(Wait::Body(_)))
    }

    /// Whether the client must wait with its body until the spool has written the earlier bytes.
    #[inline]
    pub(super) fn awaits_disk(&self) -> bool {
        self.is_buffering()
            && self.request.early_body.spooled.as_ref().is_some_and(|it| it.is_full())
    }

    /// The bytes of the body that have arrived, whether or not they were forwarded.
    pub(super) fn received_body_bytes(&self) -> u64 {
        self.request.body_bytes + self.request.early_body.pending_bytes()
    }

    /// Pauses the attempt timeout while the proxy waits for more of the request body.
    #[inline]
    pub(super) fn await_client(&mut self, now: Nanos) {
        if self.awaits_body() {
            self.deadlines.awaiting_client_since.get_or_insert(now);
        }
    }

    /// Starts a new interval for checking that the client sends the request body at the minimum
    /// rate.
    #[inline]
    pub(super) fn restart_body_check(&mut self, now: Nanos) {
        (self.deadlines.body_checked_at, self.deadlines.body_checked_bytes) =
            (now, self.received_body_bytes());
    }
}

impl Request {
    /// The value of `X-Request-Id`.
    #[inline]
    pub(super) fn id_text(&self) -> &[u8] {
        if self.client_id.is_empty() { self.id.text() } else { &self.client_id }
    }
}
