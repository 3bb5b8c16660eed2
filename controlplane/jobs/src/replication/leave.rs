//! The jobs in the data directory of a stopped node, and their conversion for a standalone node.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use documents::schedule::JobName;
use jiff::Timestamp;
use net::runtime::random;
use raft::{NodeId, Replayed, replay};

use super::group::JobsMachine;
use super::log_file::{LogFile, LogFileError};
use crate::scheduler::token_floor;
use crate::state::{Change, Ending, State, WorkerId};

/// The subdirectory for jobs in the data directory.
pub const DIR: &str = "jobs";

/// The status message of a run that [`StoredJobs::pause_all`] has ended.
const NOT_REPEATED: &str = "it was unfinished when this directory was salvaged";

/// The readable jobs, runs and tasks of one log.
#[derive(Debug, Default)]
pub struct StoredJobs {
    state: State,
}

impl StoredJobs {
    /// Reads the standalone log of the data directory `data`, if it has one. Adds a line to `damage`
    /// for each part that it skips.
    ///
    /// # Errors
    /// On an I/O error, or if a newer release has written the log.
    pub fn read_standalone(
        data: &Path,
        damage: &mut Vec<String>,
    ) -> Result<Option<Self>, LogFileError> {
        let state = LogFile::read_despite_damage(&data.join(DIR), damage)?;
        Ok(state.map(|state| Self { state }))
    }

    /// Reads a node's copy of the cluster's jobs from the Raft log in `log`. `owner` is the ID of the
    /// data directory `data`, if it is known. The jobs are `None` until the cluster has adopted them.
    ///
    /// # Errors
    /// On an I/O error, or if a newer release has written the log.
    pub fn read_replicated(
        data: &Path,
        log: &Path,
        owner: Option<u64>,
    ) -> io::Result<(Option<Self>, Replayed)> {
        let mut machine = JobsMachine::default();
        let replayed = replay(log, owner, &mut machine)?;

        let state = State::clone(&machine.state());
        // The standalone log is emptied once the cluster has all of it.
        let has_own_jobs = || LogFile::read(&data.join(DIR)).is_ok_and(|it| it != State::default());
        let is_adopting = || !replayed.may_be_altered && has_own_jobs();
        let is_used = machine.epoch() > 0 || state != State::default() && !is_adopting();
        Ok((is_used.then_some(Self { state }), replayed))
    }

    /// The number of waiting, running and failed tasks.
    #[must_use]
    pub fn tasks(&self) -> usize {
        self.state.tasks().usage().tasks
    }

    /// Whether the log has neither jobs nor tasks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state.job_count() == 0 && self.tasks() == 0
    }

    /// Converts a cluster's jobs to those of its node `own` alone, which has `revision` of the documents.
    /// The records of drained workers are dropped, since other nodes rejoin with new IDs.
    #[must_use]
    pub fn into_standalone(self, own: Option<NodeId>, revision: u64) -> Self {
        let own = own.map(WorkerId);
        let mut alone = State::default();

        for change in self.state.snapshot() {
            match change {
                Change::Drain(..) => {}
                // The node's next revision would seem to have deleted the jobs of the lost one.
                Change::Documents(followed) if followed > revision => {}
                Change::Run(id, mut run) => {
                    for worker in run.workers.iter_mut().filter(|worker| Some(**worker) == own) {
                        *worker = WorkerId::default();
                    }
                    alone.apply(Change::Run(id, run));
                }
                change => alone.apply(change),
            }
        }
        Self { state: alone }
    }

    /// Pauses the stored jobs and those in `documents`, and returns how many that has changed. Cancels
    /// the unfinished runs that a pause would not hold back.
    pub fn pause_all<'a>(&mut self, documents: impl Iterator<Item = &'a str>) -> PausedJobs {
        let now = Timestamp::now();
        let mut jobs: BTreeSet<JobName> = self.state.jobs().map(Into::into).collect();
        jobs.extend(documents.map(JobName::from));

        let mut paused = PausedJobs::default();
        for job in jobs {
            match self.state.job(&job) {
                Some(record) if record.paused => continue,
                Some(_) => {}
                // The scheduler corrects the checksum, and keeps the pause.
                None => {
                    let job = job.clone();
                    self.state.apply(Change::Schedule { job, since: now, expression: 0 });
                }
            }
            self.state.apply(Change::Pause(job));
            paused.jobs += 1;
        }

        let unheld = self
            .state
            .unpacked_runs()
            .filter(|(_, it)| it.ending().is_none() && !it.obeys_pauses());
        let unheld: Vec<_> = unheld.map(|(id, run)| (id, run.open)).collect();
        for (run, is_open) in unheld {
            if is_open {
                self.state.apply(Change::Open(run, false));
            }
            let ending = Ending::Cancelled;
            let detail = NOT_REPEATED.into();
            self.state.apply(Change::End { run, ending, at: now, detail, result: None });
            paused.cancelled_runs += 1;
        }
        paused
    }

    /// Replaces the standalone log of the data directory `data`.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn write(mut self, data: &Path) -> io::Result<()> {
        // Lost voters, or lost records, may have issued tokens that this state does not know.
        self.state.apply(self.state.skip_tokens(token_floor(raft::now_ms())));
        LogFile::replace_stopped(&data.join(DIR), &self.state, random())
    }
}

/// The changes of [`StoredJobs::pause_all`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PausedJobs {
    /// The number of jobs that were not paused before.
    pub jobs: usize,
    /// The number of unfinished runs that were cancelled.
    pub cancelled_runs: usize,
}

/// The number of tasks in the standalone log of a data directory; 0 if it has no readable log.
pub fn count_standalone_tasks(data: &Path) -> usize {
    LogFile::read(&data.join(DIR)).map_or(0, |state| state.tasks().usage().tasks)
}
