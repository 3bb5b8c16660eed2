//! The shard's side of the journal: loading at startup, and holding replies until they are durable.
//!
//! A batch of changes gets its sequence number before any reply that reflects it leaves the shard,
//! to clients or to other shards. With durability `always`, replies to clients wait until all
//! batches numbered so far are on disk, so that no client sees a change that a crash could undo. If
//! the disk stops accepting writes, the held replies are dropped and their clients disconnected.
//! Later clients are served.
//!
//! ```text
//! Loading: chunks of records -> all shards have loaded and have a journal port -> Open
//! turn:    changes -> end_batch -> replies: sent, or held until written() reaches them
//! ```

#![forbid(unsafe_code)]

mod fragments;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use driver::{ConnKey, Driver, Payload, Wait};
use shards::change_table::ReadSet;
use shards::command::{Availability, Shard};
use shards::ids::SlotId;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use storage::loading::{LoadPort, LoadStep};
use storage::port::{JournalPort, JournalState};
use storage::snapshots::{SnapshotPort, SnapshotStep};
use store::fault;
use store::journal::{Position, Recorder};
use store::persistence::Durability;

use super::links::Mesh;
use super::member::ShardMember;
use super::{CacheServer, Context};
use crate::channel::ring::Receiver;
use crate::replication::port::Mode;

/// Maximum number of chunks of stored keys that a shard loads at startup per event loop iteration:
/// about 0.6 ms.
const PORTIONS_PER_TURN: usize = 2;
/// Polling interval while the shard waits for other shards, the disk or a snapshot.
const POLL_INTERVAL_NS: u64 = 1_000_000;
/// Size of freed journal buffers from which the heap is trimmed.
const MIN_TRIMMED_BYTES: usize = 2 << 20;
/// How long new Redis clients are held back at startup while keys load from disk. A node with few
/// keys is ready within 0.1 s, and scripts that only wait for its port to open expect it to serve.
const LOADING_GRACE: Nanos = Nanos::SECOND;
/// How long replies are held while the disk rejects writes. After this time no shard accepts writes
/// any more, so later replies need not wait: they cannot reflect a write that could be lost. The
/// first shard to time out tells the others, so that a client that reconnects does not wait again
/// on another shard.
const GIVE_UP_AFTER: Nanos = Nanos(1_000 * Nanos::MILLISECOND.0);
/// How long a stopping shard waits for the journal writer thread to take its last changes.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A shard's connections to the storage threads, on a node with a data directory.
pub struct ShardStorage {
    /// Delivers the stored records at startup.
    pub load: LoadPort,
    /// Delivers the shard's channel to the journal writer thread, once all shards have loaded their
    /// keys.
    pub journal: Receiver<JournalPort>,
    /// Number of shards that are connected to the journal writer thread. Writes start when all are.
    pub attached: Arc<AtomicU16>,
    /// The shard's channel to the snapshot thread.
    pub snapshots: SnapshotPort,
}

/// What has become of a reply that was passed to [`Context::send_reply`].
pub(crate) enum SendOutcome {
    /// The driver has taken the reply. It returns the payload if the send has completed.
    Released(Option<Payload>),
    /// The reply waits until the preceding changes are durable and replicated.
    Held,
}

