//! Moves the bodies of [`BodyStream`]s to their clients, one short step at a time.

use super::{BodyStream, BodyStreams, MAX_QUEUED_BYTES, Source};
use crate::driver::{Driver, SEND_CHUNK_BYTES};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{Downstream, Exchange, ExchangeId};
use crate::proxy::files::Content;
use crate::proxy::filter::Flush;
use crate::proxy::input::BodyData;
use crate::shard::Context;

/// Input bytes that a body filter processes per step. An encoder takes about 50 us for this amount.
pub(super) const FILTER_STEP_BYTES: usize = 8 << 10;
/// Body bytes copied per step when there is no body filter.
const COPY_STEP_BYTES: usize = 64 << 10;
const MAX_STEPS_PER_TURN: usize = 32;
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
    /// Starts a body stream. A short body is sent immediately, which frees its encoder; a longer
    /// one is scheduled. If the stream is gone afterwards, the caller must end the exchange.
    pub(in crate::proxy) fn start_stream(&mut self, id: ExchangeId) {
        let Some(stream) = self.exchanges.peek(id).and_then(Exchange::stream) else { return };
        let is_short = match &stream.source {
            Source::Local(Content::File(_), _) => false,
            Source::Cached(_) if stream.filter.is_none() => {
                self.client_backlog(id).bytes < MAX_CLIENT_BACKLOG
            }
            source => {
                stream.queued() as u64 + source.remaining().unwrap_or(0) <= stream.step_bytes()
            }
        };
        // After an error, the scheduled step fails again and aborts the exchange.
        if !is_short || self.with_stream(id, Self::copy_piece) != Ok(Step::Finished) {
            self.schedule_stream(id);
        }
    }

    /// Runs one step of each body stream that is ready.
    pub(in crate::proxy) fn advance_streams<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..self.streams.ready.len().min(MAX_STEPS_PER_TURN) {
            if let Some(id) = self.streams.ready.pop_front() {
                self.advance_stream(cx, id);
            }
        }
    }

    fn advance_stream<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let has_backend = exchange.attempt.upstream.is_some();
        let Some(stream) = exchange.stream_mut() else { return };
        stream.is_scheduled = false;
        if has_backend && matches!(stream.source, Source::Local(..)) {
            // The backend's body has been replaced, and may never end.
            self.detach_upstream(cx, id);
            self.attempt_completed(id);
        }
        let step = self.with_stream(id, |proxy, id, stream| {
            if stream.is_reading || proxy.client_backlog(id).bytes >= MAX_CLIENT_BACKLOG {
                return Ok(Step::Blocked);
            }
            proxy
                .splice_piece(cx.driver, id, stream)
                .unwrap_or_else(|| proxy.copy_piece(id, stream))
        });
        match step {
            Err(error) => return self.abort_exchange(cx, id, error),
            Ok(Step::Finished) => return self.response_sent(id),
            Ok(Step::Ready) if self.client_backlog(id).bytes < MAX_CLIENT_BACKLOG => {
                self.schedule_stream(id);
            }
            Ok(Step::Ready | Step::Blocked) => {}
        }
        let queued =
            self.exchanges.peek(id).and_then(Exchange::stream).map_or(0, BodyStream::queued);
        if queued <= MAX_QUEUED_BYTES / 2 {
            self.resume_backend(cx, id, queued);
        }
        self.arm_exchange(id);
    }

    /// Runs one step on the exchange's body stream, and ends the body if that step was the last.
    fn with_stream(
        &mut self,
        id: ExchangeId,
        step: impl FnOnce(&mut Self, ExchangeId, &mut BodyStream) -> Result<Step, ProxyError>,
    ) -> Result<Step, ProxyError> {
        let filtering = self.exchanges.get(id).and_then(|it| it.routing.filters.as_mut());
        let Some(mut stream) = filtering.and_then(|it| it.stream.take()) else {
            return Ok(Step::Blocked);
        };
        let result = step(self, id, &mut stream);
        if result == Ok(Step::Finished) {
            self.write_response_end(id, stream.trailers());
            stream.release(&mut self.filters.services, &mut self.io.buffers);
        } else if let Some(it) = self.exchanges.get(id).and_then(|it| it.routing.filters.as_mut()) {
            it.stream = Some(stream);
        }
        result
    }

    /// Splices a chunk of a file to the client. Returns `None` if the chunk must be copied instead.
    fn splice_piece(
        &mut self,
        driver: &mut impl Driver,
        id: ExchangeId,
        stream: &mut BodyStream,
    ) -> Option<Result<Step, ProxyError>> {
        let (exchange, is_plain) =
            (self.exchanges.get(id)?, stream.filter.is_none() && stream.queued() == 0);
        let (Source::Local(Content::File(file), range), Downstream::Http1(key)) =
            (&mut stream.source, exchange.downstream)
        else {
            return None;
        };
        let left = range.end - range.start;
        if !is_plain || left < MIN_SPLICE_BYTES || !driver.is_plain_socket(key) {
            return None;
        }
        let client = self.h1.clients.get(key)?;
        if client.out.send.in_flight() > 0 || !client.out.kept.is_empty() {
            return Some(Ok(Step::Blocked)); // a client holds at most one pipe
        }
        let len = left.min(SEND_CHUNK_BYTES as u64) as usize;
        let needs_check = len as u64 == left && file.is_modified();
        if needs_check || !driver.has_free_pipe() || !file.is_cached(range.start, len) {
            return None;
        }
        let piece = driver.splice_file(file.fd(), range.start, key, len)?;
        range.start += piece.size() as u64;
        exchange.response.body_bytes += piece.size() as u64;
        exchange.deadlines.last_progress = self.now.mono;
        client.output(&mut self.io);
        client.out.push_retained(&mut self.io.buffers, piece, false);
        Some(Ok(if range.is_empty() { Step::Finished } else { Step::Blocked }))
    }

    /// Passes the next chunk of the response body through the body filter, if any, to the client.
    fn copy_piece(&mut self, id: ExchangeId, stream: &mut BodyStream) -> Result<Step, ProxyError> {
        match (&mut stream.source, &mut stream.filter) {
            (Source::Cached(reader), None) => return self.cached_step(id, reader),
            (Source::Cached(reader), Some(filter)) => return self.encoded_step(id, reader, filter),
            _ => {}
        }
        let BodyStreams { piece, output, .. } = &mut self.streams;
        let (mut piece, mut output) = (std::mem::take(piece), std::mem::take(output));
        let step = self.copy_with(id, stream, &mut piece, &mut output);
        (self.streams.piece, self.streams.output) = (piece, output);
        if stream.queued() == 0 {
            stream.consumed = 0;
            self.io.buffers.put(&mut stream.queue);
        }
        step
    }

    fn copy_with(
        &mut self,
        id: ExchangeId,
        stream: &mut BodyStream,
        piece: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Step, ProxyError> {
        let (max, has_trailers) = (stream.step_bytes(), !stream.trailers().is_empty());
        let from_queue = stream.queued().min(max as usize);
        let BodyStream { source, queue, consumed, filter, is_reading, .. } = stream;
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
                            self.filters.services.files.read(id, file.clone(), range.start, len);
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
                &output[..]
            }
            None => input,
        };
        if let Some(exchange) = self.exchanges.get(id) {
            exchange.response.body_bytes += data.len() as u64;
            exchange.deadlines.last_progress = self.now.mono;
        }
        if !data.is_empty() {
            let is_last = step == Step::Finished && !has_trailers;
            self.write_response_data(id, BodyData::copied(data), is_last);
        }
        Ok(step)
    }
}

impl BodyStream {
    fn step_bytes(&self) -> u64 {
        (if self.filter.is_some() { FILTER_STEP_BYTES } else { COPY_STEP_BYTES }) as u64
    }

    fn trailers(&self) -> &[u8] {
        match &self.source {
            Source::Backend { trailers: Some(trailers) } => trailers,
            _ => &[],
        }
    }
}
