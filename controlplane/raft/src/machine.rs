//! The state machine of a group as openraft drives it, and its snapshot on disk.

use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atomic_file::stored_file;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::Notify;

use super::compaction::MAX_BYTES;
use super::memory_check::lacks_room;
use super::snapshot::{self, Content, FILE, Snapshot, SnapshotData, SnapshotHandle, invalid};
use super::types::{Entry, LogId, Response, SnapshotMeta, StoredMembership, TypeConfig};
use super::wire::Wire;
use crate::footprint::{Footprint, FootprintEstimator};
use crate::storage_health::StorageHealth;

/// Commands above this size are applied on a blocking thread, so that heartbeats continue.
const LONG_COMMAND: usize = 64 << 10;

/// Nice value of the thread that builds a snapshot, which takes seconds for a large state and must
/// not delay commits. On a contended core the thread still gets a tenth.
const SNAPSHOT_NICE: i32 = 10;

/// Serializes a captured state straight to its file, so that a large one is not in memory twice.
pub type SnapshotWriter = Box<dyn Fn(&mut dyn io::Write) -> io::Result<()> + Send>;

/// The state machine of a Raft group. It must be deterministic: no clock, randomness or file
/// access.
pub trait StateMachine: Send + 'static {
    /// Applies a committed command. The result goes to the proposer.
    fn apply(&mut self, command: &[u8]) -> Vec<u8>;

    /// Captures the current state. The returned closure serializes it later, on another thread.
    fn snapshot(&self) -> SnapshotWriter;

    /// Replaces the state with a snapshot.
    ///
    /// # Errors
    /// If the snapshot does not decode.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String>;

    /// Like [`Self::restore`], on a node whose memory has no room for the snapshot, or for a second
    /// state. An error may leave any state.
    ///
    /// # Errors
    /// If the snapshot cannot be read, or does not decode.
    fn restore_in_place(&mut self, snapshot: &mut dyn BufRead) -> io::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.restore(&bytes).map_err(invalid)
    }

    /// The estimator for a state that takes far more memory than its commands and snapshots.
    fn estimator(&self) -> Option<&'static dyn FootprintEstimator> {
        None
    }

    /// The memory of the current state, as [`Self::estimator`] counts it.
    fn footprint(&self) -> Footprint {
        Footprint::default()
    }

    /// Applies a command of a stopped node's log, which may lack earlier ones.
    fn apply_despite_gaps(&mut self, command: &[u8]) {
        self.apply(command);
    }

    /// Restores the readable part of a stopped node's snapshot whose checksum is wrong. Returns
    /// whether there was any.
    fn restore_despite_damage(&mut self, snapshot: &[u8]) -> bool {
        self.restore(snapshot).is_ok()
    }

    /// Whether an older release must not start with this state. It would skip the commands that it
    /// does not know, but refuses such a snapshot, so one is stored as soon as this becomes true.
    fn excludes_older_releases(&self) -> bool {
        false
    }
}

struct State {
    meta: SnapshotMeta,
    machine: Box<dyn StateMachine>,
}

/// Adapts a [`StateMachine`] to openraft, and stores its snapshots.
#[derive(Clone)]
pub(super) struct Machine {
    state: Arc<Mutex<State>>,
    file: PathBuf,
    /// Locked while `file` is written, because openraft builds and installs snapshots concurrently.
    writing: Arc<Mutex<()>>,
    /// The metadata of the snapshot in `file`.
    saved: Arc<Mutex<Option<SnapshotMeta>>>,
    /// The footprint of the state, which is readable while that is locked.
    footprint: Arc<Mutex<Footprint>>,
    pub(super) estimator: Option<&'static dyn FootprintEstimator>,
    is_closed: Arc<AtomicBool>,
    /// Whether openraft may build a snapshot; see [`Self::allow_snapshot`].
    is_snapshot_allowed: Arc<AtomicBool>,
    snapshot_required: Arc<Notify>,
    pub(super) compaction_requested: Arc<Notify>,
    pub(super) health: StorageHealth,
}

