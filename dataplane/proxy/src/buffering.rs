//! The `bufferBody` phase: reads a request's body before a backend is chosen, so that a slow client
//! holds no backend connection.
//!
//! The bytes collect in the exchange's [`EarlyBody`], and are forwarded from there like those that
//! an HTTP/2 client has sent during any other wait.
//!
//! ```text
//! begin --> Wait::Body --the end, or a limit--> Wait::Buffered --> the next phase
//! ```

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;

use base::time::Nanos;
use driver::telemetry::ProxyStats;
use http_codec::{Body, BodyEvent, Framing, Version};

use super::buffers::Buffers;
use super::downstream::ClientWriter;
use super::error::ProxyError;
use super::exchange::{EarlyBody, Exchange, ExchangeId, Wait};
use super::phases::Stop;
use super::rule_phases::{PhaseContext, PhaseResult};

/// Memory for the buffered bodies of a node. Each shard has an equal share.
const MAX_NODE_BYTES: usize = 256 << 20;

/// The buffered request bodies of one shard.
#[derive(Debug)]
pub(super) struct BodyBuffers {
    used_bytes: Rc<Cell<usize>>,
    max_bytes: usize,
    /// The requests that can go on to their next phase.
    ready: Vec<ExchangeId>,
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
    pub(super) fn new(shards: u16) -> Self {
        let max_bytes = MAX_NODE_BYTES / usize::from(shards.max(1));
        Self { used_bytes: Rc::default(), max_bytes, ready: Vec::new() }
    }

    /// Makes a request wait for its body, if its rule buffers bodies.
    #[inline]
    pub(super) fn begin(&mut self, cx: &mut PhaseContext<'_>) -> PhaseResult {
        if cx.exchange.request.is_complete {
            return Ok(());
        }
        let Some(limits) = cx.plan().and_then(|plan| plan.options.buffering) else { return Ok(()) };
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
        });
        if matches!(cx.routed.incoming.head.body, Framing::Length(len) if len > limits.max_bytes) {
            cx.stats.bodies_too_long.add(1);
            return Ok(());
        }
        if self.update(cx.exchange, cx.stats)? {
            return Ok(());
        }
        cx.apply_timeouts();
        cx.exchange.restart_body_check(cx.now.mono);
        Err(Stop::Wait(Wait::Body(cx.now.mono.after(Nanos(limits.timeout_ns)))))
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
        if self.update(exchange, stats)? {
            exchange.routing.wait = Some(Wait::Buffered);
            self.ready.push(id);
        }
        Ok(())
    }

    /// Accounts for the bytes so far. Returns whether buffering is over, and then counts its outcome.
    fn update(&self, exchange: &mut Exchange, stats: &ProxyStats) -> Result<bool, ProxyError> {
        let Exchange { request, routing, .. } = exchange;
        let own = routing.filters.as_mut().and_then(|it| it.state.buffered.as_mut());
        let Some(own) = own else { return Ok(true) };
        let EarlyBody { data, trailers, has_ended } = &request.early_body;
        let len = data.len() as u64;
        own.resize(data.capacity());
        if len > own.max_body_bytes {
            // The body counts as consumed, so that no error route reads it again.
            request.body_bytes += len;
            return Err(ProxyError::BodyTooLarge);
        }
        let outcome = if *has_ended {
            // Some application servers take no chunked bodies.
            if request.head.is_chunked && trailers.trim_ascii().is_empty() {
                (request.head.is_chunked, request.head.buffered_len) = (false, Some(len as u32));
            }
            &stats.bodies_buffered
        } else if len > own.max_buffered_bytes {
            &stats.bodies_too_long
        } else if self.used_bytes.get() > self.max_bytes {
            &stats.bodies_without_memory
        } else {
            return Ok(false);
        };
        outcome.add(1);
        Ok(true)
    }

    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// A request that has left [`Wait::Body`], and must be resumed from [`Wait::Buffered`].
    #[inline]
    pub(super) fn next_ready(&mut self) -> Option<ExchangeId> {
        self.ready.pop()
    }
}
