//! Moves the bodies of [`BodyStream`]s to their clients, one short step at a time.

use base::quota;
use driver::{ConnKey, Driver, SEND_CHUNK_BYTES};
use store::culprit::{self, Culprit};

use super::cached::{cached_step, encoded_step};
use super::static_file::{MAX_SENDFILE_BYTES, send_file};
use super::{BodyStream, BodyStreams, MAX_QUEUED_BYTES, Source};
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId};
use crate::files::Content;
use crate::filter::{BodyFilter, Flush};
use crate::heavy::cost;
use crate::input::BodyData;
use crate::output::Output;
use crate::responder::Responder;
use crate::shortage;

/// Input bytes that a body filter processes per step. An encoder takes about 50 us for this amount.
pub(super) const FILTER_STEP_BYTES: usize = 8 << 10;
/// Body bytes copied per step when there is no body filter.
pub(super) const COPY_STEP_BYTES: usize = 64 << 10;
/// Number of unsent bytes at which a body stream pauses until the client has read them.
const MAX_CLIENT_BACKLOG: usize = 16 << 10;
/// Minimum remaining file size for using `splice`. Copying is cheaper for less.
const MIN_SPLICE_BYTES: u64 = 32 << 10;

/// The state of a response body stream after it has processed one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The stream can take another step immediately.
    Ready,
    /// The stream waits for its client, its backend or a file thread.
    Blocked,
    Finished,
}

impl HttpProxy {
    /// Advances a stream with an encoder, and names the route of a long step in stall reports.
    pub(crate) fn advance_encoder<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let matched = self.exchanges.get(id).and_then(|exchange| exchange.routing.matched);
        let began = cx.driver.monotonic();
        self.advance_stream(cx, id);

        culprit::blame(cx.driver.monotonic().since(began), || {
            let config = &self.served.get().config;
            let (_, rule) = matched.filter(|(generation, _)| *generation == config.generation())?;
            Some(Culprit::new(format_args!("route {}", config.rule(rule).route())))
        });
    }

    /// Runs one step of a body stream that was scheduled.
    pub(crate) fn advance_stream<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let has_backend = exchange.attempt.upstream.is_some();
        let Some(stream) = exchange.stream_mut() else { return };
        stream.is_scheduled = false;
        if has_backend && matches!(stream.source, Source::Local(..)) {
            // The backend's body has been replaced, and may never end.
            self.detach_upstream(cx, id);
            self.attempts().complete(id);
            self.response_sent(id);
        }
        let Some(mut responder) = self.responder(id) else { return };
        let step = responder.step_stream(cx.driver);
        let backlog = responder.exchange.stream().map(BodyStream::backlog).unwrap_or_default();
        match step {
            Err(error) => self.abort_exchange(cx, id, error),
            Ok(Step::Finished) => self.response_sent(id),
            Ok(Step::Ready | Step::Blocked) => {
                if !backlog.is_full && backlog.bytes <= MAX_QUEUED_BYTES / 2 {
                    self.resume_backend(cx, id, backlog.bytes);
                }
                self.spool_oversized_body(id);
                self.arm_exchange(id);
            }
        }
    }
}

