//! Lists all jobs for a node of an older release, which cannot request pages.
//!
//! The list is built in chunks, since the scheduler does nothing else during each one.

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::oneshot;

use super::Scheduler;
use crate::calls::{JobError, Reply};

/// Number of jobs per chunk.
const PART: usize = 1_000;
/// Maximum number of listed jobs. Each takes about a kilobyte until the list is sent.
const MAX_LISTED: usize = 100_000;

/// A list of all jobs that is being built, and the channel for the response.
pub(crate) struct Listing {
    jobs: Vec<Value>,
    last: Option<String>,
    reply: oneshot::Sender<Reply>,
}

impl Listing {
    pub(crate) fn new(reply: oneshot::Sender<Reply>) -> Self {
        Self { jobs: Vec::new(), last: None, reply }
    }

    /// Adds the next chunk. Returns `None` once the list is sent or the client has gone.
    pub(crate) fn advance(mut self, scheduler: &Scheduler, now: Timestamp) -> Option<Self> {
        if self.reply.is_closed() {
            return None;
        }
        let part = match scheduler.state().job_count() {
            0..=MAX_LISTED => scheduler.job_list(self.last.as_deref(), PART, now),
            jobs => {
                let message = format!(
                    "there are {jobs} jobs, and this node's release lists at most {MAX_LISTED}; ask a node of \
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
    use crate::State;
    use documents::load_text;

    /// Builds the chunked listing of a scheduler with `jobs` jobs. Returns the number of chunks and
    /// the response.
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
        let (reply, mut response) = oneshot::channel();
        let (mut listing, mut steps) = (Some(Listing::new(reply)), 0);
        while let Some(open) = listing {
            (listing, steps) = (open.advance(&scheduler, now), steps + 1);
        }
        (steps, response.try_recv().expect("an answer"))
    }

    #[test]
    #[ignore = "ci: slow"]
    fn all_jobs_are_listed_in_parts() {
        for (jobs, expected) in [(0, 1), (PART, 2), (2 * PART + 1, 3)] {
            let (steps, response) = list(jobs);
            let names: std::collections::BTreeSet<String> = response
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
    fn a_listing_stops_when_its_client_has_gone() {
        let scheduler = Scheduler::new(State::default(), Vec::new(), 1, Timestamp::UNIX_EPOCH);
        let listing = Listing::new(oneshot::channel().0);
        assert!(listing.advance(&scheduler, Timestamp::UNIX_EPOCH).is_none());
    }
}
