//! Simulates handlers that are overloaded, slow or down, and checks the limit that their queue gets.

use std::collections::{HashMap, HashSet, VecDeque};

use jobs::Ending::{self, Succeeded, TimedOut};
use jobs::{AttemptResult, FencingToken};

use super::harness::{Harness, WORKER};
use super::queues::http_job;
use super::tasks::{counts, empty_tasks, enqueue};

/// The default timeout of an HTTP job, in seconds.
const TIMEOUT: u32 = 60;

/// A queue with 256 slots, whose handler serves requests in order, also those that have timed out.
struct Simulation {
    harness: Harness,
    second: u32,
    backlog: VecDeque<FencingToken>,
    started: HashMap<FencingToken, u32>,
    was_limited: bool,
}

impl Simulation {
    fn new(tasks: usize) -> Self {
        let mut harness = Harness::new(&[http_job("a", "retries: {limit: 20, backoff: 1s}")]);
        harness.offer.requests = 256;
        harness.fail_over();
        enqueue(&mut harness, "a", empty_tasks(tasks)).expect("room");
        harness.after(0);

        let backlog = VecDeque::new();
        Self { harness, second: 0, backlog, started: HashMap::new(), was_limited: false }
    }

    fn is_limited(&self) -> bool {
        self.harness.scheduler.health().overloaded.contains_key("a")
    }

    fn is_done(&self) -> bool {
        counts(&self.harness) == [0; 3]
    }

    /// Lets a second pass, and ends the attempts for which `ending` has one at their age.
    fn step_with(&mut self, ending: impl Fn(FencingToken, u32) -> Option<Ending>) {
        let Self { harness, started, backlog, second, .. } = self;
        for launch in &harness.running {
            started.entry(launch.token).or_insert_with(|| {
                backlog.push_back(launch.token);
                *second
            });
        }
        *second += 1;
        harness.now += jiff::SignedDuration::from_secs(1);

        harness.running.retain(|launch| {
            let age = *second - started[&launch.token];
            let ending = ending(launch.token, age).or((age >= TIMEOUT).then_some(TimedOut));
            let Some(ending) = ending else { return true };

            let result = AttemptResult::new(launch.token, ending, "ended");
            harness.scheduler.report_result(WORKER, result, harness.now);
            false
        });
        harness.after(0);
        self.was_limited |= self.is_limited();
    }

    /// Lets a second pass in which the handler serves `rate` requests.
    fn step(&mut self, rate: usize) {
        let served: HashSet<_> = self.backlog.drain(..rate.min(self.backlog.len())).collect();
        self.step_with(|token, _| served.contains(&token).then_some(Succeeded));
    }

    fn run_until_limited(&mut self) {
        while !self.is_limited() {
            self.step(2);
            assert!(self.second < 2 * TIMEOUT);
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_queue_that_has_overloaded_its_handler_drains() {
    let mut simulation = Simulation::new(800);
    simulation.run_until_limited();

    let problem = &simulation.harness.scheduler.health().overloaded["a"];
    assert!(problem.ends_with("so at most 29 run for now"), "{problem}");

    while !simulation.is_done() {
        simulation.step(2);
        assert!(simulation.second < 600, "the ideal is 400 s: {:?}", counts(&simulation.harness));
    }
    assert!(!simulation.is_limited());
}

#[test]
#[ignore = "ci: slow"]
fn the_limit_ends_once_the_handler_has_recovered_from_an_outage() {
    let mut simulation = Simulation::new(1_000);
    simulation.run_until_limited();

    (0..3 * TIMEOUT).for_each(|_| simulation.step(0));
    assert!(simulation.harness.running.len() <= 32);

    let recovery = simulation.second;
    while simulation.is_limited() {
        simulation.step(1_000);
        assert!(simulation.second < recovery + 20);
    }
    assert!(!simulation.is_done());
}

#[test]
#[ignore = "ci: slow"]
fn the_limit_ends_for_a_handler_that_is_slow_whatever_its_load() {
    let mut simulation = Simulation::new(1_000);
    for _ in 0..2 {
        enqueue(&mut simulation.harness, "a", empty_tasks(1_000)).expect("room");
    }
    simulation.run_until_limited();

    while simulation.is_limited() {
        simulation.step_with(|_, age| (age >= 20).then_some(Succeeded));
        assert!(simulation.second < 20 * TIMEOUT);
    }
    assert!(!simulation.is_done());
}

#[test]
#[ignore = "ci: slow"]
fn other_timeouts_cause_no_limit() {
    type Handler = fn(FencingToken, u32) -> Option<Ending>;
    let down: Handler = |_, _| None;
    let partly_hung: Handler = |token, _| (token.0 % 3 == 0).then_some(Succeeded);
    let always_slow: Handler = |token, age| (token.0 % 100 == 0 && age >= 40).then_some(Succeeded);

    for handler in [down, partly_hung, always_slow] {
        let mut simulation = Simulation::new(400);
        (0..TIMEOUT + 5).for_each(|_| simulation.step_with(handler));
        assert!(!simulation.was_limited);
    }
}

#[test]
#[ignore = "ci: slow"]
fn max_active_runs_replaces_the_limit() {
    let mut simulation = Simulation::new(800);
    simulation.run_until_limited();

    simulation.harness.apply(&[http_job("a", "maxActiveRuns: 200")]);
    simulation.harness.after(0);

    assert!(!simulation.is_limited());
    assert_eq!(simulation.harness.running.len(), 200);
}

#[test]
fn the_success_that_ends_the_limit_starts_the_next_tasks() {
    let mut harness = Harness::new(&[http_job("a", "")]);
    harness.offer.requests = 40;
    harness.fail_over();
    enqueue(&mut harness, "a", empty_tasks(200)).expect("room");

    for seconds in [1, 40] {
        harness.after(0);
        harness.after(seconds);
        harness.end("a", Succeeded);
    }
    (0..32).for_each(|_| _ = harness.end("a", TimedOut));
    assert!(harness.scheduler.health().overloaded.contains_key("a"));

    while !harness.running.is_empty() {
        harness.end("a", Succeeded);
    }
    assert_eq!(counts(&harness), [0, 0, 32]);
}
