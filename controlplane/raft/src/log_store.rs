//! openraft's log storage. All entries after the snapshot are in memory, and the disk is read only
//! at startup.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::room;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};

use tokio::sync::Notify;

use super::compaction::MAX_BYTES;
use super::log_file::{Done, Journal, Kind, Record};
use super::memory_check::is_loading;
use super::types::{Entry, LogId, TypeConfig, Vote};
use super::wire::Wire;

/// Size from which a message to a follower takes no further entry. The follower copies it three
/// times, and may have little free memory.
const MAX_MESSAGE_BYTES: usize = 512 << 10;
/// Interval at which a log that does not grow is compared with its limit, which follows the room.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    /// Approximate memory of `entries`.
    bytes: usize,
}

impl Memory {
    fn from_records(records: Vec<Record>) -> io::Result<Self> {
        let mut memory = Self::default();
        for Record { kind, index, body } in records {
            let unknown = || {
                let text = format!("Raft's log: a newer version has written entry {index}");
                io::Error::new(io::ErrorKind::InvalidData, text)
            };
            match kind {
                Kind::Entry => {
                    memory.add(Entry::from_bytes(&body).ok_or_else(unknown)?);
                }
                Kind::Truncate => memory.truncate(index),
                Kind::Vote => memory.vote = Some(Vote::from_bytes(&body).ok_or_else(unknown)?),
                Kind::Purge => memory.purged = Some(LogId::from_bytes(&body).ok_or_else(unknown)?),
                Kind::Committed => {
                    memory.committed = Some(LogId::from_bytes(&body).ok_or_else(unknown)?);
                }
            }
        }

        let first = memory.purged.map_or(0, |purged| purged.index + 1);
        memory.purge(first);
        Ok(memory)
    }

    fn add(&mut self, entry: Entry) {
        self.bytes += size(&entry);
        if let Some(before) = self.entries.insert(entry.log_id.index, entry) {
            self.bytes -= size(&before);
        }
    }

    /// Removes the entries from the given index on.
    fn truncate(&mut self, first: u64) {
        let gone = self.entries.split_off(&first);
        self.bytes -= gone.values().map(size).sum::<usize>();
    }

    /// Removes the entries before the given index.
    fn purge(&mut self, first: u64) {
        let kept = self.entries.split_off(&first);
        let gone = std::mem::replace(&mut self.entries, kept);
        self.bytes -= gone.values().map(size).sum::<usize>();
    }
}

fn size(entry: &Entry) -> usize {
    /// Approximate memory of an entry without its command.
    const HEAD: usize = 128;
    match &entry.payload {
        EntryPayload::Normal(command) => HEAD + command.0.len(),
        _ => HEAD,
    }
}

/// The Raft log in memory, backed by a [`Journal`].
#[derive(Clone)]
pub(super) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    journal: Arc<dyn Journal>,
    /// The log size above which compaction is due.
    limit: Arc<AtomicUsize>,
    /// Notified when the log exceeds `limit`.
    grown: Arc<Notify>,
}

/// The entries that remain after the truncations and purges among `records`.
///
/// # Errors
/// If a newer version has written a record.
pub(super) fn entries(records: Vec<Record>) -> io::Result<Vec<Entry>> {
    Ok(Memory::from_records(records)?.entries.into_values().collect())
}

impl LogStore {
    /// Rebuilds the log from the records in its journal.
    ///
    /// # Errors
    /// If a record does not decode.
    pub(super) fn new(journal: Arc<dyn Journal>, records: Vec<Record>) -> io::Result<Self> {
        let memory = Memory::from_records(records)?;

        let store = Self {
            memory: Arc::new(Mutex::new(memory)),
            journal,
            limit: Arc::new(AtomicUsize::new(MAX_BYTES)),
            grown: Arc::default(),
        };
        if store.exceeds_limit() {
            store.grown.notify_one();
        }
        Ok(store)
    }

    /// Sets the log size above which compaction is due.
    pub(super) fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Ordering::Relaxed);
    }

    /// The log size above which compaction is due. It is small while the node is short of memory.
    pub(super) fn limit(&self) -> usize {
        let limit = self.limit.load(Ordering::Relaxed);

        if is_loading() || room::is_short() { limit.min(room::unit() / 2) } else { limit }
    }

    /// Waits until the log exceeds its size limit.
    pub(super) async fn is_long(&self) {
        loop {
            let _ = tokio::time::timeout(ROOM_INTERVAL, self.grown.notified()).await;
            // The log may have been compacted since the notification.
            if self.exceeds_limit() {
                return;
            }
        }
    }

    /// Approximate memory of the log's entries.
    pub(super) fn bytes(&self) -> usize {
        self.memory().bytes
    }

    /// Approximate memory of the entries after `index`.
    pub(super) fn bytes_after(&self, index: Option<u64>) -> usize {
        let first = index.map_or(0, |index| index + 1);

        self.memory().entries.range(first..).map(|(_, entry)| size(entry)).sum()
    }

    /// The entries after `index`.
    pub(super) fn entries_after(&self, index: Option<u64>) -> Vec<Entry> {
        let first = index.map_or(0, |index| index + 1);

        self.memory().entries.range(first..).map(|(_, entry)| entry.clone()).collect()
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.bytes() > self.limit()
    }

    /// The last index to purge so that about `bytes` of the newest entries remain.
    pub(super) fn last_before(&self, bytes: usize) -> Option<u64> {
        let memory = self.memory();
        let mut sum = 0;
        let mut newest = memory.entries.iter().rev();
        let found = newest.find(|(_, entry)| {
            sum += size(entry);
            sum > bytes
        });
        found.map(|(index, _)| *index)
    }

    /// Locks the in-memory log. Ignores poisoning: values are replaced whole, so a panic leaves
    /// them consistent.
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, kind: Kind, index: u64, body: Vec<u8>, done: Option<Done>) {
        self.journal.append(vec![Record { kind, index, body }], done);
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.memory().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let memory = self.memory();
        let mut entries = Vec::new();
        let mut bytes = 0;

        for (_, entry) in memory.entries.range(start..end.max(start)) {
            if bytes >= MAX_MESSAGE_BYTES {
                break;
            }
            bytes += size(entry);
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.memory();
        let last = memory.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: last.or(memory.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (notify, flushed) = tokio::sync::oneshot::channel();
        let done: Done = Box::new(move |written| drop(notify.send(written)));
        self.record(Kind::Vote, 0, vote.to_bytes(), Some(done));
        flushed.await.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))??;
        self.memory().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.memory().committed = committed;
        if let Some(committed) = committed {
            // openraft awaits this for each committed batch, so a separate sync would halve the
            // throughput.
            self.record(Kind::Committed, committed.index, committed.to_bytes(), None);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut memory = self.memory();
        let mut records = Vec::new();
        for entry in entries {
            let index = entry.log_id.index;
            records.push(Record { kind: Kind::Entry, index, body: entry.to_bytes() });
            memory.add(entry);
        }
        if memory.bytes > self.limit() {
            self.grown.notify_one();
        }
        // Under the lock, so that journal and memory have the same order.
        self.journal.append(records, Some(Box::new(move |written| flushed.io_completed(written))));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        let mut memory = self.memory();
        memory.truncate(first);
        // No sync is needed: the next entry or vote follows in the same journal.
        self.record(Kind::Truncate, first, Vec::new(), None);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let mut memory = self.memory();
        memory.purged = Some(last);
        memory.purge(last.index + 1);
        // At once, since writing this record deletes the segments.
        self.record(Kind::Purge, last.index, last.to_bytes(), Some(Box::new(drop)));
        Ok(())
    }
}
