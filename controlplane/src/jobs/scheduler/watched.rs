//! Runs whose end somebody waits for: the history keeps them until it was seen, whatever its limits are.
//!
//! No part of the state. Another node that takes over begins without it, and is asked again.

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use crate::jobs::state::RunId;
use crate::schedule::JobName;

/// How long after somebody has asked last.
const KEPT: SignedDuration = SignedDuration::from_secs(10);

/// When somebody has asked last, and for a run of which job, by the first run of a batch: who waits for several
/// runs looks at them one after the other.
#[derive(Debug, Default)]
pub(super) struct Watched(HashMap<RunId, (JobName, Timestamp)>);

impl Watched {
    pub(super) fn has(&self, batch: RunId) -> bool {
        self.0.contains_key(&batch)
    }
}

impl Scheduler {
    /// Somebody wants to know how a run ends.
    pub(in crate::jobs) fn watch(&mut self, id: RunId, now: Timestamp) {
        if let Some(run) = self.state.run(id) {
            self.watched.0.insert(run.batch(id), (run.job.clone(), now));
        }
    }

    /// Forgets what was kept for somebody who does not ask any more. `before`: when that was done last.
    pub(super) fn unwatch(&mut self, before: Timestamp, now: Timestamp) {
        let was_set = !(SignedDuration::ZERO..=KEPT).contains(&now.duration_since(before));
        if was_set {
            // Who asks is not to blame for the clock.
            self.watched.0.values_mut().for_each(|(_, at)| *at = now);
        }
        let is_old = |at: Timestamp| now.duration_since(at) > KEPT;
        let old = self.watched.0.extract_if(|_, (_, at)| is_old(*at));
        let jobs: Vec<JobName> = old.map(|(_, (job, _))| job).collect();
        self.trim(&jobs);
    }
}
