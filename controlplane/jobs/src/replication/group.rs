//! The Raft group `jobs`, which replicates the state of jobs and runs.
//!
//! A scheduler first starts a new epoch. Changes from an earlier epoch have no effect, so a
//! partitioned node cannot launch anything.

use std::io::{self, BufRead};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::room::{self, Need, Reservation};
use raft::{
    Footprint, FootprintEstimator, Group, NodeId, ProposeError, SnapshotWriter, StateMachine,
};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::attachments;
use super::footprint::{TaskEstimator, footprint};
use super::log::{Log, LogError};
use super::member::Member;
use crate::service::Ending;
use crate::state::{Change, State, WorkerId};
use crate::tasks::memory::TableSize;
use crate::tasks::{MAX_RUNS_PER_CHANGE, TaskChange, Tasks};

/// How often a pending proposal checks that this node is still the leader.
const LOOK: Duration = Duration::from_millis(100);
/// Timeout of a leadership transfer.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How often the Raft state machine and the scheduler deduplicate their identical copy-on-write job
/// tables, to save memory. Afterwards, the first write to each chunk of the table has to copy that
/// chunk again.
const SHARE_INTERVAL: Duration = Duration::from_secs(30);

/// The same for the table of tasks, which would otherwise hold each body twice.
const TASK_SHARE_INTERVAL: Duration = Duration::from_secs(1);
/// Size of new tasks from which their table is deduplicated before that interval has passed.
const MAX_UNSHARED_BYTES: usize = 4 << 20;

/// How long a restore waits for the memory of the state that it replaces.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The memory of a state of very small tasks, as a multiple of its snapshot's size.
const MAX_RESIDENT_EXPANSION: usize = 10;

/// Maximum number of new jobs in one log entry.
const MAX_NEW_JOBS: usize = 10_000;

/// A Raft log entry, encoded as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Command {
    /// Makes the given node the job scheduler, and starts a new epoch, which fences off the
    /// previous scheduler.
    Lead(NodeId),
    /// Applies changes to jobs and runs.
    Change {
        /// The epoch (leadership term) of the proposing scheduler, from [`Response::Epoch`].
        /// Changes from an older epoch are ignored.
        epoch: u64,
        /// The changes, in the order in which they apply.
        changes: Vec<Change>,
    },
    /// Imports the state that the first node had before the cluster existed. Its tasks may follow as
    /// changes of epoch 0.
    Adopt(Vec<Change>),
}

impl Command {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (json, rows) = attachments::split(bytes);
        let mut command = serde_json::from_slice(json).ok()?;
        if let Self::Change { changes, .. } | Self::Adopt(changes) = &mut command {
            attachments::attach(changes, rows).ok()?;
        }
        Some(command)
    }
}

/// Encodes a command that consists of `changes`.
fn encode(command: &impl Serialize, changes: &[Change]) -> Result<Vec<u8>, LogError> {
    let mut bytes =
        serde_json::to_vec(command).map_err(|error| LogError::Lost(error.to_string()))?;
    attachments::append(&mut bytes, attachments::rows_of(changes))
        .map_err(|error| LogError::Lost(error.to_string()))?;
    bytes.shrink_to_fit(); // the log keeps them
    Ok(bytes)
}

/// A borrowing form of [`Command`], for serializing changes without copying them.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum CommandRef<'a> {
    Change { epoch: u64, changes: &'a [Change] },
    Adopt(&'a [Change]),
}

/// The state machine's response to a [`Command`], encoded as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Response {
    /// The new scheduler's epoch (leadership term), which it attaches to its changes.
    Epoch(u64),
    /// The command was applied.
    Done,
    /// Another node has become the scheduler.
    Stale,
    /// This release cannot decode the Raft command, which probably comes from a newer one.
    Unknown,
}

/// The committed state of the Raft group `jobs`.
#[derive(Clone, Debug, Default)]
struct CommittedState {
    epoch: u64,
    state: Arc<State>,
    /// See [`JobsMachine::share_tasks_with`].
    standalone_tasks: Option<Tasks>,
}

/// The snapshot format of the committed state.
#[derive(Debug, Serialize, Deserialize)]
struct StoredSnapshot {
    epoch: u64,
    #[serde(rename = "changes", with = "as_changes")]
    state: Arc<State>,
}

/// Serializes a state as a stream of changes. Collecting them first would take many times the
/// state's memory.
mod as_changes {
    use std::fmt;
    use std::sync::Arc;

