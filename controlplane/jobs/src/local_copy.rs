//! Serves job queries from a node's own copy of the state while its cluster has no quorum, or while a
//! standalone node cannot write its log.

use std::time::Duration;

use base::room::{self, Need};
use jiff::Timestamp;

use super::calls::{JobError, Reply, SchedulerCall};
use super::job_state::{JobState, lock};
use super::listing_room::NO_ROOM_STATUS;
use super::replication::log_file::LogFile;
use super::scheduler::{NO_SCHEDULER, Scheduler};
use super::scheduler_thread::response;
use super::state::State;

/// Time without a working leader after which reads stop waiting for an election.
const ELECTION_WAIT: Duration = Duration::from_millis(4_500);

impl JobState {
    /// A warning that job queries are being answered from this node's possibly stale copy of the
    /// state, because there is no working scheduler. `None` otherwise.
    pub(super) fn staleness(&self) -> Option<String> {
        let Some(member) = self.member.get() else {
            let failure = lock(&self.failure).clone()?;
            return Some(format!("{failure}; this is the state that was last stored"));
        };

        let group = &member.group;
        let is_failing_alone = || group.failure().is_some() && group.status().voters.len() == 1;
        if group.leaderless_for() <= ELECTION_WAIT && !is_failing_alone() {
            return None;
        }
        Some(format!(
            "{NO_SCHEDULER}; this is the state that node {} knows, and it may be old",
            member.node
        ))
    }

    /// Serves a call from a member's copy of the state, if there is no quorum and the call only
    /// reads replicated state.
    pub(super) fn read_local_copy(&self, call: &SchedulerCall) -> Option<Reply> {
        let member = self.member.get()?;
        let stale = self.staleness().filter(|_| is_read(call))?;

        let state = State::clone(&member.machine.state());
        Some(self.respond_from(state, call, &stale))
    }

    /// Serves a call from the log of a standalone node, if its disk is full and the call only reads
    /// stored state.
    pub(super) async fn read_stored_copy(&self, call: &SchedulerCall) -> Option<Reply> {
        let stale = self.staleness().filter(|_| is_read(call))?;
        let stored = lock(&self.stored_state).clone()?;
        let directory = self.options.directory.clone()?;

        let bytes = || LogFile::disk_bytes(&directory) as usize + self.task_usage().memory();
        if !stored.initialized() && !room::has(Need::Work, bytes()) {
            return None;
        }

        let read = || async move {
            let state =
                tokio::task::spawn_blocking(move || LogFile::read(&directory)).await.ok()?;
            state
                .inspect_err(|error| tracing::warn!("the stored jobs cannot be read: {error}"))
                .ok()
        };
        let state = stored.get_or_init(read).await.clone()?;
        Some(self.respond_from(state, call, &stale))
    }

    pub(super) fn respond_from(&self, state: State, call: &SchedulerCall, stale: &str) -> Reply {
        let now = Timestamp::now();
        let mut scheduler = Scheduler::for_reading(state, self.documents().jobs, now);

        response(&mut scheduler, call.clone(), now).map_err(|error| match error.status {
            NO_ROOM_STATUS => error,
            // The job or the run may be newer than this copy.
            _ => JobError::unavailable(format!("{}; {stale}", error.message)),
        })
    }
}

fn is_read(call: &SchedulerCall) -> bool {
    matches!(
        call,
        SchedulerCall::JobsAfter(..)
            | SchedulerCall::Runs(_)
            | SchedulerCall::RunPage(_)
            | SchedulerCall::Search(_)
            | SchedulerCall::Attempts(_)
            | SchedulerCall::Tasks(_)
            | SchedulerCall::ExportTasks(_)
            | SchedulerCall::ExportRuns(_)
    )
}