/// A shard's state for the write-ahead log, snapshots and replication.
#[derive(Default)]
pub(super) struct Commit {
    pub(super) loading: Option<ShardStorage>,
    /// The deadline until which new Redis clients wait for keys to load instead of being refused.
    loads_until: Nanos,
    /// Whether more stored keys may be ready to load from disk without waiting, during startup.
    has_more_to_load: bool,
    port: Option<JournalPort>,
    snapshots: Option<SnapshotPort>,
    /// The result of the last step of a running snapshot.
    snapshot: Option<SnapshotStep>,
    /// Whether a step of a snapshot or resync waits for the end of the open batch.
    owes_chunk: bool,
    /// Whether the shard is shutting down, so that changes go to the write-ahead log without the
    /// usual batching delay.
    closing: bool,
    /// Whether clients that write have to wait until the disk has caught up.
    pub(super) behind: bool,
    /// Whether commands that only remove data are exempt from `behind`.
    pub(super) admits_removals: bool,
    /// The time since which the disk has been rejecting writes.
    refused_since: Option<Nanos>,
    /// Whether replies have stopped waiting for the failed disk.
    has_given_up: bool,
    /// When the shard must next pass its buffered changes to the journal writer thread, even
    /// without new writes.
    again: Option<Nanos>,
    /// Replies that wait until the write-ahead log is on disk up to the given position.
    held: VecDeque<(Position, ConnKey, Payload)>,
    /// The shard's part in replication; `None` in a simulation.
    pub(super) member: Option<Box<ShardMember>>,
}

/// Whether replies must wait for the write-ahead log to reach the disk: with `durability: always`,
/// or while earlier replies are still held, so that they stay in order after durability is lowered.
#[inline]
fn replies_wait(held: &VecDeque<(Position, ConnKey, Payload)>, settings: &Settings) -> bool {
    settings.durability == Durability::Always || !held.is_empty()
}

impl Commit {
    /// The deadline until which new Redis clients wait for keys to load.
    pub(super) fn loads_until(&self) -> Nanos {
        self.loads_until
    }

    /// Ends the current batch of key changes, if any, and assigns its position in the write-ahead
    /// log. Must precede every reply that reflects the changes.
    #[inline]
    fn end_batch(&mut self, shard: &mut Shard, mesh: Option<&mut Mesh>, now: Now) {
        if shard.store.recorder.is_some() || self.is_replicated() {
            self.end_recorded_batch(shard, mesh, now);
        }
    }

    #[inline]
    fn end_recorded_batch(&mut self, shard: &mut Shard, mesh: Option<&mut Mesh>, now: Now) {
        let mesh = mesh.filter(|_| shard.partition.key_shards() > 1);
        let may_end = mesh.is_none_or(|mesh| self.end_ordered_batch(shard, &mut mesh.log, now));
        if self.is_replicated() {
            self.end_replicated_batch(shard, may_end, now);
        }
        if !may_end {
            self.again = self.port.as_ref().map(|_| now.mono);
            return;
        }
        if let (Some(port), Some(recorder)) = (&mut self.port, shard.store.recorder.as_deref_mut())
        {
            let needs_sync = self.member.as_ref().is_some_and(|member| member.slots.needs_sync());
            let urgent = self.closing || needs_sync || replies_wait(&self.held, &shard.settings);
            self.again = port.end_turn(recorder, now.mono, urgent);
        }
    }

    /// Abandons the current snapshot, and takes no further one.
    pub(super) fn stop_snapshots(&mut self) {
        (self.snapshots, self.snapshot) = (None, None);
    }

    pub(super) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    pub(super) fn has_journal(&self) -> bool {
        self.port.is_some()
    }

