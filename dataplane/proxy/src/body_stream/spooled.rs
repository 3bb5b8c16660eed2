//! Reads a backend's response ahead into a spool, so that a slow client does not hold the backend.

use driver::{ConnKey, Driver};
use http_codec::{Fields, Framing};

use super::step::{COPY_STEP_BYTES, FILTER_STEP_BYTES, Step};
use super::{BodyStream, BodyStreams, Source};
use crate::SEND_CREDIT_BYTES;
use crate::buffers::Buffers;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, ExchangeId, FOREVER};
use crate::filter::Flush;
use crate::h2::MAX_STREAM_BACKLOG;
use crate::input::BodyData;
use crate::responder::Responder;
use crate::spool::{BodyKind, Owner, Spools};

/// Unsent bytes of a shard above which each client gets only [`CROWDED_BYTES`] at a time, so that
/// the bytes for many slow clients wait on the disk.
const CROWDED_SHARD_BYTES: usize = 4 << 20;
const CROWDED_BYTES: usize = 16 << 10;
/// Unsent bytes of a shard above which a chunk gets a buffer of its own size. A stalled client would
/// hold a larger one from the pool.
const EXACT_BUFFERS_FROM_BYTES: usize = 1 << 20;

impl Exchange {
    #[inline]
    pub(crate) fn may_spool_response(&self) -> bool {
        let spooling = self.routing.filters.as_ref().and_then(|it| it.plan.options.spooling);
        spooling.is_some_and(|it| it.max_response_bytes.is_some())
    }

    /// Gives the body of a backend's response a spool, if the rule asks for that and the body could
    /// make the backend wait. `framing` is that of the backend.
    pub(crate) fn spool_response(&mut self, id: ExchangeId, framing: Framing, spools: &Spools) {
        let Some(filtering) = self.routing.filters.as_deref_mut() else { return };
        let spooling = filtering.plan.options.spooling;
        let Some(max_bytes) = spooling.and_then(|it| it.max_response_bytes) else { return };

        let is_long = match framing {
            Framing::None => false,
            Framing::Length(len) => len > MAX_STREAM_BACKLOG as u64,
            _ => true,
        };
        if is_long && matches!(self.downstream, Downstream::Http1(_) | Downstream::Stream(..)) {
            let owner = Owner { exchange: id, client: self.client_ip, kind: BodyKind::Response };
            let stream = filtering.stream.get_or_insert_with(|| BodyStream::new(Source::backend()));
            stream.spool = Some(Box::new(spools.open(owner, max_bytes)));
        }
    }
}

/// Whether a backend asks that its response is not read ahead, as it would ask nginx.
pub(crate) fn forbids_spooling(fields: &Fields, bytes: &[u8]) -> bool {
    let mut values = fields.named(bytes, b"x-accel-buffering");
    values.any(|value| value.of(bytes).eq_ignore_ascii_case(b"no"))
}

impl BodyStreams {
    /// Takes the results of the jobs of a response's spool, and schedules the next step.
    pub(crate) fn poll_spool(
        &mut self,
        id: ExchangeId,
        exchange: &mut Exchange,
        buffers: &mut Buffers,
    ) {
        if let Some(spool) = exchange.stream_mut().and_then(|stream| stream.spool.as_mut()) {
            spool.poll(buffers, id);
            self.schedule(id, exchange);
        }
    }
}