    use serde::de::{Deserializer, SeqAccess, Visitor};
    use serde::ser::Serializer;

    use crate::state::State;

    pub(crate) fn serialize<S: Serializer>(state: &Arc<State>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(state.snapshot_without_tasks())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<State>, D::Error> {
        from.deserialize_seq(ChangesVisitor).map(Arc::new)
    }

    struct ChangesVisitor;

    impl<'de> Visitor<'de> for ChangesVisitor {
        type Value = State;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("changes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut changes: A) -> Result<State, A::Error> {
            let mut state = State::default();
            while let Some(change) = changes.next_element()? {
                state.apply(change);
            }
            Ok(state)
        }
    }
}

/// The state machine of the Raft group `jobs`.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobsMachine(Arc<Mutex<CommittedState>>);

impl JobsMachine {
    fn committed(&self) -> MutexGuard<'_, CommittedState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the tasks that are added from now on share their data with equal ones of `standalone_tasks`.
    /// After an interrupted adoption the node has them in both logs, and may have room for only one copy.
    pub(crate) fn share_tasks_with(&self, standalone_tasks: Option<Tasks>) {
        self.committed().standalone_tasks = standalone_tasks;
    }

    /// The latest scheduler epoch (leadership term) that this node has applied.
    pub(crate) fn epoch(&self) -> u64 {
        self.committed().epoch
    }

    /// This node's copy of the committed state.
    pub(crate) fn state(&self) -> Arc<State> {
        self.committed().state.clone()
    }

    /// Locks the committed job state for a brief read. Prefer this to [`Self::state`]: while its
    /// `Arc` is held, the next change has to copy all runs.
    pub(crate) fn lock_state(&self) -> impl Deref<Target = State> {
        LockedState(self.committed())
    }
}

struct LockedState<'a>(MutexGuard<'a, CommittedState>);

impl Deref for LockedState<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0.state
    }
}

impl CommittedState {
    /// Publishes the size of the tasks. Before the first epoch, the standalone state has more of them.
    fn measure(&self) {
        if self.epoch > 0 {
            crate::TASK_MEMORY.measure(&self.state);
        }
    }

    fn replace(&mut self, epoch: u64, state: Arc<State>) {
        self.epoch = epoch;
        self.state = state;
        self.measure();
    }

    fn run(&mut self, command: Command) -> Response {
        let changes = match command {
            Command::Lead(_) => {
                self.epoch += 1;
                self.measure();
                return Response::Epoch(self.epoch);
            }
            Command::Change { epoch, .. } if epoch != self.epoch => return Response::Stale,
            Command::Change { changes, .. } => changes,
            // Adopt only once: an interrupted bootstrap proposes it again.
            Command::Adopt(_) if self.epoch > 0 || *self.state != State::default() => {
                return Response::Stale;
            }
            Command::Adopt(changes) => changes,
        };
        let state = Arc::make_mut(&mut self.state);
        for change in changes {
            match change {
                Change::Task(TaskChange::Add { rows }) => {
                    state.add_tasks(&rows, self.standalone_tasks.as_ref());
                }
                change => state.apply(change),
            }
        }

        self.measure();
        Response::Done
    }
}

