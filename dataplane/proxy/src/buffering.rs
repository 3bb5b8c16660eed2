//! The phase of `bufferBody` and `spool`: reads a request's body before a backend is chosen, so that
//! a slow client holds no backend connection.
//!
//! The bytes collect in the exchange's [`EarlyBody`], and are forwarded from there like those that
//! an HTTP/2 client has sent during any other wait. A body that outgrows the memory is streamed with
//! `bufferBody`, and continues in a [`SpooledUpload`] with `spool`.
//!
//! ```text
//! begin --> Wait::Body --the end, or a limit--> Wait::Buffered --> the next phase
//! ```

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use base::room::{self, Need};
use base::time::Nanos;
use driver::telemetry::ProxyStats;
use http_codec::{Body, BodyEvent, Framing, Version};
use routing::config::extension_filters::BodyBuffering;

use super::buffers::Buffers;
use super::downstream::ClientWriter;
use super::error::ProxyError;
use super::exchange::{
    EarlyBody, Exchange, ExchangeId, FOREVER, Request, ResumeQueue, Wait, Wakeup,
};
use super::phases::Stop;
use super::rule_phases::{PhaseContext, PhaseResult};
use super::spool::{BodyKind, BodyStorage, Owner, SpooledUpload, Spools, UploadLimits};

/// The limits of a rule that has `spool` without `bufferBody`. Its short bodies need no spool.
const BEFORE_SPOOLING: BodyBuffering = BodyBuffering { max_bytes: 64 << 10, timeout_ns: FOREVER.0 };

/// The buffered request bodies of one shard.
#[derive(Debug)]
pub(super) struct BodyBuffers {
    used_bytes: Rc<Cell<usize>>,
    max_bytes: usize,
    resumable: ResumeQueue,
    pub(super) spools: Spools,
}

/// One request's share of the memory for buffered bodies.
#[derive(Debug)]
pub(super) struct BufferedBody {
    used_bytes: Rc<Cell<usize>>,
    reserved_bytes: usize,
    /// The rule's limit for buffering.
    max_buffered_bytes: u64,
    /// The rule's limit for bodies.
    max_body_bytes: u64,
    /// The rule's limit for spooling, if a longer body is spooled instead of streamed.
    max_spooled_bytes: Option<u64>,
    /// Whether the rule has `bufferBody`, whose metrics count the outcome.
    is_counted: bool,
}

impl BufferedBody {
    fn resize(&mut self, bytes: usize) {
        self.used_bytes.set(self.used_bytes.get() - self.reserved_bytes + bytes);
        self.reserved_bytes = bytes;
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    pub(super) fn release(&mut self) {
        self.resize(0);
    }
}

impl Drop for BufferedBody {
    fn drop(&mut self) {
        self.release();
    }
}

impl BodyBuffers {
    pub(super) fn new(
        resumable: ResumeQueue,
        storage: Arc<BodyStorage>,
        stats: Arc<ProxyStats>,
        shards: u16,
    ) -> Self {
        Self {
            used_bytes: Rc::default(),
            max_bytes: storage.settings.buffer_memory as usize / usize::from(shards.max(1)),
            resumable,
            spools: Spools::new(storage, stats, shards),
        }
    }

    /// Makes a request wait for its body, if its rule buffers or spools bodies.
    #[inline]
    pub(super) fn begin(&mut self, cx: &mut PhaseContext<'_>) -> PhaseResult {
        if cx.exchange.request.is_complete {
            return Ok(());
        }
        // An earlier rule may have begun to spool the body.
        if let Some(upload) = &cx.exchange.request.early_body.spooled {
            upload.follow(cx.routed.incoming.id);
            return self.wait_for_body(cx, FOREVER);
        }

        let Some(options) = cx.plan().map(|plan| &plan.options) else { return Ok(()) };
        let incoming = cx.routed.incoming;
        let has_trailers = || cx.scratch.fields.named(incoming.bytes, b"trailer").next().is_some();
        let spooling = options.spooling.and_then(|it| it.max_request_bytes);
        let max_spooled_bytes =
            spooling.filter(|_| !cx.exchange.request.head.is_chunked || !has_trailers());
        let Some(limits) = options.buffering.or(max_spooled_bytes.map(|_| BEFORE_SPOOLING)) else {
            return Ok(());
        };

        let max_body_bytes = cx.exchange.max_body_bytes(&cx.served.settings);
        let Exchange { request, routing, .. } = &mut *cx.exchange;
        let slot = routing.filters.as_mut().map(|it| &mut it.state.buffered);
        let Some(slot) = slot.filter(|it| it.is_none()) else { return Ok(()) };
        // The start of the body may have gone to the backend of an earlier rule.
        if request.head.is_grpc || request.head.wants_upgrade || request.body_bytes > 0 {
            return Ok(());
        }
        *slot = Some(BufferedBody {
            used_bytes: self.used_bytes.clone(),
            reserved_bytes: 0,
            max_buffered_bytes: limits.max_bytes,
            max_body_bytes,
            max_spooled_bytes,
            is_counted: options.buffering.is_some(),
        });

        match (incoming.head.body, max_spooled_bytes) {
            (Framing::Length(len), Some(max_bytes)) => self.spools.check_length(len, max_bytes)?,
            (Framing::Length(len), None) if len > limits.max_bytes => {
                cx.stats.bodies_too_long.add(1);
                return Ok(());
            }
            _ => {}
        }
        self.wait_for_body(cx, Nanos(limits.timeout_ns))
    }

