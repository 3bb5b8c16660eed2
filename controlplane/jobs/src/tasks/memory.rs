//! The memory that the node grants to tasks. It belongs to the process, not to one scheduler, so it
//! outlasts each change of the leader.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use base::room::{Need, Reservation, STEP_BYTES};
use documents::schedule::JobName;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::rows::{Row, Rows};
use super::{TaskError, Tasks, Usage};
use crate::job_state::lock;
use crate::state::{State, WorkerId};

/// The copies of a request's body until the scheduler has counted its tasks: received, parsed, packed,
/// and for the log.
pub(crate) const REQUEST_COPIES: usize = 4;

/// The approximate memory of a task besides its data.
pub(crate) const RECORD_BYTES: usize = 128;
/// The further memory of a task while all tasks change or move at once, as by `job cancel --all`: its
/// outcome, and the scheduler's copy of both. The measured peak is 256 bytes; 32 are a margin.
const CHANGE_BYTES: usize = 2 * RECORD_BYTES + 32;
/// The approximate memory of the outcome and the ID of a task that is gone.
const OUTCOME_BYTES: usize = 128;
/// An entry of the index of IDs. A change of many tasks copies the whole index, since IDs have no order.
const ID_ENTRY_BYTES: usize = 32;
/// Tasks may grow by the room divided by this: half of it, at twice their size because of the log.
const ROOM_DIVISOR: u64 = 4;
/// How long a member's limit holds without a heartbeat, so that a node that is gone refuses nothing.
const LIMIT_LIFETIME: Duration = Duration::from_secs(10);

/// The node's limits for new tasks.
pub static TASK_MEMORY: TaskMemory = TaskMemory {
    share: AtomicU64::new(u64::MAX),
    room: AtomicU64::new(u64::MAX),
    reported_room: AtomicU64::new(u64::MAX),
    room_shrunk: Notify::const_new(),
    held: AtomicU64::new(0),
    outcomes: AtomicU64::new(0),
    needed_for_change: AtomicU64::new(0),
    refusals: AtomicU64::new(0),
    latest_refusal: Mutex::new(Refusal { largest_job: None, lacking_node: None }),
};

/// Reserves the memory for the copies of a request of `bytes`. `None` if the node has no room. A short
/// request always passes, so that the tasks of a full node can be deleted.
pub fn reserve_request(bytes: usize) -> Option<Reservation> {
    if bytes < STEP_BYTES {
        return Some(Reservation::default());
    }

    let reservation = Reservation::new(Need::Work, bytes.saturating_mul(REQUEST_COPIES));
    if reservation.is_none() {
        TASK_MEMORY.count_refusal(None, None);
    }
    reservation
}

/// The type of [`TASK_MEMORY`].
#[derive(Debug)]
pub struct TaskMemory {
    share: AtomicU64,
    /// The bytes that the node has left for data that stays; `u64::MAX` while they are ample.
    room: AtomicU64,
    /// The room of which the latest heartbeat has offered a part.
    reported_room: AtomicU64,
    room_shrunk: Notify,
    held: AtomicU64,
    outcomes: AtomicU64,
    needed_for_change: AtomicU64,
    refusals: AtomicU64,
    latest_refusal: Mutex<Refusal>,
}

/// The counts from which the memory of a table of tasks, or of some of its rows, is estimated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TableSize {
    usage: Usage,
    outcomes: usize,
    remembered_ids: usize,
}

impl TableSize {
    pub(crate) fn of(tasks: &Tasks) -> Self {
        Self {
            usage: tasks.usage(),
            outcomes: tasks.ids.outcomes.len(),
            remembered_ids: tasks.ids.remembered_count(),
        }
    }

    pub(crate) fn of_rows(rows: &Rows) -> Self {
        let mut size = Self::default();
        let (_, rows) = rows.decode();

        for row in rows {
            match row {
                Row::Task(_, task) => {
                    size.usage.tasks += 1;
                    size.usage.bytes += task.fields().counted_bytes();
                }
                Row::Remembered(..) => size.remembered_ids += 1,
                Row::Outcome(..) => size.outcomes += 1,
            }
        }
        size
    }