impl StateMachine for JobsMachine {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        let response = match Command::decode(command) {
            Some(command) => self.committed().run(command),
            None => Response::Unknown,
        };
        serde_json::to_vec(&response).unwrap_or_default()
    }

    fn snapshot(&self) -> SnapshotWriter {
        // Holding the shared state instead would make the next change clone all of it.
        let committed = self.committed();
        let state = Arc::new(committed.state.clone_for_snapshot());
        let snapshot = StoredSnapshot { epoch: committed.epoch, state };

        Box::new(move |to| {
            serde_json::to_writer(&mut *to, &snapshot)?;
            attachments::append(to, snapshot.state.tasks().snapshot())
        })
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), String> {
        if !room::has(Need::Spare, snapshot.len().saturating_mul(MAX_RESIDENT_EXPANSION)) {
            return self.restore_in_place(&mut snapshot).map_err(|error| error.to_string());
        }

        let (json, rows) = attachments::split(snapshot);
        let written = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        let StoredSnapshot { epoch, mut state } = written;
        rows.for_each(|rows| {
            Arc::make_mut(&mut state).apply(Change::Task(TaskChange::Add { rows }))
        });

        self.committed().replace(epoch, state);
        Ok(())
    }

    fn restore_in_place(&mut self, snapshot: &mut dyn BufRead) -> io::Result<()> {
        // Readers wait, so that none sees the empty state.
        let mut committed = self.committed();
        let freed_bytes = TableSize::of(std::mem::take(&mut committed.state).tasks()).memory();
        room::reclaim();

        // Keys must not take the memory of the old tasks meanwhile.
        let reserved = Reservation::new(Need::Work, freed_bytes.min(room::left(Need::Write)));

        let mut json = serde_json::Deserializer::from_reader(&mut *snapshot);
        let StoredSnapshot { epoch, mut state } = StoredSnapshot::deserialize(&mut json)?;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        attachments::read(snapshot, |rows| {
            // A reader or a snapshot may still hold the old tasks.
            while room::is_exhausted() && Instant::now() < deadline {
                std::thread::sleep(LOOK / 10);
                room::reclaim();
            }

            if let Some(reserved) = &reserved {
                reserved.claim_part(TableSize::of_rows(&rows).memory());
            }
            Arc::make_mut(&mut state).add_tasks(&rows, committed.standalone_tasks.as_ref());
            room::release();
        })?;

        committed.replace(epoch, state);
        Ok(())
    }

    fn estimator(&self) -> Option<&'static dyn FootprintEstimator> {
        Some(&TaskEstimator)
    }

    fn footprint(&self) -> Footprint {
        footprint(TableSize::of(self.lock_state().tasks()))
    }

    /// If damage has lost the start of an epoch, the changes of that epoch still apply.
    fn apply_despite_gaps(&mut self, command: &[u8]) {
        let Some(command) = Command::decode(command) else { return };
        let mut committed = self.committed();

        if let Command::Change { epoch, .. } = command {
            committed.epoch = committed.epoch.max(epoch);
        }
        committed.run(command);
    }

    fn restore_despite_damage(&mut self, snapshot: &[u8]) -> bool {
        let state = super::damaged_snapshot::read(snapshot);
        let has_restored = state != State::default();

        // The next change has the epoch, and a wrong one would void it.
        self.committed().replace(0, Arc::new(state));
        has_restored
    }

    /// Restored tasks share their log entries with a change that 0.4.0 does not know.
    fn excludes_older_releases(&self) -> bool {
        self.committed().state.tasks().restored.is_some()
    }
}

/// The scheduler's [`Log`] in a cluster, backed by the Raft group.
pub(crate) struct GroupLog {
    group: Arc<Group>,
    machine: JobsMachine,
    runtime: Handle,
    node: NodeId,
    ending: Arc<Ending>,
    epoch: u64,
    has_tried: bool,
    /// When the Raft state machine and the scheduler last deduplicated their copy-on-write job
    /// tables.
    jobs_shared: Instant,
    /// When the first change of the tasks was committed that the two copies do not share.
    tasks_changed: Option<Instant>,
    /// The size of the tasks that were added since then.
    unshared_bytes: usize,
}

impl GroupLog {
    /// Starts a new epoch, and returns the log with the state to continue from.
    ///
    /// # Errors If another node is the leader.
    pub(crate) fn lead(member: &Member, ending: Arc<Ending>) -> Result<(Self, State), LogError> {
        member
            .check_clock(jiff::Timestamp::now())
            .map_err(|skew| LogError::Lost(skew.to_string()))?;
        let Member { group, runtime, node, machine, .. } = member;
        let mut log = Self {
            group: group.clone(),
            machine: machine.clone(),
            runtime: runtime.clone(),
            node: *node,
            ending,
            epoch: 0,
            has_tried: false,
            jobs_shared: Instant::now(),
            tasks_changed: None,
            unshared_bytes: 0,
        };
        match log.decide(encode(&Command::Lead(*node), &[])?)? {
            Response::Epoch(epoch) => log.epoch = epoch,
            other => return Err(LogError::Lost(format!("unexpected answer {other:?}"))),
        }
        // From here on, only this scheduler changes the state.
        let state = State::clone(&log.machine.state());
        Ok((log, state))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    fn decide(&self, command: Vec<u8>) -> Result<Response, LogError> {
        let gives_up = || self.ending.is_now();
        self.runtime.block_on(decide(&self.group, self.node, command, gives_up))
    }
}

impl Log for GroupLog {
    fn propose(&mut self, changes: &[Change]) -> Result<(), LogError> {
        // New jobs need no atomic commit, and a million of them are too large for one message.
        let is_new = |change: &&Change| matches!(change, Change::Schedule { .. });
        let (new, others) = changes.split_at(changes.iter().take_while(is_new).count());
        // Neither do the parts of a request that repeats or deletes very many tasks.
        let others = others.split_inclusive(|change| {
            matches!(change, Change::Task(TaskChange::Repeat(_, runs, _) | TaskChange::Delete(_, runs, _))
                if runs.len() == MAX_RUNS_PER_CHANGE)
        });
        for changes in new.chunks(MAX_NEW_JOBS).chain(others) {
            match self
                .decide(encode(&CommandRef::Change { epoch: self.epoch, changes }, changes)?)?
            {
                Response::Done => {}
                other => {
                    return Err(LogError::Lost(format!("another node schedules jobs: {other:?}")));
                }
            }
        }
        Ok(())
    }

