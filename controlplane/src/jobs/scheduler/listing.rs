//! All jobs for a node of an older release, which cannot ask for a part of them.
//!
//! Owns how the list is made: some jobs at a time, since whoever schedules does nothing else meanwhile.

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::oneshot;

use super::Scheduler;
use crate::jobs::calls::{JobError, Reply};

/// Jobs that are read at a time.
const PART: usize = 1_000;
/// Jobs that are listed at most: each takes about a kilobyte until all are there.
const MOST: usize = 100_000;

/// See the module's text.
pub(crate) struct Listing {
    jobs: Vec<Value>,
    last: Option<String>,
    reply: oneshot::Sender<Reply>,
}

impl Listing {
    pub(crate) fn new(reply: oneshot::Sender<Reply>) -> Self {
        Self { jobs: Vec::new(), last: None, reply }
    }

    /// Goes on with the list. Once it is whole, or nobody waits for it, it is gone.
    pub(crate) fn advance(mut self, scheduler: &Scheduler, now: Timestamp) -> Option<Self> {
        if self.reply.is_closed() {
            return None;
        }
        let part = match scheduler.state().job_count() {
            0..=MOST => scheduler.job_list(self.last.as_deref(), PART, now),
            jobs => {
                let message = format!(
                    "there are {jobs} jobs, and this node's release lists at most {MOST}; ask a node of \
                     a newer release"
                );
                _ = self.reply.send(Err(JobError::unavailable(message)));
                return None;
            }
        };
        let is_last = part.len() < PART;
        self.last = part.last().map(|job| job.name.clone());
        self.jobs.extend(part.into_iter().filter_map(|job| serde_json::to_value(job).ok()));
        if !is_last {
            return Some(self);
        }
        _ = self.reply.send(Ok(self.jobs.into()));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::State;
    use crate::load_text;

    /// The steps that a list takes, and its answer.
    fn list(jobs: usize) -> (usize, Reply) {
        let job = |n| {
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: j{n}}}\n\
                 spec: {{schedule: '@yearly', http: {{url: 'http://a/'}}}}\n"
            )
        };
        let text: String = (0..jobs).map(job).collect();
        let (now, read) = (Timestamp::UNIX_EPOCH, load_text("a.yaml", &text, 1).expect("jobs"));
        let scheduler = Scheduler::new(State::default(), read.jobs, 1, now);
        let (reply, mut answer) = oneshot::channel();
        let (mut listing, mut steps) = (Some(Listing::new(reply)), 0);
        while let Some(open) = listing {
            (listing, steps) = (open.advance(&scheduler, now), steps + 1);
        }
        (steps, answer.try_recv().expect("an answer"))
    }

    #[test]
    fn all_jobs_are_listed_in_parts() {
        for (jobs, expected) in [(0, 1), (PART, 2), (2 * PART + 1, 3)] {
            let (steps, answer) = list(jobs);
            let names: std::collections::BTreeSet<String> = answer
                .expect("a list")
                .as_array()
                .expect("a list")
                .iter()
                .map(|job| job["name"].as_str().expect("a name").to_owned())
                .collect();
            assert_eq!((names.len(), steps), (jobs, expected));
        }
    }

    #[test]
    fn nobody_waits_for_it_any_more() {
        let scheduler = Scheduler::new(State::default(), Vec::new(), 1, Timestamp::UNIX_EPOCH);
        let listing = Listing::new(oneshot::channel().0);
        assert!(listing.advance(&scheduler, Timestamp::UNIX_EPOCH).is_none());
    }
}
