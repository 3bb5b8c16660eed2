//! Makes attempts wait before they take the descriptors that the node's clients need.

use std::collections::BTreeMap;
use std::sync::Mutex;

use documents::schedule::{Action, JobName};
use host_info::descriptors;
use rustix::io::Errno;

use super::shortage;
use crate::job_state::lock;
use crate::protocol::Assignment;
use crate::usage::JobRefusals;

/// The descriptors of the process, whichever of its workers holds them.
static HOLDERS: Mutex<Holders> =
    Mutex::new(Holders { by_job: BTreeMap::new(), total: 0, waits: 0 });

#[derive(Debug, Default)]
struct Holders {
    by_job: BTreeMap<JobName, u64>,
    total: u64,
    /// How often an attempt was told to wait.
    waits: u64,
}

impl Holders {
    /// Counts `count` further descriptors for `job`, unless it must wait.
    fn try_take(&mut self, job: &JobName, count: u64, limit: u64, is_scarce: bool) -> bool {
        // A burst is admitted before its first file is open, so the numbers of descriptors come too late.
        let max = if is_scarce { limit / 16 } else { descriptors::max_for_attempts(limit) };

        // A job's first attempt passes the hung ones of other jobs.
        if self.total + count > max && self.by_job.contains_key(job) {
            self.waits += 1;
            return false;
        }

        *self.by_job.entry(job.clone()).or_default() += count;
        self.total += count;
        true
    }

    fn give_back(&mut self, job: &JobName, count: u64) {
        self.total -= count;

        match self.by_job.get_mut(job) {
            Some(held) if *held > count => *held -= count,
            _ => _ = self.by_job.remove(job),
        }
    }
}

/// The descriptors of one attempt, which count until this is dropped.
pub(super) struct Held {
    job: JobName,
    count: u64,
}

impl Drop for Held {
    fn drop(&mut self) {
        lock(&HOLDERS).give_back(&self.job, self.count);
    }
}

/// Waits until an attempt may open its descriptors.
pub(super) async fn take(assignment: &Assignment) -> Held {
    // The output file, and a socket or a pipe with a pidfd.
    let count = match assignment.action {
        Action::Http(_) => 2,
        Action::Command(_) => 3,
    };
    let job = assignment.job.clone();
    let try_take = |job: &JobName| {
        lock(&HOLDERS).try_take(job, count, descriptors::limit(), descriptors::is_scarce())
    };

    while !try_take(&job) {
        shortage::wait(&Errno::MFILE.into()).await;
    }
    Held { job, count }
}

/// The descriptors of all running attempts, and how often one had to wait.
pub(crate) fn usage() -> (u64, JobRefusals) {
    let holders = lock(&HOLDERS);
    let largest = holders.by_job.iter().max_by_key(|(_, held)| **held);

    (holders.total, JobRefusals { count: holders.waits, job: largest.map(|(job, _)| job.clone()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_job_leaves_descriptors_to_clients_and_to_other_jobs() {
        let mut holders = Holders::default();
        let hung = JobName::from("hung");
        let other = JobName::from("other");

        while holders.try_take(&hung, 2, 1_024, false) {}
        assert_eq!(holders.total, 768);

        for _ in 0..2 {
            assert!(holders.try_take(&other, 2, 1_024, true));
            assert!(!holders.try_take(&other, 2, 1_024, true));
            holders.give_back(&other, 2);
        }
    }
}
