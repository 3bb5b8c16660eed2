//! The stream of one session at the standby: it turns the source's messages into the standby's batches.

use store::ScanCursor;
use store::journal::{Record, RecordError, split_records};

use super::cursor::{Cursor, copy_records};
use super::reassembly::Reassembly;
use crate::log::{Block, LogPosition};
use crate::message::{Body, ResyncChunk};
use crate::resync::IncomingResync;

/// Size from which a batch ends at the next boundary of the source's batches.
const BATCH_BYTES: usize = if cfg!(test) { 256 } else { 128 << 10 };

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
    input: Reassembly,
    /// The position of the last batch received.
    position: Option<LogPosition>,
    resync: Option<IncomingResync>,
    /// The records of the unfinished batch.
    open: Vec<u8>,
}

impl IncomingStream {
    pub(super) fn new(session: u64, position: Option<LogPosition>, may_resync: bool) -> Self {
        Self {
            session,
            received: 0,
            may_resync,
            input: Reassembly::default(),
            position,
            resync: None,
            open: Vec::new(),
        }
    }

    pub(super) fn resync_percent(&self) -> Option<u8> {
        self.resync.as_ref().map(IncomingResync::percent)
    }

    /// The further memory that the unfinished message will take: its rest, and then one copy.
    pub(super) fn needed_bytes(&self) -> usize {
        self.input.message_bytes().saturating_add(self.input.missing_bytes())
    }

    /// The memory that the unfinished message and its copy take together.
    pub(super) fn peak_bytes(&self) -> usize {
        self.input.message_bytes().saturating_mul(2)
    }

    /// Consumes the next bytes of the stream. After an error, the finished batches are still valid.
    pub(super) fn receive(
        &mut self,
        mut bytes: &[u8],
        writer: &mut BatchWriter<'_>,
    ) -> Result<(), StreamError> {
        self.received += bytes.len() as u64;
        while let Some(message) = self.input.next_message(&mut bytes)? {
            self.handle(message.body, writer)?;
        }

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
            if let Some(resync) = &mut self.resync {
                resync.prepare_for(records, &mut self.open);
            }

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
        let shard = chunk.shard;
        let resync = self.resync.as_mut().ok_or(StreamError::Message)?;
        let is_part = chunk.range.is_none() || resync.is_amid_chunk(shard);
        let records = resync.chunk(chunk);

        let is_definition = |record: &Record<'_>| matches!(record, Record::Defined { .. });
        if has_catalog {
            Record::CatalogCleared.encode(&mut self.open);
            self.open.extend_from_slice(writer.settings);
            copy_records(&records, &mut self.open, is_definition)?;
        }

        if is_part {
            // A standby serves reads during a resync, and may keep an incomplete copy. So no batch
            // ends while a partial key is visible.
            copy_records(&records, &mut self.open, |record| !is_definition(record))?;
            resync.hide_partial_keys(shard, &mut self.open);
            self.end_full_batch(writer);
        } else {
            let mut rest = &records[..];
            while !rest.is_empty() {
                let keys;
                (keys, rest) = split_records(rest, BATCH_BYTES);
                copy_records(keys, &mut self.open, |record| !is_definition(record))?;
                self.end_full_batch(writer);
            }
        }

        self.resync.take_if(|resync| resync.is_done());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base::ids::{DbId, SlotId};
    use base::time::{Now, UnixMs};
    use store::journal::Loader;
    use store::{Store, StoreConfig};

    use super::super::wire::Term;
    use super::*;

    const DB: DbId = DbId(0);
    const KEY: &[u8] = b"key";

    /// Passes a part of a chunk to `stream`, and applies the batches that it yields at once.
    fn apply_part(stream: &mut IncomingStream, store: &mut Store, part: ResyncChunk) {
        let term = Term { pairing: 1, generation: 1 };
        let cursor =
            Cursor { term, epoch: 1, position: None, source_epoch: 0, current_at: UnixMs(0) };
        let mut writer = BatchWriter { cursor, settings: &[], databases: 1, batches: Vec::new() };

        stream.add_chunk(part, &mut writer).unwrap();

        assert_eq!(writer.batches.len(), 1, "nothing is held");
        let loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        loader.chunk(store, &writer.batches[0], Now::default()).unwrap();
    }

    fn length_and_expiry(store: &Store) -> Vec<(usize, Option<UnixMs>)> {
        let mut keys = Vec::new();
        store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
            keys.push((entry.value.bytes().len(), entry.expires));
        });
        keys
    }

    #[test]
    fn a_key_is_stored_part_by_part_and_counts_as_expired_until_the_last() {
        let slot = base::slot::slot_of(KEY);
        let part = |offset: usize| {
            let mut records = Vec::new();
            let bytes = &[1; BATCH_BYTES];
            Record::Written { db: DB, slot, key: KEY, offset: offset as u32, bytes }
                .encode(&mut records);
            ResyncChunk { resync: 1, shard: 0, range: None, records }
        };
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        let mut stream = IncomingStream::new(1, None, true);
        stream.resync = Some(IncomingResync::new(7));

        apply_part(&mut stream, &mut store, part(0));
        assert_eq!(length_and_expiry(&store), [(BATCH_BYTES, Some(UnixMs(1)))]);

        let mut last = part(BATCH_BYTES);
        last.range = Some((ScanCursor(1), ScanCursor(2)));
        Record::Expiry { db: DB, slot, key: KEY, expires: None }.encode(&mut last.records);
        apply_part(&mut stream, &mut store, last);
        assert_eq!(length_and_expiry(&store), [(2 * BATCH_BYTES, None)]);
    }
}
