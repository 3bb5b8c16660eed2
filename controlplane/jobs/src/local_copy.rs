//! Serves job queries from a member's own copy of the state while its cluster has no quorum.

use std::time::Duration;

use jiff::Timestamp;

use super::calls::{Reply, SchedulerCall};
use super::job_state::JobState;
use super::scheduler::{NO_SCHEDULER, Scheduler};
use super::scheduler_thread::response;
use super::state::State;

/// Time without a working leader after which reads stop waiting for an election.
const ELECTION_WAIT: Duration = Duration::from_millis(4_500);

impl JobState {
    /// A warning that job queries are being answered from this node's possibly stale copy of the
    /// state, because there is no working Raft leader. `None` otherwise.
    pub(super) fn staleness(&self) -> Option<String> {
        let member = self.member.get()?;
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

    /// Serves a call from the local copy of the state, if there is no quorum and the call only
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
        let (state, now) = (State::clone(&self.member.get()?.machine.state()), Timestamp::now());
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
