//! The stream of one session at the standby: it turns the source's messages into the standby's batches.

use std::collections::BTreeMap;

use store::ScanCursor;
use store::journal::{Record, RecordError, split_records};

use super::cursor::{Cursor, copy_records};
use crate::log::{Block, LogPosition};
use crate::message::{Body, Message, ResyncChunk};
use crate::resync::IncomingResync;

/// Size from which a batch ends at the next boundary of the source's batches.
const BATCH_BYTES: usize = if cfg!(test) { 256 } else { 128 << 10 };
/// Capacity of the input buffer that is kept after a long message.
const KEPT_INPUT_BYTES: usize = 1 << 20;

/// Why a standby cannot use the stream of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// A message is malformed, or does not continue the stream.
    #[error("a message is malformed or out of order")]
    Message,
    /// A journal record is malformed, or of a later release.
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// Collects the batches that one response yields.
pub(super) struct BatchWriter<'a> {
    /// The cursor of the last finished batch.
    pub(super) cursor: Cursor,
    /// The records that restore the standby's own stored settings.
    pub(super) settings: &'a [u8],
    pub(super) databases: u8,
    pub(super) batches: Vec<Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct IncomingStream {
    pub(super) session: u64,
    pub(super) received: u64,
    /// Whether the standby has allowed this session to begin with a full resync.
    pub(super) may_resync: bool,
    /// The received part of the next message.
    input: Vec<u8>,
    /// The position of the last batch received.
    position: Option<LogPosition>,
    resync: Option<IncomingResync>,
    /// The parts so far of each shard's chunk. They are applied together, because a standby serves
    /// reads during a resync, and may keep an incomplete copy.
    chunk_parts: BTreeMap<u16, Vec<u8>>,
    /// The records of the unfinished batch.
    open: Vec<u8>,
}

impl IncomingStream {
    pub(super) fn new(session: u64, position: Option<LogPosition>, may_resync: bool) -> Self {
        Self {
            session,
            received: 0,
            may_resync,
            input: Vec::new(),
            position,
            resync: None,
            chunk_parts: BTreeMap::new(),
            open: Vec::new(),
        }
    }

    pub(super) fn resync_percent(&self) -> Option<u8> {
        self.resync.as_ref().map(IncomingResync::percent)
    }

    /// Consumes the next bytes of the stream. After an error, the finished batches are still valid.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        writer: &mut BatchWriter<'_>,
    ) -> Result<(), StreamError> {
        self.received += bytes.len() as u64;
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        while let Some((length, body)) = rest.split_first_chunk()
            && let Some((message, after)) =
                body.split_at_checked(u64::from_le_bytes(*length) as usize)
        {
            self.handle(Message::decode(message).map_err(|_| StreamError::Message)?.body, writer)?;
            rest = after;
        }
        let consumed = input.len() - rest.len();
        if consumed > 0 {
            input.drain(..consumed);
            input.shrink_to(KEPT_INPUT_BYTES);
        }
        self.input = input;
        if !self.open.is_empty() || writer.cursor.position != self.copy_position() {
            self.end_batch(writer);
        }
        Ok(())
    }

    fn copy_position(&self) -> Option<LogPosition> {
        self.position.filter(|_| self.resync.is_none())
    }

    fn end_batch(&mut self, writer: &mut BatchWriter<'_>) {
        writer.cursor.position = self.copy_position();
        writer.cursor.source_epoch = self.position.map_or(0, |position| position.epoch);
        writer.cursor.append_to(&mut self.open);
        writer.batches.push(std::mem::take(&mut self.open));
    }

    fn end_full_batch(&mut self, writer: &mut BatchWriter<'_>) {
        if self.open.len() >= BATCH_BYTES {
            self.end_batch(writer);
        }
    }

    fn handle(&mut self, body: Body, writer: &mut BatchWriter<'_>) -> Result<(), StreamError> {
        match body {
            Body::Resync(start) if std::mem::take(&mut self.may_resync) => {
                self.position = Some(start.position);
                self.resync = Some(IncomingResync::new(start.seed));
                // The users stay until the source's arrive, so that no password is ever missing.
                let flush = IncomingResync::flush_records(writer.databases);
                Ok(copy_records(&flush, &mut self.open, |it| *it != Record::CatalogCleared)?)
            }
            Body::Batches(previous, block) if Some(previous) == self.position => {
                self.add_block(&block, writer)
            }
            Body::Chunk(chunk) => self.add_chunk(chunk, writer),
            _ => Err(StreamError::Message),
        }
    }

    fn add_block(
        &mut self,
        block: &Block,
        writer: &mut BatchWriter<'_>,
    ) -> Result<(), StreamError> {
        for (offset, records) in (block.first..).zip(block.batches()) {
            // A change of a key whose chunk is still to come is part of that chunk.
            let is_loaded = |record: &Record<'_>| match (&self.resync, record.key()) {
                (Some(resync), Some((_, _, key))) => resync.is_loaded(key),
                _ => true,
            };
            copy_records(records, &mut self.open, is_loaded)?;
            self.position = Some(LogPosition { epoch: block.epoch, offset });
            self.end_full_batch(writer);
        }
        Ok(())
    }

    fn add_chunk(
        &mut self,
        chunk: ResyncChunk,
        writer: &mut BatchWriter<'_>,
    ) -> Result<(), StreamError> {
        let has_catalog = chunk.range.is_some_and(|(from, _)| from == ScanCursor(0));
        let is_last_part = chunk.range.is_some();
        let parts = self.chunk_parts.entry(chunk.shard).or_default();

        parts.extend(self.resync.as_mut().ok_or(StreamError::Message)?.chunk(chunk));
        if !is_last_part {
            return Ok(());
        }

        let records = std::mem::take(parts);
        let is_definition = |record: &Record<'_>| matches!(record, Record::Defined { .. });
        if has_catalog {
            Record::CatalogCleared.encode(&mut self.open);
            self.open.extend_from_slice(writer.settings);
            copy_records(&records, &mut self.open, is_definition)?;
        }
        let mut rest = &records[..];
        while !rest.is_empty() {
            let part;
            (part, rest) = split_records(rest, BATCH_BYTES);
            copy_records(part, &mut self.open, |record| !is_definition(record))?;
            self.end_full_batch(writer);
        }
        self.resync.take_if(|resync| resync.is_done());
        Ok(())
    }
}