    fn wait_for_body(&self, cx: &mut PhaseContext<'_>, timeout: Nanos) -> PhaseResult {
        if self.update(cx.routed.incoming.id, cx.exchange, cx.stats)? {
            return Ok(());
        }

        cx.apply_timeouts();
        cx.exchange.restart_body_check(cx.now.mono);
        let is_spooled = cx.exchange.request.early_body.spooled.is_some();
        Err(Stop::Wait(Wait::Body(if is_spooled { FOREVER } else { cx.now.mono.after(timeout) })))
    }

    /// Tells the client to send the body, once its request waits for it.
    pub(super) fn request_body(exchange: &mut Exchange, client: &mut ClientWriter<'_>) {
        let head = &mut exchange.request.head;
        head.has_requested_body = true;
        if head.expects_continue
            && head.version != Version::Http10
            && !std::mem::replace(&mut exchange.response.has_continued, true)
        {
            client.write_continue(exchange.downstream);
        }
        client.grant_credit(exchange.downstream);
    }

    /// Collects the body of an HTTP/1 request from `input`. Returns the number of consumed bytes.
    pub(super) fn read(
        &mut self,
        (id, exchange): (ExchangeId, &mut Exchange),
        (body, input): (&mut Body, &[u8]),
        (buffers, stats): (&mut Buffers, &ProxyStats),
    ) -> Result<usize, ProxyError> {
        let mut at = 0;
        while exchange.is_buffering() {
            let rest = &input[at..];
            let (consumed, event) = body.next(rest).map_err(ProxyError::Malformed)?;
            at += consumed;
            let (data, trailers) = match event {
                BodyEvent::More => break,
                BodyEvent::Data(range) => (&rest[range], &[][..]),
                BodyEvent::End { trailers } => (&[][..], &rest[trailers]),
            };
            exchange.request.early_body.push(buffers, data, body.is_done().then_some(trailers));
            self.received((id, exchange), stats)?;
        }
        Ok(at)
    }

    /// Accounts for new bytes of a body, and ends the wait at its end or at a limit.
    pub(super) fn received(
        &mut self,
        (id, exchange): (ExchangeId, &mut Exchange),
        stats: &ProxyStats,
    ) -> Result<(), ProxyError> {
        if self.update(id, exchange, stats)? {
            exchange.routing.wait = Some(Wait::Buffered);
            self.resumable.push(id, Wakeup::Buffered);
        } else if exchange.request.early_body.spooled.is_some() {
            // The timeout of `bufferBody` is meant for short bodies.
            exchange.routing.wait = Some(Wait::Body(FOREVER));
        }
        Ok(())
    }

    /// Accounts for the bytes so far. Returns whether buffering is over, and then counts its outcome.
    fn update(
        &self,
        id: ExchangeId,
        exchange: &mut Exchange,
        stats: &ProxyStats,
    ) -> Result<bool, ProxyError> {
        if exchange.request.early_body.spooled.is_some() {
            return update_spooled(exchange);
        }

        let Exchange { request, routing, client_ip, .. } = exchange;
        let own = routing.filters.as_mut().and_then(|it| it.state.buffered.as_mut());
        let Some(own) = own else { return Ok(true) };
        let EarlyBody { data, has_ended, .. } = &request.early_body;
        let len = data.len() as u64;
        own.resize(data.capacity());

        let mut checked = (len <= own.max_body_bytes).then_some(()).ok_or(ProxyError::BodyTooLarge);
        if let Some(max_bytes) = own.max_spooled_bytes {
            checked = checked.and_then(|()| self.spools.check_length(len, max_bytes));
        }
        // A rejected body counts as consumed, so that no error route reads it again.
        checked.inspect_err(|_| request.body_bytes += len)?;

        let outcome = if *has_ended {
            announce_length(request, len);
            &stats.bodies_buffered
        } else if len > own.max_buffered_bytes {
            &stats.bodies_too_long
        } else if self.used_bytes.get() > self.max_bytes || !room::has(Need::Buffer, len as usize) {
            &stats.bodies_without_memory
        } else {
            return Ok(false);
        };
        if own.is_counted {
            outcome.add(1);
        }

        let body = &mut request.early_body;
        let Some(max_spooled_bytes) = own.max_spooled_bytes.filter(|_| !body.has_ended) else {
            return Ok(true);
        };
        let owner = Owner { exchange: id, client: *client_ip, kind: BodyKind::Request };
        let limits = UploadLimits { max_body_bytes: own.max_body_bytes, max_spooled_bytes };
        let spool = self.spools.open(owner, u64::MAX);
        body.spooled = Some(SpooledUpload::new(spool, std::mem::take(&mut body.data), limits));
        own.release();
        Ok(false)
    }
}

/// Checks a spooled body against its limits. Returns whether it is complete.
fn update_spooled(exchange: &mut Exchange) -> Result<bool, ProxyError> {
    let Some(upload) = &exchange.request.early_body.spooled else { return Ok(true) };
    let has_ended = upload.holds_end();
    let len = upload.len();

    upload.check().inspect_err(|_| exchange.drop_upload())?;
    if has_ended {
        announce_length(&mut exchange.request, len);
    }
    Ok(has_ended)
}

/// Gives a complete chunked body a `Content-Length`, since some application servers take no other.
fn announce_length(request: &mut Request, len: u64) {
    if request.head.is_chunked && request.early_body.trailers.trim_ascii().is_empty() {
        request.head.is_chunked = false;
        request.head.buffered_len = Some(len);
    }
}