    fn share(&mut self, state: &State, changes: &[Change]) {
        if changes.iter().any(|it| matches!(it, Change::Task(_))) {
            self.tasks_changed.get_or_insert_with(Instant::now);
        }
        self.unshared_bytes += attachments::rows_of(changes).map(|it| it.0.len()).sum::<usize>();

        let mut committed = self.machine.committed();
        // Skip the sharing while a reader holds the state.
        if committed.epoch == self.epoch
            && let Some(own) = Arc::get_mut(&mut committed.state)
        {
            own.share_ended_runs(state, changes);

            let is_due = self.tasks_changed.is_some_and(|it| it.elapsed() > TASK_SHARE_INTERVAL);
            let max_bytes = if room::is_short() { 0 } else { MAX_UNSHARED_BYTES };
            if is_due || self.unshared_bytes > max_bytes {
                own.share_tasks(state);
                self.tasks_changed = None;
                self.unshared_bytes = 0;
            }

            let has_new_jobs = changes.iter().any(|it| matches!(it, Change::Schedule { .. }));
            if has_new_jobs || self.jobs_shared.elapsed() > SHARE_INTERVAL {
                own.share_jobs(state);
                self.jobs_shared = Instant::now();
            }
        }
    }

    fn shorten(&mut self, _: &State) -> Result<(), LogError> {
        Ok(()) // the group does that itself
    }

    fn is_superseded(&self) -> bool {
        self.machine.epoch() != self.epoch
    }