    /// The memory of the tasks, with the outcomes of those that are gone.
    pub(crate) fn memory(self) -> usize {
        self.usage.memory() + self.outcome_bytes()
    }

    fn outcome_bytes(self) -> usize {
        self.outcomes * OUTCOME_BYTES
    }

    /// The further memory while all tasks are deleted, or move into a cluster.
    pub(crate) fn needed_for_change(self) -> usize {
        self.usage.tasks * CHANGE_BYTES + self.remembered_ids * ID_ENTRY_BYTES
    }
}

/// The cause of a refusal of new tasks.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    /// The job that held the most.
    pub(crate) largest_job: Option<JobName>,
    /// The member that lacked room, if that was another node.
    pub(crate) lacking_node: Option<WorkerId>,
}

impl TaskMemory {
    /// Sets the bytes that the tasks of all jobs may take, unless a job has limits of its own.
    pub fn set_share(&self, bytes: u64) {
        self.share.store(bytes, Relaxed);
    }

    /// Sets the bytes that the node has left for data that stays. `None` while they are ample.
    pub fn set_room(&self, bytes: Option<u64>) {
        let room = bytes.unwrap_or(u64::MAX);
        self.room.store(room, Relaxed);

        // The scheduler may fill half of the reported room, so it must hear before that is gone.
        if room < self.reported_room.load(Relaxed) / 4 * 3 {
            self.room_shrunk.notify_one();
        }
    }

    /// Publishes the size of this node's tasks, so that no reader needs their lock.
    pub(crate) fn measure(&self, state: &State) {
        let size = TableSize::of(state.tasks());
        let needed_for_change = size.needed_for_change() + state.needed_for_cancel();

        self.held.store(size.memory() as u64, Relaxed);
        self.outcomes.store(size.outcome_bytes() as u64, Relaxed);
        self.needed_for_change.store(needed_for_change as u64, Relaxed);
    }

    /// The memory of this node's tasks, with the outcomes of those that are gone.
    pub fn held(&self) -> u64 {
        self.held.load(Relaxed)
    }

    pub(crate) fn outcome_bytes(&self) -> u64 {
        self.outcomes.load(Relaxed)
    }

    /// The memory that must stay free so that all tasks and runs can be cancelled, or the tasks move into a
    /// cluster.
    pub fn needed_for_change(&self) -> u64 {
        self.needed_for_change.load(Relaxed)
    }

    /// Like [`Self::offer`], for a heartbeat to the scheduler.
    pub(crate) fn report_offer(&self) -> Option<u64> {
        self.reported_room.store(self.room.load(Relaxed), Relaxed);
        self.offer()
    }

    /// Returns once other consumers have taken a quarter of the room of the latest heartbeat.
    pub(crate) async fn offer_outdated(&self) {
        self.room_shrunk.notified().await;
    }

    pub(super) fn share(&self) -> u64 {
        self.share.load(Relaxed)
    }

    /// The memory by which all tasks may grow on this node. `None` while its room is ample.
    pub(crate) fn offer(&self) -> Option<u64> {
        let room = self.room.load(Relaxed);

        (room != u64::MAX).then_some(room / ROOM_DIVISOR)
    }

    /// Counts tasks that were refused for lack of memory, for `status`.
    pub fn count_refusal(&self, largest_job: Option<&JobName>, lacking_node: Option<WorkerId>) {
        self.refusals.fetch_add(1, Relaxed);
        *lock(&self.latest_refusal) = Refusal { largest_job: largest_job.cloned(), lacking_node };
    }

    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Relaxed)
    }

    pub(crate) fn latest_refusal(&self) -> Refusal {
        lock(&self.latest_refusal).clone()
    }
}

/// What a member reports while its memory is not ample, in bytes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MemberMemory {
    /// The memory of the tasks that it has.
    pub(crate) tasks: u64,
    /// The memory by which the state of jobs may grow on it.
    pub(crate) offer: u64,
}

/// The memory of each other member, with the time of its report.
#[derive(Debug, Default)]
pub(crate) struct MemberLimits(BTreeMap<WorkerId, (MemberMemory, Instant)>);

