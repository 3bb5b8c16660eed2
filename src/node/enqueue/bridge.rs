//! Sends the tasks of all shards to the scheduler in batches, and returns their outcomes.
//!
//! A task waits only while its job has [`MAX_BATCHES_IN_FLIGHT`], so batches grow with the load.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use base::time::Nanos;
use driver::{EventFd, Waker, clock};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use jobs::{MAX_TASKS_PER_REQUEST, NewTask, TaskRejection};
use proxy::ProxyError;
use proxy::enqueue::{Accepted, BridgePort, FilterId, Submission, TaskOutcome, Ticket};
use tokio::io::unix::AsyncFd;

use super::destination::{Destination, Runs};
use super::rejections::Rejections;
use super::task::{Verified, verify};
use super::turns::Turns;

/// Maximum number of uncommitted batches of one job.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// Size from which a batch takes no further task. Large log entries delay the heartbeats of Raft.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// What a submission counts in its filter's turn beside its body.
const OVERHEAD_BYTES: usize = 1 << 10;
/// As many as the ring of one shard holds.
const REJECTIONS_PER_ROUND: usize = 1_024;
const WARNING_INTERVAL: Nanos = Nanos(10 * Nanos::SECOND.0);

/// The bridge's access to one shard.
pub(super) struct Shard {
    port: BridgePort,
    waker: Waker,
    has_outcomes: bool,
}

/// A request that waits for the outcome of its task.
struct Client {
    shard: usize,
    ticket: Ticket,
    deadline: Nanos,
}

/// The uncommitted tasks of one job.
#[derive(Default)]
struct Backlog {
    unsent: VecDeque<(Client, NewTask)>,
    batches_in_flight: usize,
}

/// The tasks of one call to the scheduler, with the client of each.
struct Batch {
    job: Arc<str>,
    clients: Vec<Client>,
    tasks: Vec<NewTask>,
}

/// The scheduler's response to a [`Batch`].
struct BatchResult {
    job: Arc<str>,
    clients: Vec<Client>,
    runs: Runs,
}

pub(super) struct Bridge {
    destination: Destination,
    shards: Vec<Shard>,
    unverified: Turns<FilterId, (Client, Submission)>,
    rejections: Rejections,
    backlogs: HashMap<Arc<str>, Backlog>,
    next_warning: Nanos,
}

impl Shard {
    pub(super) fn new(port: BridgePort, waker: Waker) -> Self {
        Self { port, waker, has_outcomes: false }
    }

    fn reply(&mut self, ticket: Ticket, outcome: TaskOutcome) {
        self.port.reply(ticket, outcome);
        self.has_outcomes = true;
    }
}

impl Bridge {
    pub(super) fn new(
        destination: Destination,
        rejections: Rejections,
        shards: Vec<Shard>,
    ) -> Self {
        Self {
            destination,
            shards,
            unverified: Turns::new(),
            rejections,
            backlogs: HashMap::new(),
            next_warning: Nanos(0),
        }
    }

    /// Serves the shards, which ring `doorbell`, until the process ends.
    pub(super) async fn run(mut self, doorbell: AsyncFd<EventFd>) {
        let mut in_flight = FuturesUnordered::new();

        loop {
            tokio::select! {
                ready = doorbell.readable() => {
                    // Only a runtime that shuts down fails here.
                    let Ok(mut ready) = ready else { return };
                    ready.clear_ready();
                    doorbell.get_ref().clear();
                }
                Some(result) = in_flight.next() => self.conclude(result),
            }

            self.receive();
            self.verify_round();
            if !self.unverified.is_empty() {
                doorbell.get_ref().ring();
            }
            in_flight.extend(
                self.take_batches().into_iter().map(|it| it.send(self.destination.clone())),
            );

            for shard in self.shards.iter_mut().filter(|shard| shard.has_outcomes) {
                shard.has_outcomes = false;
                shard.waker.wake();
            }
        }
    }