    #[inline]
    fn is_replicated(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.mode != Mode::Standalone)
    }

    #[inline]
    fn holds_no_replies(&self) -> bool {
        self.held.is_empty()
            && self
                .member
                .as_ref()
                .is_none_or(|it| it.gated.is_empty() && it.gated_reads.is_empty())
    }

    /// The write-ahead log position of the node's latest batch of key changes.
    #[inline]
    fn end(&self) -> Position {
        match (&self.port, &self.member) {
            (Some(port), _) => port.end(),
            (None, Some(member)) => Position(member.port.shared.last_batch.load(Ordering::Acquire)),
            (None, None) => Position(0),
        }
    }

    /// Ends the current batch of key changes if it `may_end`, assigns its position in the
    /// write-ahead log, and copies it for the replicas.
    fn end_replicated_batch(&mut self, shard: &mut Shard, may_end: bool, now: Now) {
        let Some(member) = &mut self.member else { return };
        if let Some(recorder) =
            shard.store.recorder.as_deref_mut().filter(|it| may_end && it.is_open())
        {
            if let Some(port) = &mut self.port {
                member.stream(port.end_batch(recorder, now.mono), recorder);
            } else {
                let position =
                    Position(member.port.shared.last_batch.fetch_add(1, Ordering::AcqRel) + 1);
                recorder.end_batch(position);
                member.stream(position, recorder);
                recorder.discard_all();
            }
        }
        member.take_published(shard);
        member.flush();
        if let Some(replication) = &mut shard.replication {
            (replication.batch_ends, replication.end) = (replication.batch_ends + 1, self.end());
        }
    }

    /// Whether a reply must wait for the disk. `end` is the write-ahead log position of the node's
    /// last change when the reply was built.
    #[inline]
    fn awaits_disk(&self, end: Position, settings: &Settings) -> bool {
        let is_unwritten = |port: &JournalPort| port.written() < end;
        replies_wait(&self.held, settings)
            && !fault::is_active("replies_before_sync")
            && !self.has_given_up
            && self.port.as_ref().is_some_and(is_unwritten)
    }

    /// Shortens the shard's sleep `wait` as far as loading, the journal or a snapshot require.
    #[inline(always)]
    pub(super) fn wait(&self, wait: Wait, now: Now) -> Wait {
        let until = |wait: Wait, deadline: Option<Nanos>| {
            deadline.map_or(wait, |at| wait.at_most(at.since(now.mono).0))
        };
        let wait = until(wait, self.again);
        let wait = until(wait, self.port.as_ref().and_then(JournalPort::spares_expire));
        let member = self.member.as_ref().filter(|_| self.loading.is_none());
        let wait = member.map_or(wait, |member| member.wait(wait));
        match self.snapshot {
            _ if self.has_more_to_load => Wait::Poll,
            Some(SnapshotStep::More) => Wait::Poll,
            Some(SnapshotStep::Waiting | SnapshotStep::Held(_)) => wait.at_most(POLL_INTERVAL_NS),
            _ if self.loading.is_some() || self.behind => wait.at_most(POLL_INTERVAL_NS),
            _ if self.refused_since.is_some() && !self.held.is_empty() => {
                wait.at_most(POLL_INTERVAL_NS)
            }
            _ => wait,
        }
    }

    /// Advances a running snapshot by one step. The current batch of changes must have been ended.
    #[inline]
    fn take_snapshot(&mut self, shard: &mut Shard, end: Position) {
        if let (Some(port), Some(snapshots)) = (&self.port, &mut self.snapshots) {
            let member = self.member.as_deref();
            let end = member.and_then(|member| member.applied).unwrap_or(end);
            let end =
                if fault::is_active("snapshot_position_stale") { port.written() } else { end };
            self.snapshot = Some(match member.is_some_and(ShardMember::is_following) {
                true => SnapshotStep::Waiting,
                false => snapshots.step(&mut shard.store, end),
            });
        }
    }

    /// `Some` if a snapshot needs work in this event loop iteration; `Some(true)` if that work is
    /// the snapshot's first step.
    #[inline]
    pub(super) fn snapshot_turn(&self) -> Option<bool> {
        let snapshots = self.snapshots.as_ref().filter(|snapshots| snapshots.is_busy())?;
        Some(snapshots.is_new())
    }

    /// Announces that the shard is about to sleep. Returns `true` if held replies can already be
    /// sent.
    #[inline]
    pub(super) fn must_not_park(&self) -> bool {
        if self.member.as_ref().is_some_and(|member| member.must_not_park()) {
            return true;
        }
        match (&self.port, self.held.front()) {
            (Some(port), Some((position, ..))) => !port.may_sleep_until(*position),
            _ => false,
        }
    }

    /// Withdraws the wake-up request that [`Self::must_not_park`] registered before the shard went
    /// to sleep.
    #[inline]
    pub(super) fn awake(&self) {
        if let Some(port) = self.port.as_ref().filter(|_| !self.held.is_empty()) {
            port.awake();
        }
    }
}

