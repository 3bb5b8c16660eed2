//! Queues requests whose Service has reached `maxParallelRequests`.
//!
//! Each shard holds its own requests, with their positions in the node-wide queue
//! (`routing::breaker`). A request that is cancelled or times out stays listed until its turn.
//!
//! ```text
//! Service: full --> pending --its turn--> an endpoint is chosen, and routing resumes
//!                      \--timeout--> 503
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::Arc;

use base::time::Nanos;
use routing::breaker::{Breaker, QueueNumber};
use routing::config::{BackendId, RuleId};

use super::circuit_breaker::Ticket;
use crate::HttpProxy;
use crate::active_config::ActiveConfig;
use crate::backend::balancer::Balancer;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, ResumeQueue, Wakeup};
use crate::phases::Resume;

/// How often a shard with queued requests polls for `maxParallelRequests` permits that other shards
/// have released.
const POLL_INTERVAL: Nanos = Nanos::MILLISECOND;
/// Maximum number of queued requests admitted or timed out per event loop iteration.
const PER_TURN: usize = 32;

/// A queued request.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    number: QueueNumber,

    exchange: ExchangeId,
    /// The request's rule and backend. The IDs are valid in the configuration version `generation`.
    to: (RuleId, BackendId),
    key: u64,
    generation: u64,
    until: Nanos,
}

/// This shard's queued requests for one Service, in queue order.
#[derive(Debug)]
struct ServiceQueue {
    breaker: Arc<Breaker>,
    /// The Service's `maxParallelRequests` in the configuration version `generation`.
    max: u32,
    generation: u64,
    requests: VecDeque<PendingRequest>,
    /// Number of requests at the front that have already timed out.
    expired: usize,
}

/// A shard's requests that wait for a permit, grouped by Service.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    queues: Vec<ServiceQueue>,
    next_poll: Option<Nanos>,
}

/// The end of a request's wait for a permit.
#[derive(Debug)]
pub(crate) struct QueueOutcome {
    request: PendingRequest,
    /// `None` if the request has timed out.
    ticket: Option<Ticket>,
}

/// How the wait of a queued request ends.
enum Outcome {
    Admitted(Ticket),
    TooLate,
    /// The turn of a request that was too late. By now it may be waiting for another Service.
    Skipped,
}

impl PendingRequests {
    /// When to poll the queues next: immediately if a permit is available, never if they are empty.
    pub(crate) fn next_poll(&self) -> Option<Nanos> {
        let has_turn = self.queues.iter().any(ServiceQueue::has_turn);
        if has_turn { Some(Nanos(0)) } else { self.next_poll }
    }

    /// Adds a request to its Service's queue. Returns `false` if the queue is full.
    pub(crate) fn add(
        &mut self,
        served: &ActiveConfig,
        exchange: ExchangeId,
        to: (RuleId, BackendId),
        key: u64,
        now: Nanos,
    ) -> bool {
        let backend = served.config.backend(to.1);
        let (Some(breaker), Some(queue)) = (served.breaker(to.1), backend.queue()) else {
            return false;
        };

        let max = backend.max_requests().unwrap_or(u32::MAX);
        let Some(number) = breaker.enqueue(max, queue.max) else { return false };
        let request = PendingRequest {
            number,

            exchange,
            to,
            key,
            generation: served.config.generation(),
            until: now.after(queue.timeout),
        };
        let queue = self.queues.iter_mut().find(|queue| Arc::ptr_eq(&queue.breaker, breaker));
        match queue {
            Some(queue) => queue.requests.push_back(request),
            None => self.queues.push(ServiceQueue {
                breaker: breaker.clone(),
                max,
                generation: request.generation,
                requests: VecDeque::from([request]),
                expired: 0,
            }),
        }
        self.next_poll = Some(now);
        true
    }