    /// Takes the new submissions and rejections of all shards. Each shard limits its submissions
    /// without an outcome.
    fn receive(&mut self) {
        let now = clock::monotonic();

        for (index, shard) in self.shards.iter_mut().enumerate() {
            // The bound keeps a flood of rejections from holding up the submissions.
            let rejections = std::iter::from_fn(|| shard.port.next_rejection());
            rejections.take(REJECTIONS_PER_ROUND).for_each(|it| self.rejections.record(&it, now));

            while let Some(submission) = shard.port.receive() {
                let bytes = OVERHEAD_BYTES + submission.body.len();
                let client = Client {
                    shard: index,
                    ticket: submission.ticket,
                    deadline: submission.deadline,
                };
                self.unverified.push(client.ticket.filter, (client, submission), bytes);
            }
        }
    }

    /// Verifies one turn's submissions of each filter, and queues their tasks.
    fn verify_round(&mut self) {
        for (client, submission) in self.unverified.take_round() {
            let job = submission.plan.job.clone();
            let shard = &mut self.shards[client.shard];

            match verify(submission) {
                Ok(Verified::Task(task)) => {
                    self.backlogs.entry(job).or_default().unsent.push_back((client, task));
                }
                Ok(Verified::Challenge(text)) => {
                    shard.reply(client.ticket, Ok(Accepted::Challenge(text)));
                }
                Err(error) => shard.reply(client.ticket, Err(error)),
            }
        }
    }

    /// Takes as many batches as may be sent now.
    fn take_batches(&mut self) -> Vec<Batch> {
        let now = clock::monotonic();
        let extension = self.destination.extension.deadline();
        let has_expired = |client: &Client| client.deadline.max(extension) <= now;
        let mut batches = Vec::new();

        self.backlogs.retain(|job, backlog| {
            // These clients have got their 503, so their tasks are better not stored.
            while backlog.unsent.front().is_some_and(|(client, _)| has_expired(client))
                && let Some((client, _)) = backlog.unsent.pop_front()
            {
                self.shards[client.shard].reply(client.ticket, Err(ProxyError::TasksUnavailable));
            }

            while backlog.batches_in_flight < MAX_BATCHES_IN_FLIGHT && !backlog.unsent.is_empty() {
                batches.push(backlog.take_batch(job));
            }
            backlog.batches_in_flight > 0
        });
        batches
    }

    fn conclude(&mut self, result: BatchResult) {
        let BatchResult { job, clients, runs } = result;
        if let Some(backlog) = self.backlogs.get_mut(&job) {
            backlog.batches_in_flight -= 1;
        }

        let runs = runs.inspect_err(|error| self.warn(&job, &error.message));
        let mut runs = runs.unwrap_or_default().into_iter();
        for client in clients {
            let outcome = match runs.next() {
                Some(Ok(run)) => Ok(Accepted::Task(run.0)),
                Some(Err(TaskRejection::Full)) => Err(ProxyError::TasksFull),
                Some(Err(TaskRejection::Invalid)) => Err(ProxyError::BadTaskValue),
                Some(Err(TaskRejection::Closed(reason))) => {
                    self.warn(&job, &reason);
                    Err(ProxyError::TasksClosed)
                }
                Some(Err(TaskRejection::OtherConfiguration)) | None => {
                    Err(ProxyError::TasksUnavailable)
                }
            };
            self.shards[client.shard].reply(client.ticket, outcome);
        }
    }

    fn warn(&mut self, job: &str, reason: &str) {
        let now = clock::monotonic();
        if now >= self.next_warning {
            self.next_warning = now.after(WARNING_INTERVAL);
            tracing::warn!("an Enqueue filter cannot store tasks of job {job}: {reason}");
        }
    }
}

impl Backlog {
    fn take_batch(&mut self, job: &Arc<str>) -> Batch {
        let mut batch = Batch { job: job.clone(), clients: Vec::new(), tasks: Vec::new() };
        let mut bytes = 0;

        while batch.tasks.len() < MAX_TASKS_PER_REQUEST
            && bytes < MAX_BATCH_BYTES
            && let Some((client, task)) = self.unsent.pop_front()
        {
            bytes += task.size();
            batch.clients.push(client);
            batch.tasks.push(task);
        }

        self.batches_in_flight += 1;
        batch
    }
}

impl Batch {
    /// Waits for the commit as long as one of the clients does.
    async fn send(self, destination: Destination) -> BatchResult {
        let Self { job, clients, tasks } = self;
        let deadline = clients.iter().map(|client| client.deadline).max().unwrap_or_default();

        let runs = destination.enqueue(&job, tasks, deadline).await;
        BatchResult { job, clients, runs }
    }
}
