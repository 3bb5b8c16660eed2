//! Where the bridge sends its batches: to the scheduler, or after an upgrade to the new process.
//!
//! Between the two, batches wait. None is in flight when the scheduler closes, so no outcome is
//! uncertain and no batch is sent twice.

use std::sync::Arc;
use std::time::Duration;

use base::time::Nanos;
use driver::clock;
use jobs::{JobError, JobQueries, NewTask, RunId, TaskRejection};
use proxy::enqueue::{COMMIT_TIMEOUT, CommitExtension};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

use super::successor::Successor;

/// How long requests wait for the new process of an upgrade.
const UPGRADE_TIMEOUT: Nanos = Nanos(60 * Nanos::SECOND.0);

/// The result of each task of a batch, in their order.
pub(super) type Runs = Result<Vec<Result<RunId, TaskRejection>>, JobError>;

#[derive(Clone)]
pub(super) struct Destination {
    jobs: JobQueries,
    /// Each batch in flight holds this for reading, and an upgrade for writing.
    successor: Arc<RwLock<Option<Successor>>>,
    pub(super) extension: CommitExtension,
}

/// Makes batches wait until it is dropped.
pub(super) struct Hold {
    successor: OwnedRwLockWriteGuard<Option<Successor>>,
    extension: CommitExtension,
}

impl Destination {
    pub(super) fn new(jobs: JobQueries) -> Self {
        Self { jobs, successor: Arc::default(), extension: CommitExtension::default() }
    }

    /// Enqueues a batch, and waits for its commit until `deadline` or the end of its extension.
    pub(super) async fn enqueue(&self, job: &str, tasks: Vec<NewTask>, deadline: Nanos) -> Runs {
        let successor = self.successor.read().await;
        let commit = async {
            match &*successor {
                Some(successor) => successor.enqueue(job.into(), tasks).await,
                None => self.jobs.enqueue_each(job.into(), tasks).await,
            }
        };

        // An upgrade waits for a local batch, so that must not use up the upgrade's extension.
        let left = deadline.max(self.extension.deadline()).since(clock::monotonic());
        let left = if successor.is_some() { left } else { left.min(COMMIT_TIMEOUT) };

        let timeout = Duration::from_nanos(left.0);
        let late = |_| Err(JobError::unavailable("no commit in time; see `corelane status`"));
        tokio::time::timeout(timeout, commit).await.unwrap_or_else(late)
    }

    /// Blocks until no batch is in flight, and holds further ones.
    pub(super) fn hold(&self, runtime: &tokio::runtime::Handle) -> Hold {
        self.extension.set(clock::monotonic().after(UPGRADE_TIMEOUT));

        let successor = runtime.block_on(self.successor.clone().write_owned());
        Hold { successor, extension: self.extension.clone() }
    }
}

impl Hold {
    /// Sends the waiting batches, and all later ones, to the new process.
    pub(super) fn release_to(mut self, successor: Successor) {
        *self.successor = Some(successor);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // A successor may need the rest of the extension for the backlog.
        if self.successor.is_none() {
            self.extension.set(clock::monotonic());
        }
    }
}