impl Responder<'_> {
    /// Starts a body stream. A short body is sent immediately, unless its encoder must wait for the
    /// quota; a longer one is scheduled. If the stream is gone afterwards, the caller must end the
    /// exchange.
    pub(crate) fn start_stream(&mut self) {
        let Some(stream) = self.exchange.stream() else { return };
        let is_short = match &stream.source {
            Source::Local(Content::File(_), _) => false,
            Source::Cached(_) if stream.filter.is_none() => self.is_client_ready(),
            _ if stream.is_spooled() && !self.is_client_ready() => false,
            source => {
                stream.queued() as u64 + source.remaining().unwrap_or(0) <= stream.step_bytes()
            }
        };

        // A cached body is encoded only once, and the next hits need that result.
        if is_short
            && stream.filter.is_some()
            && stream.cached().is_none()
            && (quota::is_used_up()
                || self.streams.queue.ready_len() > usize::from(stream.is_scheduled))
        {
            if let Some(stream) = self.exchange.stream_mut() {
                stream.park(self.services);
            }
            return self.streams.schedule(self.id, self.exchange);
        }

        // After an error, the scheduled step fails again and aborts the exchange.
        if !is_short || self.with_stream(BodyStream::copy_piece) != Ok(Step::Finished) {
            self.streams.schedule(self.id, self.exchange);
        }
    }

    /// Records that the backend's response body has ended with `trailers`, and lets the body stream
    /// send the rest to the client.
    pub(crate) fn end_backend_stream(&mut self, trailers: &[u8]) {
        let Some(stream) = self.exchange.stream_mut() else { return };
        if let Source::Backend { trailers: own } = &mut stream.source {
            *own = Some(trailers.to_vec());
            self.end_spooled_body();
            self.start_stream();
        }
    }

    /// Runs one step if the client keeps up, and schedules the next one if that can follow at once.
    fn step_stream(&mut self, driver: &mut impl Driver) -> Result<Step, ProxyError> {
        let step = self.with_stream(|stream, out| {
            if let Some(encoding) = stream.parked.take() {
                let encoder = out.services.encoders.take_for_one_step(encoding);
                stream.filter = Some(BodyFilter::Compress(encoder));
                return stream.copy_piece(out);
            }
            if stream.is_reading || !out.is_client_ready() {
                return Ok(Step::Blocked);
            }
            stream.splice_piece(driver, out).unwrap_or_else(|| stream.copy_piece(out))
        });
        if step == Ok(Step::Ready) && self.is_client_ready() {
            self.streams.schedule(self.id, self.exchange);
        }
        step
    }

    fn is_client_ready(&self) -> bool {
        self.client.unsent_bytes(self.exchange.downstream) < MAX_CLIENT_BACKLOG
    }

    /// Runs one step on the exchange's body stream, and ends the body if that step was the last.
    fn with_stream(
        &mut self,
        step: impl FnOnce(&mut BodyStream, &mut Responder<'_>) -> Result<Step, ProxyError>,
    ) -> Result<Step, ProxyError> {
        let filtering = self.exchange.routing.filters.as_mut();
        let Some(mut stream) = filtering.and_then(|it| it.stream.take()) else {
            return Ok(Step::Blocked);
        };
        let result = step(&mut stream, self);
        if result == Ok(Step::Finished) {
            self.client.end(self.exchange, stream.trailers(), &mut self.scratch.outgoing);
            stream.release(self.services, &mut self.client.io.buffers);
        } else if let Some(filtering) = &mut self.exchange.routing.filters {
            filtering.stream = Some(stream);
        }
        result
    }
}

impl BodyStream {
    /// Whether a scheduled step will take the client's `output` along with a chunk of a file. A head
    /// sent separately would cost a packet of its own.
    pub(crate) fn will_send_file(
        &self,
        driver: &impl Driver,
        key: ConnKey,
        output: &Output,
    ) -> bool {
        let Source::Local(Content::File(_), range) = &self.source else { return false };
        let is_due = self.is_scheduled && !self.is_reading;
        let is_plain = self.filter.is_none() && self.queued() == 0;
        let has_short_output = output.send.in_flight() == 0
            && output.kept.is_empty()
            && (1..MAX_CLIENT_BACKLOG).contains(&output.pending());

        is_due
            && is_plain
            && has_short_output
            && range.end - range.start >= MIN_SPLICE_BYTES
            && driver.is_plain_socket(key)
    }

    /// Splices a chunk of a file to the client. Returns `None` if the chunk must be copied instead.
    fn splice_piece(
        &mut self,
        driver: &mut impl Driver,
        out: &mut Responder<'_>,
    ) -> Option<Result<Step, ProxyError>> {
        if let Downstream::Http1(key) = out.exchange.downstream
            && self.is_spooled()
        {
            return self.splice_spooled(driver, out, key).map(Ok);
        }
        let (exchange, is_plain) =
            (&mut *out.exchange, self.filter.is_none() && self.queued() == 0);
        let (Source::Local(Content::File(file), range), Downstream::Http1(key)) =
            (&mut self.source, exchange.downstream)
        else {
            return None;
        };
        let left = range.end - range.start;
        if !is_plain || left < MIN_SPLICE_BYTES || !driver.is_plain_socket(key) {
            return None;
        }
        let client = out.client.h1.clients.get(key)?;
        if client.out.send.in_flight() > 0 || !client.out.kept.is_empty() {
            return Some(Ok(Step::Blocked)); // a client holds at most one pipe
        }
        client.output(out.client.io);
        let sent = send_file(driver, key, &mut client.out, file, range) as u64;
        quota::spend(cost::of_copy(sent as usize));
        range.start += sent;
        exchange.response.body_bytes += sent;
        if sent > 0 {
            exchange.deadlines.last_progress = out.now.mono;
        }
        if sent == left.min(MAX_SENDFILE_BYTES) {
            return Some(Ok(if range.is_empty() { Step::Finished } else { Step::Ready }));
        }

        // If the socket is full, the send from a pipe waits for room.
        let left = left - sent;
        let len = left.min(SEND_CHUNK_BYTES as u64) as usize;
        let needs_check = len as u64 == left && file.is_modified();
        if needs_check || !driver.has_free_pipe() || !file.is_cached(range.start, len) {
            return None;
        }
        let piece = driver.splice_file(file.fd(), range.start, key, len)?;
        range.start += piece.size() as u64;
        exchange.response.body_bytes += piece.size() as u64;
        exchange.deadlines.last_progress = out.now.mono;
        client.out.push_retained(&mut out.client.io.buffers, piece, false);
        Some(Ok(if range.is_empty() { Step::Finished } else { Step::Blocked }))
    }