impl MemberLimits {
    pub(crate) fn set(&mut self, node: WorkerId, memory: Option<MemberMemory>) {
        match memory {
            Some(memory) => self.0.insert(node, (memory, Instant::now())),
            None => self.0.remove(&node),
        };
    }

    /// Checks that tasks which take `used` may grow by `added` on each member.
    pub(crate) fn admit(&self, used: Usage, added: Usage, job: &JobName) -> Result<(), TaskError> {
        let Some(node) = self.lacking_member(used.memory() + added.memory()) else { return Ok(()) };

        TASK_MEMORY.count_refusal(Some(job), Some(node));
        Err(TaskError::MemberOutOfMemory { node, used })
    }

    /// Checks that this node and each member have room for `bytes` of a backup, beside the tasks that
    /// take `used`.
    pub(crate) fn admit_restore(&self, used: Usage, bytes: usize) -> Result<(), NoRoomToRestore> {
        if bytes == 0 {
            return Ok(());
        }
        if TASK_MEMORY.offer().is_some_and(|offer| bytes as u64 > offer) {
            return Err(NoRoomToRestore::Scheduler);
        }

        let lacking = self.lacking_member(used.memory() + bytes);
        lacking.map_or(Ok(()), |node| Err(NoRoomToRestore::Member(node)))
    }

    /// Whether this node and each member have room for `bytes`. Tasks that a member has yet to get do
    /// not count, since they use up its offer long before its memory.
    pub(crate) fn have_room(&self, bytes: usize) -> bool {
        TASK_MEMORY.offer().is_none_or(|offer| bytes as u64 <= offer)
            && self.member_without_room(bytes).is_none()
    }

    /// The other member for which [`Self::have_room`] fails, if any.
    pub(crate) fn member_without_room(&self, bytes: usize) -> Option<WorkerId> {
        self.current().find(|(_, memory)| bytes as u64 > memory.offer).map(|(node, _)| node)
    }

    /// A member on which all tasks may not grow to `needed` bytes.
    fn lacking_member(&self, needed: usize) -> Option<WorkerId> {
        let lacking = self.current().find(|(_, it)| needed as u64 > it.tasks + it.offer);

        lacking.map(|(node, _)| node)
    }

    fn current(&self) -> impl Iterator<Item = (WorkerId, MemberMemory)> {
        let current = self.0.iter().filter(|(_, (_, arrival))| arrival.elapsed() < LIMIT_LIFETIME);

        current.map(|(node, (memory, _))| (*node, *memory))
    }
}

/// The next page of a backup's tasks or runs does not fit into a node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRoomToRestore {
    /// The node that schedules jobs lacks the memory.
    #[error(
        "the node that schedules jobs has no memory left for the backup's tasks and runs; see \
         `corelane status --budgets`"
    )]
    Scheduler,
    /// Another member lacks the memory.
    #[error(
        "node {} has no memory left for the backup's tasks and runs; see `corelane status --budgets`",
        .0.0
    )]
    Member(WorkerId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_member_with_the_least_memory_limits_the_tasks_until_it_falls_silent() {
        let job = JobName::from("mail");
        let used = Usage { tasks: 0, bytes: 900 };
        let added = |bytes| Usage { tasks: 0, bytes };
        let small = WorkerId(2);

        let in_an_hour = Instant::now() + Duration::from_secs(3_600);
        let mut limits = MemberLimits::default();
        let offering = |offer| MemberMemory { tasks: 800, offer };
        limits.0.insert(WorkerId(1), (offering(5_000), in_an_hour));
        limits.0.insert(small, (offering(200), in_an_hour));

        assert_eq!(limits.admit(used, added(100), &job), Ok(()));
        assert_eq!(
            limits.admit(used, added(101), &job),
            Err(TaskError::MemberOutOfMemory { node: small, used })
        );

        limits.0.insert(small, (offering(200), Instant::now() - LIMIT_LIFETIME));
        assert_eq!(limits.admit(used, added(101), &job), Ok(()));
    }
}