impl Machine {
    /// Opens the state machine and restores the last snapshot, if there is one.
    ///
    /// # Errors
    /// When the snapshot cannot be read.
    pub(super) fn open(dir: &Path, machine: Box<dyn StateMachine>) -> io::Result<Self> {
        let estimator = machine.estimator();
        let state = State { meta: SnapshotMeta::default(), machine };
        let opened = Self {
            state: Arc::new(Mutex::new(state)),
            file: dir.join(FILE),
            writing: Arc::default(),
            saved: Arc::default(),
            footprint: Arc::default(),
            estimator,
            is_closed: Arc::default(),
            is_snapshot_allowed: Arc::default(),
            snapshot_required: Arc::default(),
            compaction_requested: Arc::default(),
            health: StorageHealth::default(),
        };
        if let Some(snapshot) = snapshot::read(&opened.file)? {
            opened.restore(&snapshot)?;
            *opened.saved() = Some(snapshot.meta);
        }
        Ok(opened)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn saved(&self) -> MutexGuard<'_, Option<SnapshotMeta>> {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn footprint(&self) -> Footprint {
        *self.footprint.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_footprint(&self, state: &State) {
        let footprint = state.machine.footprint();

        *self.footprint.lock().unwrap_or_else(PoisonError::into_inner) = footprint;
    }

    fn handle(&self, meta: SnapshotMeta) -> SnapshotHandle {
        SnapshotHandle { meta, snapshot: SnapshotData::Stored(self.file.clone()) }
    }

    /// Stores a snapshot of the leader. Blocks until the disk accepts it.
    pub(super) fn save(&self, snapshot: &Snapshot) {
        self.health.retry(&self.file.display().to_string(), || {
            self.write(&snapshot.meta, |to| snapshot.snapshot.write_to(to))
        });
    }

    /// Stores a snapshot of the current state. Blocks until the disk accepts it.
    fn save_current(&self) -> SnapshotMeta {
        let mut meta = SnapshotMeta::default();

        // Each attempt captures the state anew, since one that has shrunk may fit.
        self.health.retry(&self.file.display().to_string(), || {
            let state = self.state();
            let write_state = state.machine.snapshot();
            meta = state.meta.clone();
            drop(state);

            self.write(&meta, write_state)
        });
        meta
    }

    /// Writes a snapshot, unless a newer one is stored.
    fn write(
        &self,
        meta: &SnapshotMeta,
        write_state: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let write = |to: &mut dyn io::Write| {
            to.write_all(&meta.to_bytes())?;
            write_state(to)
        };

        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let saved = self.saved().as_ref().and_then(|meta| meta.last_log_id);
        if saved <= meta.last_log_id && !self.is_closed.load(Ordering::Acquire) {
            stored_file::prepare_with(&self.file, FILE, write)?.commit()?;
            *self.saved() = Some(meta.clone());
        }
        Ok(())
    }

    /// The size of the stored snapshot.
    pub(super) fn snapshot_bytes(&self) -> usize {
        std::fs::metadata(&self.file).map_or(0, |file| file.len() as usize)
    }

    /// Permits openraft to build one snapshot even if the state is large. Snapshots of a large
    /// state are otherwise skipped, because they are expensive.
    pub(super) fn allow_snapshot(&self) {
        self.is_snapshot_allowed.store(true, Ordering::Release);
    }

    /// Whether a snapshot permitted by [`Self::allow_snapshot`] is still pending.
    pub(super) fn is_snapshot_allowed(&self) -> bool {
        self.is_snapshot_allowed.load(Ordering::Acquire)
    }

    /// Waits until [`StateMachine::excludes_older_releases`] becomes true. Returns the log index that
    /// a snapshot must cover.
    pub(super) async fn required_snapshot(&self) -> u64 {
        self.snapshot_required.notified().await;
        self.state().meta.last_log_id.map_or(0, |last| last.index)
    }

    /// Waits for a call of [`Group::compact`](crate::Group::compact). Returns the last applied index.
    pub(super) async fn requested_compaction(&self) -> Option<u64> {
        self.compaction_requested.notified().await;
        self.state().meta.last_log_id.map(|last| last.index)
    }

    /// Waits for a snapshot that is being written, and prevents further snapshot writes.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        drop(self.writing.lock());
    }

    fn apply_one(&self, entry: Entry) -> Response {
        let mut state = self.state();
        state.meta.last_log_id = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Response::default(),
            EntryPayload::Normal(command) => {
                let was_excluding = state.machine.excludes_older_releases();
                let response = state.machine.apply(&command.0);
                self.publish_footprint(&state);

                if !was_excluding && state.machine.excludes_older_releases() {
                    self.snapshot_required.notify_one();
                }
                Response(response)
            }
            EntryPayload::Membership(members) => {
                state.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                Response::default()
            }
        }
    }

    fn restore(&self, snapshot: &Snapshot) -> io::Result<()> {
        let mut state = self.state();
        match &snapshot.snapshot {
            Content::Memory(bytes) => state.machine.restore(bytes).map_err(invalid)?,
            Content::File(file) => state.machine.restore_in_place(&mut BufReader::new(file))?,
        }
        state.meta = snapshot.meta.clone();
        self.publish_footprint(&state);
        Ok(())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotHandle> {
        let machine = self.clone();
        // Without room, new entries wait for this snapshot, and a new thread would touch another heap.
        if lacks_room() {
            let build = move || machine.handle(machine.save_current());
            return Ok(tokio::task::spawn_blocking(build).await?);
        }

        let build = move || {
            // The nice value is per thread and cannot be lowered again, so a pool thread won't do.
            let _ = rustix::process::nice(SNAPSHOT_NICE);
            machine.handle(machine.save_current())
        };
        let (sender, built) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("snapshot".into())
            .spawn(move || _ = sender.send(build()))?;
        built.await.map_err(io::Error::other)
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.state();
        Ok((state.meta.last_log_id, state.meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let response = match &entry.payload {
                EntryPayload::Normal(command) if command.0.len() > LONG_COMMAND => {
                    let machine = self.clone();
                    tokio::task::spawn_blocking(move || machine.apply_one(entry)).await?
                }
                _ => self.apply_one(entry),
            };
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    /// Returns a snapshot builder if the state is small, `force` is set, or compaction has allowed
    /// a snapshot. openraft triggers snapshots by entry count, and would otherwise rewrite a large
    /// state after a few small entries.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let is_allowed = self.is_snapshot_allowed.swap(false, Ordering::AcqRel);
        (force || is_allowed || self.snapshot_bytes() <= MAX_BYTES).then(|| self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> io::Result<()> {
        let handle = SnapshotHandle { meta: meta.clone(), snapshot: data };
        let machine = self.clone();
        let installed = tokio::task::spawn_blocking(move || {
            let snapshot = snapshot::load(handle)?;
            machine.save(&snapshot);
            machine.restore(&snapshot)
        });
        installed.await?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotHandle>> {
        Ok(self.saved().clone().map(|meta| self.handle(meta)))
    }
}