impl<D: Driver> Context<'_, D> {
    /// Ends the current batch of key changes and assigns its position in the write-ahead log. Must
    /// be called before any reply or message leaves the shard.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        self.commit.end_batch(self.shard, self.mesh.as_deref_mut(), self.now);
    }

    /// Whether clients that write must wait for the write-ahead log to catch up. Commands forwarded
    /// from other shards still run, so that no shard waits for another.
    #[inline]
    pub(crate) fn is_journal_behind(&self) -> bool {
        self.commit.behind
    }

    /// Whether even clients that only remove data must wait.
    pub(crate) fn holds_removals(&self) -> bool {
        self.commit.behind && !self.commit.admits_removals
    }

    /// Advances a running snapshot or full resync by one step, and writes a requested marker of
    /// `cluster verify`. Returns the locked hash slot that one of them has to wait for, if any.
    #[inline(always)]
    pub(crate) fn step_snapshot(&mut self) -> Option<SlotId> {
        let is_recorded = self.commit.is_replicated() || self.commit.has_journal();
        if is_recorded { self.step_recorded_snapshot() } else { None }
    }

    fn step_recorded_snapshot(&mut self) -> Option<SlotId> {
        let is_replicated = self.commit.is_replicated();
        let member = self.commit.member.as_mut();
        let unmarked = member.and_then(|it| it.verification.write_marker(self.shard, self.now));
        self.end_batch();

        let end = match &mut self.mesh {
            Some(mesh) if self.shard.partition.key_shards() > 1 => {
                self.commit.chunk_position(self.shard, &mut mesh.log)
            }
            _ => Some(self.commit.end()),
        };
        let Some(end) = end else { return unmarked };

        self.commit.take_snapshot(self.shard, end);
        let member = self.commit.member.as_mut().filter(|_| is_replicated);
        let held = member.and_then(|it| it.step_walk(self.shard, it.applied.unwrap_or(end)));
        match self.commit.snapshot {
            Some(SnapshotStep::Held(slot)) => Some(slot),
            _ => held.or(unmarked),
        }
    }

    /// Sends a reply, or holds it until the preceding changes are durable and replicated.
    #[inline]
    pub(crate) fn send_reply(
        &mut self,
        key: ConnKey,
        payload: Payload,
        reads: &ReadSet,
    ) -> SendOutcome {
        if self.commit.is_replicated() || replies_wait(&self.commit.held, &self.shard.settings) {
            // A replica's replies reflect only committed changes.
            if self.shard.replica.is_some() && self.commit.holds_no_replies() {
                return SendOutcome::Released(self.send_to_client(key, payload));
            }
            let end = self.commit.end();
            if let Some(member) = &mut self.commit.member
                && !(member.gated.is_empty() && member.is_open_for(end))
            {
                match reads {
                    ReadSet::Keys(..) => {
                        member.gated_reads.push_back((*reads, (end, key, payload)))
                    }
                    _ => member.gated.push_back((end, key, payload)),
                }
                return SendOutcome::Held;
            }
            if self.commit.awaits_disk(end, &self.shard.settings) {
                self.commit.held.push_back((end, key, payload));
                return SendOutcome::Held;
            }
        }
        SendOutcome::Released(self.send_to_client(key, payload))
    }

    /// The position of the node's last batch of changes. The shard's open batch is not included.
    pub(crate) fn last_change(&self) -> Position {
        self.commit.end()
    }

    /// Whether a reply that reflects the changes up to `end` may be sent now.
    pub(crate) fn is_committed(&self, end: Position) -> bool {
        let is_replicated = self.commit.member.as_ref().is_none_or(|it| it.is_open_for(end));

        self.shard.replica.is_some()
            || is_replicated && !self.commit.awaits_disk(end, &self.shard.settings)
    }

    /// Sends a reply that need not wait. Returns the payload if the send completed synchronously,
    /// which for a connection without a socket means that the caller must pass it on.
    #[inline]
    pub(crate) fn send_to_client(&mut self, key: ConnKey, payload: Payload) -> Option<Payload> {
        if key.is_socketless() { Some(payload) } else { self.driver.send(key, payload) }
    }

    /// Whether connections must record the keys that they read, for [`Self::send_reply`].
    #[inline]
    pub(crate) fn needs_read_sets(&self) -> bool {
        self.commit.member.as_ref().is_some_and(|it| it.port.shared.changes.needs_read_sets())
    }

    /// Whether a reply waits for the disk or for replicas.
    #[inline]
    pub(crate) fn holds_replies(&self) -> bool {
        !self.commit.holds_no_replies()
    }

    /// The next held reply that may now be sent, because its changes are durable and replicated.
    pub(crate) fn next_durable_reply(&mut self) -> Option<(ConnKey, Payload)> {
        while let Some(reply) = self.commit.member.as_mut().and_then(|it| it.next_released()) {
            if !self.commit.awaits_disk(reply.0, &self.shard.settings) {
                return Some((reply.1, reply.2));
            }
            self.commit.held.push_back(reply);
        }
        let written = self.commit.port.as_ref()?.written();
        self.commit.held.front().filter(|(at, ..)| *at <= written)?;
        self.commit.held.pop_front().map(|(_, key, payload)| (key, payload))
    }

    /// The next held reply to drop because the disk has failed.
    pub(crate) fn next_abandoned_reply(&mut self) -> Option<(ConnKey, Payload)> {
        let reply = self.commit.has_given_up.then(|| self.commit.held.pop_front()).flatten();
        reply.map(|(_, key, payload)| (key, payload))
    }
}

