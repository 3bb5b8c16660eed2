//! Seeded simulations of a backend with a queue, behind the limit.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use base::rng::Rng;
use base::time::Nanos;

use super::AdaptiveLimit;

/// A number of seconds, and the conditions during them.
#[derive(Clone, Copy, Debug)]
struct Period {
    seconds: u64,
    workers: usize,
    /// The usual time in milliseconds for which a request occupies a worker.
    work: f64,
    /// The share of requests that need a multiple of that time, and the multiple.
    slow: (f64, f64),
    /// The share of requests that need no worker, and their time in milliseconds.
    bypass: (f64, f64),
    /// The requests for workers, as a multiple of the capacity.
    load: f64,
}

/// What has become of the requests that arrived in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Second {
    offered: u32,
    rejected: u32,
    /// The responses of workers within six times their idle latency.
    timely: u32,
    capacity: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    arrival: u64,
    work: u64,
    deadline: u64,
    needs_worker: bool,
}

struct Simulation {
    rng: Rng,
    limit: AdaptiveLimit,
    queue: VecDeque<Request>,
    /// The requests in progress, by the time of their response.
    running: BinaryHeap<Reverse<(u64, Request)>>,
    busy: usize,
    seconds: Vec<Second>,
}

impl Period {
    fn new(seconds: u64, workers: usize, work: f64, load: f64) -> Self {
        Self { seconds, workers, work, slow: (0.0, 1.0), bypass: (0.0, 0.0), load }
    }

    /// The mean time of a request at a worker, in nanoseconds.
    fn idle_latency(&self) -> f64 {
        self.work * 1e6 * (1.0 + self.slow.0 * (self.slow.1 - 1.0))
    }

    /// Requests per nanosecond.
    fn capacity(&self) -> f64 {
        self.workers as f64 / self.idle_latency()
    }
}

impl Simulation {
    fn run(seed: u64, periods: &[Period]) -> Self {
        let (limit, queue, running, busy, seconds) = Default::default();
        let mut it = Self { rng: Rng::new(seed), limit, queue, running, busy, seconds };
        let mut now = 0;
        for period in periods {
            let second = Second { capacity: period.capacity() * 1e9, ..Second::default() };
            it.seconds.extend((0..period.seconds).map(|_| second));
            let end = it.seconds.len() as u64 * Nanos::SECOND.0;
            while now < end {
                it.respond_until(now, period);
                it.arrive(now, period);
                let rate = period.load * period.capacity() / (1.0 - period.bypass.0);
                now = end.min(now + (-(1.0 - it.fraction()).ln() / rate) as u64);
            }
        }
        it.respond_until(u64::MAX, &periods[periods.len() - 1]);
        it
    }

    fn fraction(&mut self) -> f64 {
        self.rng.below(1 << 30) as f64 / f64::from(1 << 30)
    }

    fn arrive(&mut self, now: u64, period: &Period) {
        let is_admitted = self.limit.enter(Nanos(now));
        let second = &mut self.seconds[(now / Nanos::SECOND.0) as usize];
        second.offered += 1;
        second.rejected += u32::from(!is_admitted);
        let needs_worker = self.fraction() >= period.bypass.0;
        let multiple = if self.fraction() < period.slow.0 { period.slow.1 } else { 1.0 };
        let usual = if needs_worker { period.work * multiple } else { period.bypass.1 };
        let work = (usual * 1e6 * (0.5 + self.fraction())) as u64;
        let deadline = now + (6.0 * period.idle_latency().max(usual * 1e6)) as u64;
        let request = Request { arrival: now, work, deadline, needs_worker };
        if is_admitted && needs_worker {
            self.queue.push_back(request);
            self.start_work(now, period);
        } else if is_admitted {
            self.running.push(Reverse((now + work, request)));
        }
    }

    fn start_work(&mut self, now: u64, period: &Period) {
        while self.busy < period.workers
            && let Some(request) = self.queue.pop_front()
        {
            self.busy += 1;
            self.running.push(Reverse((now + request.work, request)));
        }
    }

    fn respond_until(&mut self, end: u64, period: &Period) {
        while let Some(&Reverse((now, request))) = self.running.peek().filter(|it| it.0.0 <= end) {
            self.running.pop();
            self.limit.note_response(Nanos(now - request.arrival), Nanos(now));
            self.limit.leave();
            let second = &mut self.seconds[(request.arrival / Nanos::SECOND.0) as usize];
            second.timely += u32::from(request.needs_worker && now <= request.deadline);
            self.busy -= usize::from(request.needs_worker);
            self.start_work(now, period);
        }
    }

