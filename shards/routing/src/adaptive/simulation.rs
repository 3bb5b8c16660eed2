//! A seeded simulation of a backend with a queue, behind the limits of one or several nodes.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use base::rng::Rng;
use base::time::{Nanos, Now};

use super::AdaptiveLimit;

const SECOND: u64 = Nanos::SECOND.0;
/// How long a client of a pool waits before its next request, in nanoseconds.
const THINK_TIME: f64 = 20e6;

/// The distribution of the time for which a request occupies a worker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Distribution {
    Constant,
    /// Between 0.5 and 1.5 times the mean.
    #[default]
    Uniform,
    Exponential,
}

/// A number of seconds, and the conditions during them. Other times are in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Period {
    pub(super) seconds: u64,
    pub(super) workers: usize,
    /// The mean time for which a request occupies a worker.
    pub(super) work: f64,
    pub(super) distribution: Distribution,
    /// The share of slow requests, and their multiple of the others' work.
    pub(super) slow: (f64, f64),
    /// The share of requests that need no worker, and their time.
    pub(super) bypass: (f64, f64),
    /// The requests for workers that arrive at random, as a multiple of the capacity.
    pub(super) load: f64,
    /// Whether those requests arrive at equal intervals instead.
    pub(super) is_paced: bool,
    /// The number of further clients, each of which waits for its response.
    pub(super) pool: usize,
    /// The time after which a client gives up, while the backend goes on; 0 for never.
    pub(super) timeout: f64,
    /// The time for which the nodes get no CPU in every third second.
    pub(super) pause: f64,
    /// The number of further nodes.
    pub(super) other_nodes: usize,
}

/// What has become of the requests that arrived in one second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Second {
    offered: u32,
    rejected: u32,
    /// The responses of workers within six times their idle latency.
    timely: u32,
    capacity: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    id: usize,
    node: usize,
    is_pooled: bool,
    arrival: u64,
    work: u64,
    deadline: u64,
    needs_worker: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    NextArrival,
    Arrival { is_pooled: bool },
    WorkDone(Request),
    Response(Request),
    Timeout(Request),
}

pub(super) struct Simulation {
    rng: Rng,
    pub(super) limits: Vec<AdaptiveLimit>,
    events: BinaryHeap<Reverse<(u64, Event)>>,
    queue: VecDeque<Request>,
    busy: usize,
    pooled: usize,
    has_ended: Vec<bool>,
    pub(super) seconds: Vec<Second>,
}

impl Period {
    pub(super) fn new(seconds: u64, (workers, work): (usize, f64), load: f64) -> Self {
        Self { seconds, workers, work, slow: (0.0, 1.0), load, ..Self::default() }
    }

    /// Requests per nanosecond.
    fn capacity(&self) -> f64 {
        self.workers as f64 / (self.work * 1e6)
    }

    /// When a node handles an event of the time `now`.
    fn after_pause(&self, now: u64) -> u64 {
        now.max(now / (3 * SECOND) * 3 * SECOND + (self.pause * 1e6) as u64)
    }
}

impl Simulation {
    pub(super) fn run(seed: u64, periods: &[Period]) -> Self {
        let limits = (0..=periods[0].other_nodes).map(|_| AdaptiveLimit::default()).collect();
        let (events, queue, busy, pooled, has_ended, seconds) = Default::default();
        let mut it =
            Self { rng: Rng::new(seed), limits, events, queue, busy, pooled, has_ended, seconds };
        let wall_us = it.rng.below(1 << 30) as u64;
        it.limits.iter().for_each(|limit| limit.set_clock(Now { mono: Nanos(0), wall_us }));
        for period in periods {
            let start = it.seconds.len() as u64 * SECOND;
            let second = Second { capacity: period.capacity() * 1e9, ..Second::default() };
            it.seconds.extend((0..period.seconds).map(|_| second));
            it.events.retain(|event| event.0.1 != Event::NextArrival);
            it.schedule_arrival(start, period);
            for client in it.pooled..period.pool {
                it.schedule(start + client as u64 * 10_000, Event::Arrival { is_pooled: true });
            }
            it.pooled = it.pooled.max(period.pool);
            it.run_until(start + period.seconds * SECOND, period);
        }
        it.run_until(u64::MAX, &periods[periods.len() - 1]);
        it
    }

    fn fraction(&mut self) -> f64 {
        self.rng.below(1 << 30) as f64 / f64::from(1 << 30)
    }

    fn exponential(&mut self) -> f64 {
        -(1.0 - self.fraction()).ln()
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.events.push(Reverse((at, event)));
    }

