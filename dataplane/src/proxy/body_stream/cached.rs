//! Sends a body from the response cache, which may still be arriving.

use super::step::{FILTER_STEP_BYTES, Step};
use super::{BodyStream, Source};
use crate::proxy::HttpProxy;
use crate::proxy::cache::{CachedBodyReader, Piece};
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{Downstream, ExchangeId};
use crate::proxy::filter::{BodyFilter, Flush};
use crate::proxy::input::BodyData;

/// Bytes of a cached body sent per step over HTTP/1, which sends directly from the cache's memory.
const REFERENCE_STEP_BYTES: usize = 1 << 20;
/// Bytes of a cached body sent per step over HTTP/2, which copies them into frames.
const COPY_STEP_BYTES: usize = 64 << 10;

impl BodyStream {
    /// The reader of the cached response body, if this stream sends a body from the response cache.
    pub(in crate::proxy) fn cached(&self) -> Option<&CachedBodyReader> {
        if let Source::Cached(reader) = &self.source { Some(reader) } else { None }
    }
}

impl HttpProxy {
    /// Passes the next chunks of a cached body to the client.
    pub(super) fn cached_step(
        &mut self,
        id: ExchangeId,
        reader: &mut CachedBodyReader,
    ) -> Result<Step, ProxyError> {
        let is_http1 =
            self.exchanges.peek(id).is_some_and(|it| matches!(it.downstream, Downstream::Http1(_)));
        let mut budget = if is_http1 { REFERENCE_STEP_BYTES } else { COPY_STEP_BYTES };
        loop {
            let piece = match reader.next(budget) {
                Piece::Data(piece) => piece,
                Piece::Pending => return Ok(Step::Blocked),
                Piece::End => return Ok(Step::Finished),
                Piece::Truncated => return Err(ProxyError::Truncated),
            };
            let (bytes, is_last) = (piece.bytes(), reader.remaining() == Some(0));
            self.send_cached(id, BodyData { bytes, retained: Some((&piece, 0)) }, is_last);
            budget -= bytes.len();
            if budget == 0 && !is_last {
                return Ok(Step::Ready);
            }
        }
    }

    /// Compresses the next chunk of a cached body for the client, and caches the result for other
    /// clients.
    pub(super) fn encoded_step(
        &mut self,
        id: ExchangeId,
        reader: &mut CachedBodyReader,
        filter: &mut BodyFilter,
    ) -> Result<Step, ProxyError> {
        let piece = reader.next(FILTER_STEP_BYTES);
        let (input, flush, step) = match &piece {
            Piece::Data(piece) if reader.remaining() == Some(0) => {
                (piece.bytes(), Flush::Finish, Step::Finished)
            }
            Piece::Data(piece) => (piece.bytes(), Flush::No, Step::Ready),
            Piece::Pending if filter.is_flushed() => return Ok(Step::Blocked),
            Piece::Pending => (&[][..], Flush::Sync, Step::Blocked),
            Piece::End => (&[][..], Flush::Finish, Step::Finished),
            Piece::Truncated => return Err(ProxyError::Truncated),
        };
        let mut output = std::mem::take(&mut self.streams.output);
        output.clear();
        filter.transform(input, flush, &mut output)?;
        reader.copy_encoded(&output);
        if step == Step::Finished
            && let Some(url_hash) = reader.store_encoded()
        {
            self.cache.report_change(url_hash);
        }
        if !output.is_empty() {
            self.send_cached(id, BodyData::copied(&output), step == Step::Finished);
        }
        self.streams.output = output;
        Ok(step)
    }

    fn send_cached(&mut self, id: ExchangeId, data: BodyData<'_>, is_last: bool) {
        if let Some(exchange) = self.exchanges.get(id) {
            exchange.response.body_bytes += data.bytes.len() as u64;
            exchange.deadlines.last_progress = self.now.mono;
        }
        self.write_response_data(id, data, is_last);
    }
}