impl CacheServer {
    /// Makes the shard load its keys from the data directory before serving, and journal its
    /// changes afterwards.
    pub fn with_storage(&mut self, storage: ShardStorage) {
        self.shard.availability = Availability::Loading;
        self.shard.persistence = storage.snapshots.persistence();
        self.commit.loading = Some(storage);
        self.commit.loads_until = self.now.mono.after(LOADING_GRACE);
    }

    /// Polls the journal's state at the start of an event loop iteration.
    #[inline]
    pub(super) fn begin_commit(&mut self) {
        if self.commit.loading.is_some() {
            return self.load_keys();
        }
        if self.shard.journal_progress.take_request() {
            self.commit.end_batch(&mut self.shard, self.mesh.as_mut(), self.now);
            let written = self.commit.port.as_ref().map(JournalPort::written);
            self.shard.journal_progress.record(self.commit.end(), written);
        }
        let Some(port) = &mut self.commit.port else { return };
        if let Some(recorder) = &mut self.shard.store.recorder {
            port.take_back(recorder);
        }
        let recorder = self.shard.store.recorder.as_deref_mut();
        if port.free_spare_buffers(recorder, self.now.mono) >= MIN_TRIMMED_BYTES {
            self.shard.stats.heap_trim_requests.add(1);
        }
        let needs_sync =
            self.commit.member.as_ref().is_some_and(|member| member.slots.needs_sync());
        port.set_eager(needs_sync);
        port.set_always(self.shard.settings.durability == Durability::Always);
        self.commit.refused_since = match port.state() {
            JournalState::Open => None,
            _ => self.commit.refused_since.or(Some(self.now.mono)),
        };
        let since = self.commit.refused_since;
        if since.is_some_and(|since| self.now.mono >= since.after(GIVE_UP_AFTER)) {
            port.give_up();
        }
        self.commit.has_given_up = port.has_given_up();
        // A failed journal rejects writes immediately, so writers need not wait for it.
        self.commit.behind =
            port.state() == JournalState::Open && port.is_behind(self.commit.behind);
        let is_optional = self.shard.settings.is_journal_optional();
        port.set_optional(is_optional);
        self.shard.availability = match port.state() {
            JournalState::Open => Availability::Open,
            JournalState::Full | JournalState::Blocked if is_optional => Availability::Open,
            JournalState::Failed if is_optional => {
                self.shard.persistence.lose_journal();
                Availability::Open
            }
            JournalState::Full => Availability::NoWrites(
                "MISCONF The disk is full, so changes cannot be stored: writes are taken again \
                 when there is room",
            ),
            JournalState::Blocked => Availability::NoWrites(
                "MISCONF The journal cannot create a file, so changes cannot be stored: the log of \
                 the node has the reason",
            ),
            JournalState::Failed => Availability::NoWrites(
                "MISCONF The journal has failed, so changes cannot be stored: check the disk and \
                 restart the node",
            ),
        };
    }