    fn ratio(&self, seconds: Range<usize>, terms: impl Fn(&Second) -> (u32, f64)) -> f64 {
        let terms = self.seconds[seconds].iter().map(terms);
        let (part, whole) = terms.fold((0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        f64::from(part) / whole
    }

    /// The share of the requests that were rejected.
    fn rejected(&self, seconds: Range<usize>) -> f64 {
        self.ratio(seconds, |it| (it.rejected, it.offered.into()))
    }

    /// The timely responses, as a share of the capacity.
    fn goodput(&self, seconds: Range<usize>) -> f64 {
        self.ratio(seconds, |it| (it.timely, it.capacity))
    }
}

/// Runs `check` for some seeds of each backend, which has a number of workers and their milliseconds.
fn for_each_backend(
    periods: impl Fn(&dyn Fn(u64, f64) -> Period) -> Vec<Period>,
    check: impl Fn(&Simulation) -> bool,
) {
    for (workers, work) in [(4, 5.0), (8, 10.0), (32, 20.0), (64, 50.0)] {
        let periods = periods(&|seconds, load| Period::new(seconds, workers, work, load));
        for seed in 0..4 {
            let run = Simulation::run(seed, &periods);
            assert!(check(&run), "seed {seed}, {periods:?}: {:?}", run.seconds);
        }
    }
}

#[test]
fn an_overloaded_backend_stays_useful_when_its_capacity_halves() {
    for_each_backend(
        |period| {
            vec![period(30, 2.0), Period { workers: period(0, 0.0).workers / 2, ..period(30, 4.0) }]
        },
        |run| [5..10, 5..30, 30..60, 35..60].into_iter().all(|seconds| run.goodput(seconds) > 0.85),
    );
}

#[test]
fn the_limit_follows_the_load_within_five_seconds() {
    for overload in [1.3, 2.0, 5.0] {
        for_each_backend(
            |period| vec![period(5, 0.5), period(15, overload), period(10, 0.7)],
            |run| {
                run.goodput(10..15) > 0.85
                    && run.rejected(25..30) == 0.0
                    && run.limit.limit().is_none()
            },
        );
    }
}

#[test]
fn the_limit_follows_a_higher_capacity_within_five_seconds() {
    for_each_backend(
        |period| {
            vec![period(10, 2.0), Period { workers: 4 * period(0, 0.0).workers, ..period(10, 0.5) }]
        },
        |run| run.rejected(15..20) < 0.01,
    );
}

#[test]
fn little_is_rejected_below_the_capacity() {
    let mixes = [(0.0, 1.0), (0.1, 20.0), (0.1, 100.0), (0.5, 20.0), (0.8, 100.0)];
    for slow in mixes {
        for_each_backend(
            |period| {
                let (plain, mixed) = (period(40, 0.85), Period { slow, ..period(40, 0.85) });
                vec![Period {
                    work: plain.work * plain.idle_latency() / mixed.idle_latency(),
                    ..mixed
                }]
            },
            |run| run.rejected(0..40) < 0.01,
        );
    }
}

#[test]
fn long_polls_and_a_sudden_load_are_not_a_queue() {
    for_each_backend(
        |period| {
            [period(5, 0.05), period(25, 0.8)]
                .map(|it| Period { bypass: (0.02, 10_000.0), ..it })
                .into()
        },
        |run| run.rejected(0..30) == 0.0,
    );
}

#[test]
fn requests_that_avoid_the_queue_do_not_hide_it() {
    for_each_backend(
        |period| {
            [period(5, 0.5), period(20, 2.0)].map(|it| Period { bypass: (0.3, 0.3), ..it }).into()
        },
        |run| run.goodput(10..25) > 0.85,
    );
}

#[test]
fn the_limit_follows_a_lasting_change_of_latency_within_thirty_seconds() {
    let slower = |it: Period| Period { workers: 5 * it.workers, work: 5.0 * it.work, ..it };
    for_each_backend(
        |period| vec![period(10, 0.7), slower(period(40, 0.7))],
        |run| run.rejected(40..50) < 0.01,
    );
    for_each_backend(
        |period| vec![period(10, 2.0), slower(period(50, 2.0)), period(50, 2.0)],
        |run| run.goodput(40..60) > 0.85 && run.goodput(90..110) > 0.85,
    );
}

#[test]
fn a_pause_of_the_clients_leaves_no_low_limit_behind() {
    for seconds in [2, 3, 6] {
        for_each_backend(
            |period| vec![period(seconds, 1.6), period(100, 0.0002), period(10, 0.7)],
            |run| run.rejected(run.seconds.len() - 10..run.seconds.len()) == 0.0,
        );
    }
}

#[test]
fn requests_that_never_end_do_not_close_the_service() {
    let run = Simulation::run(0, &[Period::new(10, 8, 10.0, 2.0)]);
    let at = |ms: u64| Nanos(10 * Nanos::SECOND.0 + ms * Nanos::MILLISECOND.0);
    while run.limit.enter(at(0)) {}
    assert!(!run.limit.enter(at(500)));
    assert!(!run.limit.enter(at(2_000)) && run.limit.enter(at(2_000)));
}

#[test]
fn quick_failures_do_not_count() {
    let limit = AdaptiveLimit::default();
    (0..1_000).for_each(|n| limit.note_failure(Nanos(1), Nanos(n * Nanos::MILLISECOND.0)));
    assert_eq!(limit.slow_latency.into_inner(), 0);
}