    fn hand_over(&mut self) -> bool {
        let status = self.group.status();
        let others = status.voters.iter().filter(|node| **node != self.node);
        let behind = |node: &&NodeId| status.behind.get(*node).copied().unwrap_or(u64::MAX);
        let Some(next) = others.min_by_key(behind) else { return false };
        if std::mem::replace(&mut self.has_tried, true) {
            return false;
        }
        let leads = || self.group.status().leader == Some(self.node);
        self.runtime.block_on(async {
            let end = Instant::now() + HAND_OVER;
            if self.group.transfer(*next).await.is_ok() {
                while leads() && Instant::now() < end {
                    tokio::time::sleep(LOOK / 10).await;
                }
            }
            !leads()
        })
    }
}

/// Proposes a command, and waits for its result while this node is the leader.
async fn decide(
    group: &Group,
    node: NodeId,
    command: Vec<u8>,
    gives_up: impl Fn() -> bool,
) -> Result<Response, LogError> {
    let lost = |reason: String| LogError::Lost(reason);
    let mut proposal = std::pin::pin!(group.propose(command));
    loop {
        tokio::select! {
            response = &mut proposal => {
                let response = response.map_err(|error: ProposeError| lost(error.to_string()))?;
                return serde_json::from_slice(&response).map_err(|error| lost(error.to_string()));
            }
            () = tokio::time::sleep(LOOK) => {
                if group.status().leader != Some(node) || gives_up() {
                    return Err(lost("this node is no longer the leader".into()));
                }
            }
        }
    }
}

/// Imports the jobs of a formerly standalone node into the group, or completes an interrupted import.
/// Returns false if the group has had a scheduler.
///
/// # Errors If this node is not the leader, or `gives_up`.
pub(crate) fn adopt(
    member: &Member,
    state: State,
    gives_up: impl Fn() -> bool,
) -> Result<bool, LogError> {
    let Member { group, runtime, node, machine, .. } = member;
    let commit = |command| runtime.block_on(decide(group, *node, command, || false));

    // This entry has no effect if an earlier import has stored it.
    commit(encode_adoption(&state, *node)?)?;
    if machine.epoch() > 0 {
        return Ok(false);
    }

    // The tasks move in pieces, since the node may have no room for a second copy.
    let adopted = machine.lock_state().tasks().clone();
    for rows in state.into_tasks().into_rows_missing_in(adopted) {
        while group.awaits_compaction() && !gives_up() {
            std::thread::sleep(LOOK / 10);
        }
        if gives_up() {
            return Err(LogError::Lost("the node is shutting down".into()));
        }
        // The rows return on another thread's heap.
        if !room::has(Need::Write, 0) {
            room::reclaim();
        }

        let changes = &[Change::Task(TaskChange::Add { rows })];
        match commit(encode(&CommandRef::Change { epoch: 0, changes }, changes)?)? {
            Response::Done => {}
            other => return Err(LogError::Lost(format!("unexpected answer {other:?}"))),
        }
    }
    Ok(true)
}

/// Encodes [`Command::Adopt`] with all of a standalone node's state except its tasks.
fn encode_adoption(state: &State, node: NodeId) -> Result<Vec<u8>, LogError> {
    // Nodes below feature level 7 may join the new cluster, and could not read a restore's progress.
    // But a restore that bootstraps the cluster for its identity still holds its tasks with that.
    let is_portable = |change: &Change| match change {
        Change::Task(TaskChange::Restored(progress)) => !progress.held.is_empty(),
        _ => true,
    };

    let changes = state.snapshot_without_tasks().filter(is_portable).map(|change| match change {
        Change::Run(id, mut run) => {
            let tries = run.tries.map_or(0, |tries| tries.count);
            run.workers = (1..=tries).map(|_| WorkerId(node)).collect();
            Change::Run(id, run)
        }
        change => change,
    });
    let changes: Vec<Change> = changes.collect();
    encode(&CommandRef::Adopt(&changes), &changes)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::RunResult;
    use crate::state::{Cause, Ending as RunEnding, RunId};
    use documents::schedule::JobName;

    #[test]
    fn bodies_are_stored_as_they_are_in_entries_and_snapshots() {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {http: {url: 'http://a/'}}\n";
        let (jobs, now) =
            (documents::load_text("a.yaml", text, 1).unwrap().jobs, Timestamp::UNIX_EPOCH);
        let mut scheduler = crate::Scheduler::new(State::default(), jobs, 1, now);
        for body in ["\"a\"\0\n", "ü"] {
            let task = crate::NewTask { body: Some(body.into()), ..Default::default() };
            scheduler.enqueue_tasks("a", &[task], now).unwrap();
        }
        let changes = scheduler.take().0;
        let entry = encode(&CommandRef::Change { epoch: 0, changes: &changes }, &changes).unwrap();
        let (mut machine, mut restored) = (JobsMachine::default(), JobsMachine::default());
        machine.apply(&entry);
        let mut snapshot = Vec::new();
        machine.snapshot()(&mut snapshot).unwrap();
        restored.restore(&snapshot).unwrap();
        assert_eq!([&*machine.state(), &*restored.state()], [scheduler.state(); 2]);
        restored.restore_in_place(&mut &snapshot[..]).unwrap();
        assert_eq!(&*restored.state(), scheduler.state());
        assert!([entry, snapshot].iter().all(|it| it.windows(5).any(|it| it == b"\"a\"\0\n")));
    }

    #[test]
    fn an_adoption_may_be_interrupted_after_any_entry() {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {http: {url: 'http://a/'}}\n";
        let jobs = documents::load_text("a.yaml", text, 1).unwrap().jobs;
        let now = Timestamp::UNIX_EPOCH;
        let mut scheduler = crate::Scheduler::new(State::default(), jobs, 1, now);
        for id in 0..9 {
            let body = Some("x".repeat(60_000));
            let task = crate::NewTask { id: Some(id.to_string()), body, ..Default::default() };
            scheduler.enqueue_tasks("a", &[task], now).unwrap();
        }
        let mut state = scheduler.state().clone();
        state.apply(Change::Task(TaskChange::Delete("a".into(), vec![RunId(2)], now)));

        let adopt = |machine: &mut JobsMachine, entries: usize| {
            machine.apply(&encode_adoption(&state, 1).unwrap());

            let adopted = machine.lock_state().tasks().clone();
            for rows in state.clone().into_tasks().into_rows_missing_in(adopted).take(entries) {
                let changes = &[Change::Task(TaskChange::Add { rows })];
                machine.apply(&encode(&CommandRef::Change { epoch: 0, changes }, changes).unwrap());
            }
        };

        assert_eq!(state.tasks().snapshot().count(), 4);
        for entries in 0..=4 {
            let mut machine = JobsMachine::default();
            adopt(&mut machine, entries);
            adopt(&mut machine, usize::MAX);
            assert!(*machine.state() == state, "after {entries} entries");
        }
    }

    /// A state with 200 tasks, of which half are gone, and the entry that has made it.
    fn state_with_tasks() -> (State, Vec<u8>) {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {http: {url: 'http://a/'}}\n";
        let jobs = documents::load_text("a.yaml", text, 1).unwrap().jobs;
        let now = Timestamp::UNIX_EPOCH;
        let mut scheduler = crate::Scheduler::new(State::default(), jobs, 1, now);
        let task = |id: u32| crate::NewTask {
            id: Some(id.to_string()),
            body: Some("x".into()),
            ..Default::default()
        };
        scheduler.enqueue_tasks("a", &(0..200).map(task).collect::<Vec<_>>(), now).unwrap();

        let mut state = scheduler.into_state();
        let first_half = (1..=100).map(RunId).collect();
        state.apply(Change::Task(TaskChange::Delete("a".into(), first_half, now)));

        let changes: Vec<Change> = state.snapshot().collect();
        let entry = encode(&CommandRef::Change { epoch: 0, changes: &changes }, &changes).unwrap();
        (state, entry)
    }

    fn snapshot_of(machine: &JobsMachine) -> Vec<u8> {
        let mut snapshot = Vec::new();
        machine.snapshot()(&mut snapshot).unwrap();
        snapshot
    }

    #[test]
    fn an_entry_and_a_snapshot_are_estimated_like_the_state_that_they_become() {
        let (_, entry) = state_with_tasks();
        let mut machine = JobsMachine::default();
        machine.apply(&entry);
        let snapshot = snapshot_of(&machine);

        assert!(machine.footprint().resident > 3 * snapshot.len() as u64);
        assert_eq!(TaskEstimator.of_command(&entry), machine.footprint());
        assert_eq!(TaskEstimator.of_snapshot(&mut &snapshot[..]).unwrap(), machine.footprint());
    }

    #[test]
    fn the_tasks_of_an_interrupted_adoption_are_in_memory_once() {
        fn full() -> Option<room::Room> {
            Some(room::Room { free: 3, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
        }
        let body = |state: &State| {
            let details = state.tasks().of("a").unwrap().details(RunId(200)).unwrap();
            details.body.unwrap().as_ptr()
        };

        let (standalone, entry) = state_with_tasks();
        let mut machine = JobsMachine::default();
        machine.share_tasks_with(Some(standalone.tasks().clone()));

        machine.apply(&entry);
        assert_eq!(body(&machine.state()), body(&standalone));

        let snapshot = snapshot_of(&machine);
        room::with_source(full, || machine.restore(&snapshot)).unwrap();
        assert_eq!(body(&machine.state()), body(&standalone));
        assert!(*machine.state() == standalone);
    }

    #[test]
    fn ended_runs_are_in_memory_once() {
        let mut machine = JobsMachine::default();
        let (job, run, at): (JobName, _, _) = ("backup".into(), RunId(1), Timestamp::UNIX_EPOCH);
        let begin = vec![
            Change::Schedule { job: job.clone(), since: at, expression: 1 },
            Change::Create {
                run,
                job: job.clone(),
                scheduled: at,
                cause: Cause::Request,
                open: false,
                part: None,
                after: None,
            },
        ];
        let end = vec![Change::End {
            run,
            ending: RunEnding::Failed,
            at,
            detail: "no".into(),
            // A run with a long output is not packed.
            result: Some(RunResult { output: "x".repeat(1_000), ..RunResult::default() }.into()),
        }];
        let mut scheduler = State::default();
        for (changes, has_ended) in [(begin, false), (end, true)] {
            changes.iter().for_each(|change| scheduler.apply(change.clone()));
            let command = CommandRef::Change { epoch: 0, changes: &changes };
            let response = machine.apply(&serde_json::to_vec(&command).expect("JSON"));
            assert_eq!(response, b"\"done\"");
            let mut committed = machine.committed();
            Arc::get_mut(&mut committed.state)
                .expect("nobody else's")
                .share_ended_runs(&scheduler, &changes);
            assert_eq!(*committed.state, scheduler);
            let runs =
                std::ptr::eq(&*committed.state.run(run).unwrap(), &*scheduler.run(run).unwrap());
            let lists = std::ptr::eq(committed.state.runs_of(&job), scheduler.runs_of(&job));
            assert_eq!([runs, lists], [has_ended; 2]);
        }
    }
}