    /// Passes the next chunk of the response body through the body filter, if any, to the client.
    fn copy_piece(&mut self, out: &mut Responder<'_>) -> Result<Step, ProxyError> {
        shortage::admit_message(self.next_copy_len(out.exchange.downstream))?;

        match (&mut self.source, &mut self.filter) {
            (Source::Cached(reader), None) => return cached_step(out, reader),
            (Source::Cached(reader), Some(filter)) => return encoded_step(out, reader, filter),
            _ => {}
        }
        let BodyStreams { piece, output, .. } = out.streams;
        let (mut piece, mut output) = (std::mem::take(piece), std::mem::take(output));
        let step = match self.spool {
            Some(_) => self.copy_spooled(out, &mut piece, &mut output),
            None => self.copy_with(out, &mut piece, &mut output),
        };
        (out.streams.piece, out.streams.output) = (piece, output);
        if self.queued() == 0 {
            self.consumed = 0;
            out.client.io.buffers.put(&mut self.queue);
        }
        step
    }

    fn copy_with(
        &mut self,
        out: &mut Responder<'_>,
        piece: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Step, ProxyError> {
        let (max, has_trailers) = (self.step_bytes(), !self.trailers().is_empty());
        let from_queue = self.queued().min(max as usize);
        let BodyStream { source, queue, consumed, filter, is_reading, recording, .. } = self;
        let (input, rest): (&[u8], _) = match source {
            Source::Local(content, range) if from_queue == 0 => {
                let left = range.end - range.start;
                let len = left.min(max) as usize;
                let input = match &*content {
                    Content::Memory(bytes) => &bytes[range.start as usize..][..len],
                    Content::File(file) => {
                        // The client must not take a mixture of two versions for a complete file.
                        let needs_check = left <= COPY_STEP_BYTES as u64 && file.is_modified();
                        piece.resize(COPY_STEP_BYTES, 0);
                        let read = file.read_cached(range.start, &mut piece[..len]);
                        let Some(len) = read.filter(|_| !needs_check) else {
                            let len = left.min(COPY_STEP_BYTES as u64) as usize;
                            out.services.files.read(out.id, file.clone(), range.start, len);
                            *is_reading = true;
                            return Ok(Step::Blocked);
                        };
                        &piece[..len]
                    }
                };
                range.start += input.len() as u64;
                (input, Some(range.end - range.start))
            }
            _ => {
                *consumed += from_queue;
                (&queue[*consumed - from_queue..*consumed], source.remaining())
            }
        };
        let (flush, step) = match (queue.len() - *consumed, rest) {
            (0, Some(0)) => (Flush::Finish, Step::Finished),
            (0, None) if input.is_empty() => return Ok(Step::Blocked),
            (0, None) => (Flush::Sync, Step::Blocked),
            _ => (Flush::No, Step::Ready),
        };
        let data = match filter {
            Some(filter) => {
                output.clear();
                filter.transform(input, flush, output)?;
                if let Some(recording) = recording {
                    recording.push(input, output, flush == Flush::Finish);
                }
                &output[..]
            }
            None => input,
        };
        quota::spend(cost::of_copy(data.len()));
        out.exchange.deadlines.last_progress = out.now.mono;
        if !data.is_empty() {
            let is_last = step == Step::Finished && !has_trailers;
            out.write_data(BodyData::copied(data), is_last);
        }
        Ok(step)
    }

    /// The most bytes that the next step copies for a client.
    fn next_copy_len(&self, to: Downstream) -> usize {
        let left = match (&self.source, to) {
            // It is sent from the cache's memory.
            (Source::Cached(_), Downstream::Http1(_)) if self.filter.is_none() => 0,
            (Source::Backend { .. }, _) if !self.is_spooled() => 0,
            (source, _) => source.remaining().unwrap_or(u64::MAX),
        };

        left.saturating_add(self.queued() as u64).min(self.step_bytes()) as usize
    }

    fn step_bytes(&self) -> u64 {
        (if self.filter.is_some() { FILTER_STEP_BYTES } else { COPY_STEP_BYTES }) as u64
    }

    pub(super) fn trailers(&self) -> &[u8] {
        match &self.source {
            Source::Backend { trailers: Some(trailers) } => trailers,
            _ => &[],
        }
    }
}