impl Responder<'_> {
    /// Passes a chunk of the backend's body to a client that keeps up, and otherwise to the spool.
    pub(crate) fn spool_data(&mut self, data: BodyData<'_>, is_last: bool) {
        let unsent = self.client.unsent_bytes(self.exchange.downstream);
        let max_unsent = if self.is_crowded() { CROWDED_BYTES } else { SEND_CREDIT_BYTES };
        let Some(stream) = self.exchange.stream_mut() else { return };
        let Some(spool) = &mut stream.spool else { return };

        let is_next = spool.unread() == 0 && stream.filter.is_none();
        if is_next && unsent + data.bytes.len() <= max_unsent {
            return self.write_chunk(data, is_last);
        }

        spool.push(&mut self.client.io.buffers, data.bytes);
        self.streams.schedule(self.id, self.exchange);
    }

    /// Releases what the request holds of its backend, once the spool has the whole response.
    pub(super) fn end_spooled_body(&mut self) {
        let Some(spool) = self.exchange.stream_mut().and_then(|it| it.spool.as_mut()) else {
            return;
        };
        spool.end(&mut self.client.io.buffers);

        self.exchange.holdings.release_backend();
        self.exchange.deadlines.attempt = self.now.mono.after(FOREVER);
    }

    /// Lets the client have the spooled bytes of a response that its backend has cut. Returns `false`
    /// if there are none.
    pub(crate) fn defer_truncation(&mut self) -> bool {
        let has_unread = |it: &&mut BodyStream| it.spool.as_ref().is_some_and(|it| it.unread() > 0);
        let Some(stream) = self.exchange.stream_mut().filter(has_unread) else { return false };
        stream.is_truncated = true;

        self.end_spooled_body();
        self.streams.schedule(self.id, self.exchange);
        true
    }

    /// Writes a chunk of a body that has a spool.
    fn write_chunk(&mut self, data: BodyData<'_>, is_last: bool) {
        if self.client.io.pending > EXACT_BUFFERS_FROM_BYTES
            && data.retained.is_none()
            && let Downstream::Http1(key) = self.exchange.downstream
            && let Some(client) = self.client.h1.clients.get(key)
        {
            client.out.reserve_chunk(data.bytes.len());
        }

        self.write_data(data, is_last);
    }

    /// Whether a client on a crowded shard has yet to take its previous chunk.
    fn holds_chunk(&self) -> bool {
        let to = self.exchange.downstream;
        self.is_crowded() && matches!(to, Downstream::Http1(_)) && self.client.unsent_bytes(to) > 0
    }

    fn is_crowded(&self) -> bool {
        self.client.io.pending > CROWDED_SHARD_BYTES
    }
}

impl BodyStream {
    pub(crate) fn is_spooled(&self) -> bool {
        self.spool.is_some()
    }

    /// Whether the body goes to a spool that is short of memory.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.spool.as_ref().is_some_and(|spool| spool.lacks_memory())
    }

    /// Splices a part of the spool's file to the client `key`. `None` if it must be copied instead.
    pub(super) fn splice_spooled(
        &mut self,
        driver: &mut impl Driver,
        out: &mut Responder<'_>,
        key: ConnKey,
    ) -> Option<Step> {
        let spool = self.spool.as_mut().filter(|spool| spool.may_splice())?;
        let client = out.client.h1.clients.get(key)?;
        if self.filter.is_some() || !driver.is_plain_socket(key) {
            return None;
        }
        if client.out.send.in_flight() > 0 || !client.out.kept.is_empty() {
            return Some(Step::Blocked); // a client holds at most one pipe
        }

        let piece = spool.splice(&mut out.client.io.buffers, driver, key)?;
        out.exchange.response.body_bytes += piece.size() as u64;
        out.exchange.deadlines.last_progress = out.now.mono;

        let is_chunked = client.response.body == Framing::Chunked;
        client.output(out.client.io);
        client.out.push_retained(&mut out.client.io.buffers, piece, is_chunked);

        let is_finished = spool.unread() == 0 && self.source.remaining().is_some();
        Some(if is_finished { Step::Finished } else { Step::Blocked })
    }

    /// Passes the next chunk of the spool through the body filter, if any, to the client.
    pub(super) fn copy_spooled(
        &mut self,
        out: &mut Responder<'_>,
        piece: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Step, ProxyError> {
        if out.holds_chunk() {
            return Ok(Step::Blocked);
        }

        let max_bytes = match &self.filter {
            Some(_) => FILTER_STEP_BYTES,
            None if out.is_crowded() => CROWDED_BYTES,
            None => COPY_STEP_BYTES,
        };
        let has_ended = self.source.remaining().is_some();
        let has_trailers = !self.trailers().is_empty();
        let Some(spool) = &mut self.spool else { return Ok(Step::Blocked) };

        piece.resize(COPY_STEP_BYTES, 0);
        let len = spool.read(&mut out.client.io.buffers, &mut piece[..max_bytes])?;
        let (flush, step) = match spool.unread() {
            0 if has_ended => (Flush::Finish, Step::Finished),
            0 if self.is_truncated && len == 0 => return Err(ProxyError::Truncated),
            0 if self.is_truncated => (Flush::Sync, Step::Ready),
            _ if len == 0 => return Ok(Step::Blocked),
            0 => (Flush::Sync, Step::Blocked),
            _ => (Flush::No, Step::Ready),
        };

        let mut data = &piece[..len];
        if let Some(filter) = &mut self.filter {
            output.clear();
            filter.transform(data, flush, output)?;
            data = output;
        }

        out.exchange.deadlines.last_progress = out.now.mono;
        if !data.is_empty() {
            out.write_chunk(BodyData::copied(data), step == Step::Finished && !has_trailers);
        }
        Ok(step)
    }
}
