//! Serves job queries from a node's own copy of the state while its cluster has no quorum, or while a
//! standalone node cannot write its log.

use std::time::Duration;

use jiff::Timestamp;

use super::calls::{Reply, SchedulerCall};
use super::job_state::{JobState, lock};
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

    fn local_state(&self) -> Option<State> {
        if let Some(member) = self.member.get() {
            return Some(State::clone(&member.machine.state()));
        }

        let mut stored = lock(&self.stored_state);
        if stored.is_none() {
            *stored = LogFile::read(self.options.directory.as_deref()?).ok();
        }
        stored.clone()
    }

    /// Serves a call from the local copy of the state, if no scheduler works and the call only
    /// reads replicated state.
    pub(super) fn read_local_copy(&self, call: &SchedulerCall) -> Option<Reply> {
        let is_read = matches!(
            call,
            SchedulerCall::JobsAfter(..)
                | SchedulerCall::Runs(_)
                | SchedulerCall::RunPage(_)
                | SchedulerCall::Search(_)
                | SchedulerCall::Attempts(_)
                | SchedulerCall::Tasks(_)
        );
        let stale = self.staleness().filter(|_| is_read)?;
        let state = self.local_state()?;

        let now = Timestamp::now();
        let mut scheduler = Scheduler::for_reading(state, self.documents().jobs, now);
        Some(match response(&mut scheduler, call.clone(), now) {
            Ok(value) => Ok(value),
            // The job or the run may be newer than this copy.
            Err(refused) => {
                Err(super::JobError::unavailable(format!("{}; {stale}", refused.message)))
            }
        })
    }
}