    /// Number of requests still waiting.
    pub(crate) fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.requests.len() - queue.expired).sum()
    }

    /// Ends the wait of the requests for which a permit is available, and of those that have timed
    /// out. `is_alone` says that the node has a single shard.
    pub(crate) fn admit(
        &mut self,
        served: &ActiveConfig,
        resumable: &ResumeQueue,
        now: Nanos,
        is_alone: bool,
    ) {
        let mut left = PER_TURN;
        while left > 0
            && let Some((request, outcome)) = self.next(served, now)
        {
            left -= 1;
            let ticket = match outcome {
                Outcome::Admitted(ticket) => Some(ticket),
                Outcome::TooLate => None,
                Outcome::Skipped => continue,
            };
            resumable
                .push(request.exchange, Wakeup::ServiceQueue(QueueOutcome { request, ticket }));
        }

        self.plan(now, is_alone);
        if left == 0 && self.next_poll.is_some() {
            self.next_poll = Some(now);
        }
    }

    /// Takes the next queued request that has been admitted or has timed out.
    fn next(&mut self, served: &ActiveConfig, now: Nanos) -> Option<(PendingRequest, Outcome)> {
        self.queues.iter_mut().find_map(|queue| queue.next(served, now))
    }

    /// Schedules the next poll of the queues. With a single shard (`is_alone`), only timeouts need
    /// one. Otherwise the queues are polled periodically, since other shards release permits
    /// without a notification.
    fn plan(&mut self, now: Nanos, is_alone: bool) {
        self.queues.retain(|queue| !queue.requests.is_empty());
        let until =
            |queue: &ServiceQueue| queue.requests.get(queue.expired).map(|request| request.until);
        self.next_poll = match is_alone {
            true => self.queues.iter().filter_map(until).min(),
            false => (!self.queues.is_empty()).then(|| now.after(POLL_INTERVAL)),
        };
    }
}

impl ServiceQueue {
    /// Whether the request at the front of the queue can stop waiting.
    fn has_turn(&self) -> bool {
        let first = self.requests.front();
        first.is_some_and(|first| self.breaker.has_turn(first.number, self.max))
    }

    fn next(&mut self, served: &ActiveConfig, now: Nanos) -> Option<(PendingRequest, Outcome)> {
        let generation = served.config.generation();
        if self.generation != generation {
            (self.max, self.generation) = (served.max_requests(&self.breaker), generation);
        }
        if self.has_turn() {
            let request = self.requests.pop_front()?;
            let ticket = Ticket::of(&self.breaker);
            if self.expired > 0 {
                self.expired -= 1;
                return Some((request, Outcome::Skipped));
            }
            self.breaker.end_wait();
            return Some((request, Outcome::Admitted(ticket)));
        }
        let late = *self.requests.get(self.expired).filter(|request| request.until <= now)?;
        self.expired += 1;
        self.breaker.end_wait();
        Some((late, Outcome::TooLate))
    }
}

impl QueueOutcome {
    /// Gives the request its permit, and decides how it resumes.
    pub(crate) fn end_wait(
        self,
        exchange: &mut Exchange,
        balancer: Balancer<'_>,
    ) -> Result<Resume, ProxyError> {
        let request = self.request;
        let ticket = self.ticket.ok_or(ProxyError::PendingTimeout)?;

        let Balancer { served, now, .. } = balancer;
        exchange.holdings.set_permit(Some(ticket));
        exchange.deadlines.idle_timeout = served.settings.response_timeout;
        exchange.deadlines.last_progress = now;
        exchange.restart_body_check(now);
        if served.config.generation() != request.generation {
            return Ok(Resume::Start); // its route may lead elsewhere by now
        }
        if served.is_circuit_open(request.to.1, now) {
            return Err(ProxyError::CircuitOpen);
        }
        balancer.endpoint(request.to, request.key).map(Resume::Target)
    }
}

impl ActiveConfig {
    /// The `maxParallelRequests` of the Service that owns `breaker`. Unlimited if its policy was
    /// removed.
    fn max_requests(&self, breaker: &Arc<Breaker>) -> u32 {
        let backends = (0..self.config.backends()).map(BackendId);
        let its = |id: &BackendId| self.breaker(*id).is_some_and(|it| Arc::ptr_eq(it, breaker));
        let backend = backends.into_iter().find(its).map(|id| self.config.backend(id));
        backend.and_then(|backend| backend.max_requests()).unwrap_or(u32::MAX)
    }
}

impl HttpProxy {
    /// Whether any request is queued for a permit under its Service's `maxParallelRequests`.
    pub fn has_pending(&self) -> bool {
        !self.pending_requests.queues.is_empty()
    }
}