    #[inline(never)]
    fn load_keys(&mut self) {
        let Some(storage) = &mut self.commit.loading else { return };
        self.commit.has_more_to_load = false;
        if self.commit.port.is_none() {
            for chunk in 1..=PORTIONS_PER_TURN {
                self.shard.raise_replay_packing();
                match storage.load.step(&mut self.shard.store, self.now) {
                    Ok(LoadStep::Loaded) if chunk < PORTIONS_PER_TURN => {}
                    Ok(LoadStep::Loaded) => {
                        self.commit.has_more_to_load = true;
                        return;
                    }
                    Ok(LoadStep::Done) => break,
                    // The thread that reads the files reports the error and stops the node.
                    Ok(LoadStep::Waiting | LoadStep::Abandoned) | Err(_) => return,
                }
            }
            let Some(port) = storage.journal.pop() else { return };
            let slots = self.shard.partition.slots(self.shard.id);
            self.shard.store.record_changes(Recorder::new(self.shard.id), slots);
            if let Some(mesh) = &self.mesh {
                let cursor = port.cursor();
                mesh.log.set_position_source(move || cursor.take_position());
            }
            self.commit.port = Some(*port);
            storage.attached.fetch_add(1, Ordering::AcqRel);
        }
        if storage.attached.load(Ordering::Acquire) == self.shard.partition.shards() {
            let storage = self.commit.loading.take();
            self.commit.snapshots = storage.map(|storage| storage.snapshots);
            self.handle.loaded_bytes.set(self.shard.store.memory_used() as u64);
            self.shard.finish_loading();
        }
    }

    /// Whether keys are being loaded. None may expire meanwhile, since a later record may extend
    /// its TTL.
    #[inline]
    pub(super) fn is_loading(&self) -> bool {
        self.commit.is_loading()
    }

    /// Abandons the current snapshot, and takes no further one.
    pub fn stop_snapshots(&mut self) {
        self.commit.stop_snapshots();
    }

    /// Flushes the last changes before the shard stops.
    pub fn end_commit(&mut self, driver: &mut impl Driver) -> io::Result<()> {
        // A part with a position that never runs would leave a gap, at which the journal ends.
        let (mut cx, protocols) = self.split(driver);
        cx.mesh.iter_mut().for_each(|mesh| mesh.log.close_gate(cx.now.mono));
        protocols.catch_up(&mut cx);
        let start = driver.monotonic();
        loop {
            let now = Now { mono: driver.monotonic(), ..self.now };
            self.commit.closing = true;
            self.commit.end_batch(&mut self.shard, self.mesh.as_mut(), now);
            let late = u128::from(now.mono.since(start).0) > FINAL_FLUSH_TIMEOUT.as_nanos();
            let has_buffer = self.commit.member.as_ref().is_some_and(|member| member.has_buffer());
            if self.commit.again.is_none() && !has_buffer || late {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