    fn schedule_arrival(&mut self, now: u64, period: &Period) {
        let rate = period.load * period.capacity() / (1.0 - period.bypass.0);
        let interval = if period.is_paced { 1.0 } else { self.exponential() } / rate;
        let at = now.saturating_add(interval as u64);
        self.schedule(at, Event::NextArrival);
    }

    fn run_until(&mut self, end: u64, period: &Period) {
        while let Some(&Reverse((now, event))) = self.events.peek().filter(|it| it.0.0 < end) {
            self.events.pop();
            let is_over = now / SECOND >= self.seconds.len() as u64;
            match event {
                Event::NextArrival | Event::Arrival { .. } if is_over => {}
                Event::NextArrival => {
                    self.schedule(now, Event::Arrival { is_pooled: false });
                    self.schedule_arrival(now, period);
                }
                Event::WorkDone(request) => {
                    self.busy -= 1;
                    self.start_work(now, period);
                    self.schedule(now, Event::Response(request));
                }
                _ if period.after_pause(now) > now => self.schedule(period.after_pause(now), event),
                Event::Arrival { is_pooled } => self.arrive(now, is_pooled, period),
                Event::Response(request) => self.end(request, true, now),
                Event::Timeout(request) => self.end(request, false, now),
            }
        }
    }

    fn arrive(&mut self, now: u64, is_pooled: bool, period: &Period) {
        let node = self.rng.below(self.limits.len());
        let is_admitted = self.limits[node].enter(Nanos(now));
        let second = &mut self.seconds[(now / SECOND) as usize];
        second.offered += 1;
        second.rejected += u32::from(!is_admitted);
        if !is_admitted {
            return self.think(is_pooled, now);
        }
        let (needs_worker, (share, multiple)) = (self.fraction() >= period.bypass.0, period.slow);
        let fast = period.work / (1.0 + share * (multiple - 1.0));
        let work = if self.fraction() < share { fast * multiple } else { fast };
        let mean = 1e6 * if needs_worker { work } else { period.bypass.1 };
        let spread = match period.distribution {
            Distribution::Constant => 1.0,
            Distribution::Uniform => 0.5 + self.fraction(),
            Distribution::Exponential => self.exponential(),
        };
        let deadline = now + (6.0 * mean.max(period.work * 1e6)) as u64;
        let (id, work) = (self.has_ended.len(), (mean * spread) as u64);
        let request = Request { id, node, is_pooled, arrival: now, work, deadline, needs_worker };
        self.has_ended.push(false);
        if period.timeout > 0.0 {
            self.schedule(now + (period.timeout * 1e6) as u64, Event::Timeout(request));
        }
        if needs_worker {
            self.queue.push_back(request);
            self.start_work(now, period);
        } else {
            self.schedule(now + work, Event::Response(request));
        }
    }

    fn think(&mut self, is_pooled: bool, now: u64) {
        if is_pooled {
            let at = now + (THINK_TIME * (0.5 + self.fraction())) as u64;
            self.schedule(at, Event::Arrival { is_pooled });
        }
    }

    fn start_work(&mut self, now: u64, period: &Period) {
        while self.busy < period.workers
            && let Some(request) = self.queue.pop_front()
        {
            self.busy += 1;
            self.schedule(now + request.work, Event::WorkDone(request));
        }
    }

    fn end(&mut self, request: Request, is_served: bool, now: u64) {
        if std::mem::replace(&mut self.has_ended[request.id], true) {
            return;
        }
        let (limit, latency) = (&self.limits[request.node], Nanos(now - request.arrival));
        match is_served {
            true => limit.record_response(latency, Nanos(now)),
            false => limit.record_failure(latency, Nanos(now)),
        }
        limit.leave(Nanos(request.arrival));
        let is_timely = is_served && request.needs_worker && now <= request.deadline;
        self.seconds[(request.arrival / SECOND) as usize].timely += u32::from(is_timely);
        self.think(request.is_pooled, now);
    }

    fn ratio(&self, seconds: Range<usize>, terms: impl Fn(&Second) -> (u32, f64)) -> f64 {
        let terms = self.seconds[seconds].iter().map(terms);
        let (part, whole) = terms.fold((0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        f64::from(part) / whole
    }

    /// The share of the requests that were rejected.
    pub(super) fn rejected(&self, seconds: Range<usize>) -> f64 {
        self.ratio(seconds, |it| (it.rejected, it.offered.into()))
    }

    /// The timely responses, as a share of the capacity.
    pub(super) fn goodput(&self, seconds: Range<usize>) -> f64 {
        self.ratio(seconds, |it| (it.timely, it.capacity))
    }
}
