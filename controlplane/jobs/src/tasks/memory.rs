//! The memory that the node grants to tasks. It belongs to the process, not to one scheduler, so it
//! outlasts each change of the leader.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use documents::schedule::JobName;

use crate::job_state::lock;

/// The approximate memory of a task besides its data.
pub(crate) const RECORD_BYTES: usize = 128;

/// The node's limits for new tasks.
pub static TASK_MEMORY: TaskMemory = TaskMemory {
    share: AtomicU64::new(u64::MAX),
    is_exhausted: AtomicBool::new(false),
    refusals: AtomicU64::new(0),
    largest_job: Mutex::new(None),
};

/// The type of [`TASK_MEMORY`].
#[derive(Debug)]
pub struct TaskMemory {
    share: AtomicU64,
    is_exhausted: AtomicBool,
    refusals: AtomicU64,
    /// The job that held the most at the latest refusal.
    largest_job: Mutex<Option<JobName>>,
}

impl TaskMemory {
    /// Sets the bytes that the tasks of all jobs may take, unless a job has limits of its own.
    pub fn set_share(&self, bytes: u64) {
        self.share.store(bytes, Relaxed);
    }

    /// Starts or stops refusing all new tasks.
    pub fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Relaxed);
    }

    pub(super) fn share(&self) -> u64 {
        self.share.load(Relaxed)
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    pub(super) fn count_refusal(&self, largest_job: Option<&JobName>) {
        self.refusals.fetch_add(1, Relaxed);
        *lock(&self.largest_job) = largest_job.cloned();
    }

    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Relaxed)
    }

    pub(crate) fn largest_job(&self) -> Option<JobName> {
        lock(&self.largest_job).clone()
    }
}
