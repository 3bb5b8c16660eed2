//! The part of jobs in `cluster backup` and `cluster restore`. These calls block.

use std::collections::BTreeSet;

use super::protocol::{Question, Refused, Reply};
use super::scheduler::Restore;
use super::service::JobService;
use crate::schedule::JobName;

impl JobService {
    /// The paused jobs. A member reads its own copy, so that a backup needs no quorum.
    pub(crate) fn paused(&self) -> Result<BTreeSet<JobName>, Refused> {
        if let Some(member) = self.shared.member.get() {
            return Ok(member.machine.state().paused());
        }
        if self.shared.has_none() {
            return Ok(BTreeSet::new());
        }
        serde_json::from_value(self.ask(Question::Paused)?)
            .map_err(|error| Refused::unavailable(error.to_string()))
    }

    /// Raises the fencing tokens and pauses jobs. Call it before the documents are restored, so that no run starts
    /// without it, and again afterwards with `is_applied`.
    pub(crate) fn restore(
        &self,
        at_ms: u64,
        paused: BTreeSet<JobName>,
        is_applied: bool,
    ) -> Result<(), Refused> {
        self.start_scheduler().map_err(Refused::unavailable)?;
        self.ask(Question::Restore(Restore { at_ms, paused, is_applied })).map(drop)
    }

    fn ask(&self, question: Question) -> Reply {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime
            .map_err(|error| Refused::unavailable(error.to_string()))?
            .block_on(self.shared.ask(question))
    }
}
