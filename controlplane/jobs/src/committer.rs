//! Commits the scheduler's changes, and only then sends their orders and responses.
//!
//! A large round is encoded and committed on another thread, while the scheduler decides the next
//! one. At most one commit is in flight, so their order is that of the rounds.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::job_state::{JobMetrics, JobState, lock};
use super::protocol::Order;
use super::replication::log::{Log, LogError};
use super::results::RunEnd;
use super::scheduler::{Effect, EndedRun};
use super::scheduler_thread::LOG_TARGET;
use super::state::{Change, State};

/// Delay before a commit is retried on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of changes from which a round is worth another thread.
const MIN_BACKGROUND_CHANGES: usize = 200;
/// Maximum time between two rounds that the scheduler waits for. Only after those does its state
/// equal the committed one, which compaction, sharing and notifications need.
const MAX_OVERLAP: Duration = Duration::from_secs(1);

/// Sends a response. Called once the request's changes are committed.
pub(super) type PendingReply = Box<dyn FnOnce() + Send>;

/// The output of one round of the scheduler.
#[derive(Default)]
pub(super) struct Round {
    pub(super) changes: Vec<Change>,
    pub(super) effects: Vec<Effect>,
    pub(super) replies: Vec<PendingReply>,
    pub(super) ended_runs: Vec<EndedRun>,
    pub(super) metrics: JobMetrics,
}

/// The part of a [`Committer`] that the thread of a commit uses.
struct Writer<L> {
    log: L,
    shared: Arc<JobState>,
    round: Round,
    /// The changes that were committed since the log last saw the scheduler's state.
    committed: Vec<Change>,
}

pub(super) struct Committer<L> {
    writer: Arc<Mutex<Writer<L>>>,
    in_flight: Option<JoinHandle<Result<(), LogError>>>,
    last_caught_up: Instant,
}

impl<L: Log + 'static> Committer<L> {
    pub(super) fn new(log: L, shared: Arc<JobState>) -> Self {
        let writer = Writer { log, shared, round: Round::default(), committed: Vec::new() };
        Self { writer: Arc::new(writer.into()), in_flight: None, last_caught_up: Instant::now() }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Waits for the commit in flight.
    pub(super) fn finish(&mut self) -> Result<(), LogError> {
        let panicked = |_| Err(LogError::Broken(std::io::Error::other("a commit has panicked")));
        self.in_flight.take().map_or(Ok(()), |thread| thread.join().unwrap_or_else(panicked))
    }

    /// Commits a round, after which the scheduler has `state`. Returns before the end of a large
    /// one; see [`Self::is_busy`].
    pub(super) fn commit(&mut self, round: Round, state: &State) -> Result<(), LogError> {
        self.finish()?;
        let is_large = round.changes.len() >= MIN_BACKGROUND_CHANGES;
        lock(&self.writer).round = round;
        if is_large && self.last_caught_up.elapsed() < MAX_OVERLAP {
            let (writer, thread) =
                (self.writer.clone(), std::thread::Builder::new().name("jobs-commit".into()));
            // Without another thread, this one does the work.
            self.in_flight = thread.spawn(move || lock(&writer).commit()).ok();
        }
        if !self.is_busy() {
            let mut writer = lock(&self.writer);
            writer.commit()?;
            let Writer { log, committed, shared, .. } = &mut *writer;
            log.share(state, &std::mem::take(committed));

            let shortened =
                if shared.disk.take_compaction() { log.compact(state) } else { log.shorten(state) };
            if let Err(error) = shortened {
                tracing::warn!(target: LOG_TARGET, "the log of jobs stays long: {error}");
            }
            self.last_caught_up = Instant::now();
        }
        Ok(())
    }

    /// Transfers the leadership at shutdown. Returns whether another node has taken over.
    pub(super) fn hand_over(&mut self) -> Result<bool, LogError> {
        self.finish()?;
        Ok(lock(&self.writer).log.hand_over())
    }
}

