//! Runs that a client waits for. They stay in the history, beyond its limits, until the client has
//! seen their end.
//!
//! This is not replicated. After a takeover, the client's next poll registers the run again.

use std::collections::HashMap;

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use crate::state::RunId;

/// How long a run is protected from history trimming after a client last polled for its result.
const KEPT: SignedDuration = SignedDuration::from_secs(10);

/// The runs whose results clients are waiting for, each with its job and the time of the last poll.
/// Runs created together by `withItems` or `everyNode` share one entry, keyed by the first of them,
/// since a client polls them one after the other.
#[derive(Debug, Default)]
pub(super) struct Watched(HashMap<RunId, (JobName, Timestamp)>);

impl Watched {
    pub(super) fn has(&self, batch: RunId) -> bool {
        self.0.contains_key(&batch)
    }
}

impl Scheduler {
    /// Records that a client is waiting for the run's result.
    pub(crate) fn watch(&mut self, id: RunId, now: Timestamp) {
        if let Some(run) = self.model.state.run(id) {
            self.watched.0.insert(run.batch(id), (run.job.clone(), now));
        }
    }

    /// Lets the runs that no client polls any more be trimmed from the history. `before` is the
    /// time of the previous call, for detecting clock steps.
    pub(super) fn unwatch(&mut self, before: Timestamp, now: Timestamp) {
        let was_set = !(SignedDuration::ZERO..=KEPT).contains(&now.duration_since(before));
        if was_set {
            // A clock step must not expire the watches.
            self.watched.0.values_mut().for_each(|(_, at)| *at = now);
        }
        let is_old = |at: Timestamp| now.duration_since(at) > KEPT;
        let old = self.watched.0.extract_if(|_, (_, at)| is_old(*at));
        let jobs: Vec<JobName> = old.map(|(_, (job, _))| job).collect();
        self.trim(&jobs);
    }
}