impl<L: Log> Writer<L> {
    fn commit(&mut self) -> Result<(), LogError> {
        let Round { changes, effects, replies, ended_runs, metrics } =
            std::mem::take(&mut self.round);
        if self.log.is_superseded() {
            return Err(LogError::Lost("it has taken over".into()));
        }
        if !changes.is_empty() {
            self.propose(&changes)?;
        }
        self.report(&ended_runs);
        self.shared.track_pauses(&changes);
        self.shared.show(metrics);
        for effect in effects {
            let (worker, order) = match effect {
                Effect::Launch(worker, launch) => (worker, Order::Start(Arc::new(launch.into()))),
                Effect::Stop(worker, token) => (worker, Order::Stop(token)),
                Effect::Discard(worker, run) => (worker, Order::Discard(run)),
                Effect::RemoveWorkspace(worker, run) => (worker, Order::RemoveWorkspace(run)),
            };
            self.shared.outboxes.push(worker, order);
        }
        replies.into_iter().for_each(|reply| reply());
        let is_shared = |change: &Change| {
            matches!(change, Change::End { .. } | Change::Schedule { .. } | Change::Task(_))
        };
        self.committed.extend(changes.into_iter().filter(is_shared));
        Ok(())
    }

    /// Writes changes to the log. Waits while the disk is full.
    fn propose(&mut self, changes: &[Change]) -> Result<(), LogError> {
        let mut is_reported = false;
        loop {
            let error = match self.log.propose(changes) {
                Ok(()) => break,
                Err(LogError::Later(error)) => error,
                Err(error) => return Err(error),
            };
            if !std::mem::replace(&mut is_reported, true) {
                let message = format!("jobs wait until their log can be written: {error}");
                tracing::error!(target: LOG_TARGET, "{message}");
                self.shared.set_failure(Some(message));
            }
            if self.shared.is_ending() {
                return Err(LogError::Later(error));
            }
            std::thread::sleep(DISK_FULL_RETRY_DELAY);
        }
        if is_reported {
            self.shared.set_failure(None);
        }
        Ok(())
    }

    /// Logs the runs that have failed, and counts all for the metrics.
    fn report(&self, ended_runs: &[EndedRun]) {
        let (mut results, now) = (lock(&self.shared.results), Timestamp::now());
        for &EndedRun { ref job, run, batch, ending, ref detail, stays_open } in ended_runs {
            results.record(job, &RunEnd { run, batch, ending, detail, stays_open }, now);
            if ending.is_failure() {
                tracing::warn!(target: LOG_TARGET, "run {} of job {job} ended as {ending:?}: {detail}", run.0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::{RunId, ServiceOptions};

    /// A log whose commits end as the test says.
    struct SlowLog(mpsc::Receiver<Result<(), LogError>>);

    impl Log for SlowLog {
        fn propose(&mut self, _: &[Change]) -> Result<(), LogError> {
            self.0.recv().unwrap()
        }

        fn shorten(&mut self, _: &State) -> Result<(), LogError> {
            Ok(())
        }
    }

    #[test]
    fn no_reply_passes_a_commit_in_flight() {
        for (outcome, expected) in
            [(Ok(()), &["write", "read"][..]), (Err(LogError::Lost(String::new())), &[])]
        {
            let shared = JobState::new(ServiceOptions::for_tests());
            let ((outcomes, log), (replied, replies)) = (mpsc::channel(), mpsc::channel());
            let mut committer = Committer::new(SlowLog(log), shared.into());
            committer.last_caught_up += Duration::from_secs(3_600);
            let round = |name: &'static str, changes| {
                let replied = replied.clone();
                let reply: PendingReply = Box::new(move || replied.send(name).unwrap());
                Round {
                    changes: vec![Change::Forget(RunId(1)); changes],
                    replies: vec![reply],
                    ..Round::default()
                }
            };
            committer.commit(round("write", MIN_BACKGROUND_CHANGES), &State::default()).unwrap();
            assert!(committer.is_busy() && replies.try_recv().is_err());
            outcomes.send(outcome).unwrap();
            let read = committer.commit(round("read", 0), &State::default());
            assert_eq!(
                (read.is_ok(), &replies.try_iter().collect::<Vec<_>>()[..]),
                (!expected.is_empty(), expected)
            );
        }
    }
}
