//! Simulates handlers that are overloaded, slow or down, and checks how soon their queues drain.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use documents::job_index::Jobs;
use documents::load_text;
use jiff::Timestamp;
use jobs::Ending::{Failed, Succeeded, TimedOut};
use jobs::{AttemptResult, Effect, FencingToken, Launch, NewTask, Offer, Scheduler, WorkerHello};

use super::harness::{Harness, WORKER};
use super::queues::http_job;
use super::tasks::{counts, empty_tasks, enqueue};

const SLOTS: u32 = 1_024;
const LISTEN_BACKLOG: usize = 2_048;
/// The body of a task whose request always hangs.
const POISON: &str = "poison";

const QUICK: &str = "retries: {limit: 20, backoff: 300ms, maxBackoff: 2s}";
const PATIENT: &str = "retries: {limit: 20}";

/// The server behind all queues. Times are in seconds.
#[derive(Default)]
struct Handler {
    /// The number of requests that it serves at a time; `None` for any. It also serves those whose
    /// client has given up.
    workers: Option<usize>,
    /// The mean time of a request, which varies by a fifth.
    seconds: f64,
    /// The time after which a proxy responds with 504.
    proxy_timeout: Option<f64>,
    /// Requests that arrive in this period hang.
    outage: Range<f64>,
}

enum Event {
    Enqueue { job: &'static str, tasks: usize, poison_share: f64 },
    Served(FencingToken),
    Ended(AttemptResult),
    Restart,
}

/// A scheduler with one worker, on simulated time.
struct Simulation {
    scheduler: Scheduler,
    jobs: Jobs,
    handler: Handler,
    now: Timestamp,
    rng: fastrand::Rng,
    events: BTreeMap<Timestamp, Vec<Event>>,
    /// The running attempts, and whether each is of a healthy task.
    running: HashMap<FencingToken, bool>,
    listen_queue: VecDeque<FencingToken>,
    busy_workers: usize,
    /// The number of healthy tasks that have not succeeded.
    unfinished: usize,
}

impl Simulation {
    /// The queues `a` and `b`, with the same fields.
    fn new(handler: Handler, timeout: u32, retries: &str) -> Self {
        let fields = format!("timeout: {timeout}s, {retries}");
        let text = http_job("a", &fields) + &http_job("b", &fields);
        let jobs = load_text("a.yaml", &text, 0).expect("valid documents").jobs;

        let now = Timestamp::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let mut simulation = Self {
            scheduler: Scheduler::new(Default::default(), jobs.clone(), 0, now),
            jobs,
            handler,
            now,
            rng: fastrand::Rng::with_seed(1),
            events: BTreeMap::new(),
            running: HashMap::new(),
            listen_queue: VecDeque::new(),
            busy_workers: 0,
            unfinished: 0,
        };
        simulation.restart();
        simulation
    }

    fn restart(&mut self) {
        let state = self.scheduler.state().clone();
        self.scheduler = Scheduler::new(state, self.jobs.clone(), 0, self.now);
        self.running.clear();

        let offer = Offer { requests: SLOTS, tasks: true, ..Offer::default() };
        let hello = WorkerHello { offer, session: self.rng.u64(..), ..WorkerHello::default() };
        self.scheduler.join(WORKER, &hello, self.now);
    }

    fn after(&mut self, seconds: f64, event: Event) {
        let at = self.now + Duration::from_secs_f64(seconds);
        self.events.entry(at).or_default().push(event);
    }

    fn with_tasks(mut self, job: &'static str, tasks: usize, poison_share: f64, at: f64) -> Self {
        self.after(at, Event::Enqueue { job, tasks, poison_share });
        self
    }

    /// Asserts that all healthy tasks succeed within `seconds`.
    fn drains_within(mut self, seconds: f64) {
        let start = self.now;
        let is_enqueue = |event: &Event| matches!(event, Event::Enqueue { .. });

        while self.unfinished > 0 || self.events.values().flatten().any(is_enqueue) {
            let next_event = self.events.keys().next().copied();
            let next = next_event.into_iter().chain(self.scheduler.next_wakeup()).min();
            self.now = self.now.max(next.expect("a healthy task has used up its retries"));

            let elapsed = self.now.duration_since(start).as_secs_f64();
            assert!(elapsed <= seconds, "{} tasks are left", self.unfinished);

            for event in self.events.remove(&self.now).unwrap_or_default() {
                self.handle(event);
            }
            self.scheduler.advance(self.now);
            for effect in self.scheduler.take().1 {
                if let Effect::Launch(_, launch) = effect {
                    self.send(&launch, elapsed);
                }
            }
            self.serve();
        }
        println!("drained in {:.0} s", self.now.duration_since(start).as_secs_f64());
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Enqueue { job, tasks, poison_share } => {
                for _ in 0..tasks {
                    let body = (self.rng.f64() < poison_share).then(|| POISON.into());
                    self.unfinished += usize::from(body.is_none());

                    let task = NewTask { body, ..NewTask::default() };
                    self.scheduler.enqueue_tasks(job, &[task], self.now).expect("room");
                }
            }
            Event::Served(token) => {
                self.busy_workers -= 1;
                if self.running.get(&token) == Some(&true) {
                    self.unfinished -= 1;
                    self.handle(Event::Ended(AttemptResult::new(token, Succeeded, "")));
                }
            }
            Event::Ended(result) => {
                if self.running.remove(&result.token).is_some() {
                    self.scheduler.report_result(WORKER, result, self.now);
                }
            }
            Event::Restart => self.restart(),
        }
    }

    fn send(&mut self, launch: &Launch, elapsed: f64) {
        let token = launch.token;
        let is_healthy = launch.task.as_ref().is_some_and(|task| task.body.is_none());
        self.running.insert(token, is_healthy);

        let timeout = launch.spec.timeout.expect("a timeout").as_secs_f64();
        let skew = self.rng.f64() / 10_000.0;
        self.after(timeout + skew, Event::Ended(AttemptResult::new(token, TimedOut, "timeout")));

        let failure = AttemptResult::new(token, Failed, "failed");
        if let Some(seconds) = self.handler.proxy_timeout {
            let gateway_timeout = AttemptResult { status: Some(504), ..failure.clone() };
            self.after(seconds + skew, Event::Ended(gateway_timeout));
        }

        if self.listen_queue.len() >= LISTEN_BACKLOG {
            self.after(5.0, Event::Ended(failure));
        } else if !self.handler.outage.contains(&elapsed) {
            self.listen_queue.push_back(token);
        }
    }

    fn serve(&mut self) {
        while self.handler.workers.is_none_or(|workers| self.busy_workers < workers)
            && let Some(token) = self.listen_queue.pop_front()
        {
            self.busy_workers += 1;
            let seconds = self.handler.seconds * (0.8 + 0.4 * self.rng.f64());
            self.after(seconds, Event::Served(token));
        }
    }
}

fn workers(count: usize, seconds: f64) -> Handler {
    Handler { workers: Some(count), seconds, ..Handler::default() }
}

fn elastic(seconds: f64) -> Handler {
    Handler { seconds, ..Handler::default() }
}

/// One and a half times the work, including the first requests and their replacements, which no
/// feedback can prevent.
fn overloaded(tasks: u32, per_second: f64) -> f64 {
    1.5 * f64::from(tasks + 2 * SLOTS) / per_second
}

#[test]
#[ignore = "ci: slow"]
fn two_queues_share_one_worker() {
    let simulation = Simulation::new(workers(1, 0.01), 2, QUICK).with_tasks("a", 500, 0.0, 0.0);
    simulation.with_tasks("b", 600, 0.0, 0.3).drains_within(overloaded(1_100, 100.0));
}

#[test]
#[ignore = "ci: slow"]
fn a_proxy_gives_up_first() {
    let handler = Handler { proxy_timeout: Some(2.0), ..workers(1, 0.01) };
    let simulation = Simulation::new(handler, 20, QUICK).with_tasks("a", 1_000, 0.0, 0.0);
    simulation.drains_within(overloaded(1_000, 100.0));
}

#[test]
#[ignore = "ci: slow"]
fn the_node_restarts_during_a_backlog() {
    let mut simulation = Simulation::new(workers(1, 0.01), 2, QUICK);
    simulation.after(1.0, Event::Restart);
    simulation.with_tasks("a", 1_000, 0.0, 0.0).drains_within(overloaded(1_000 + SLOTS, 100.0));
}

#[test]
#[ignore = "ci: slow"]
fn one_worker_takes_ten_seconds_for_a_task() {
    let simulation = Simulation::new(workers(1, 10.0), 60, PATIENT);
    simulation.with_tasks("a", 1_000, 0.0, 0.0).drains_within(overloaded(1_000, 0.1));
}

#[test]
#[ignore = "ci: slow"]
fn long_tasks_all_run_at_once() {
    let simulation = Simulation::new(elastic(600.0), 900, PATIENT);
    simulation.with_tasks("a", 1_000, 0.0, 0.0).drains_within(721.0);
}

#[test]
#[ignore = "all: slow"]
fn a_deep_listen_queue_drains() {
    let simulation = Simulation::new(workers(4, 2.0), 60, PATIENT);
    simulation.with_tasks("a", 10_000, 0.0, 0.0).drains_within(overloaded(10_000, 2.0));
}

/// The bounds are a tenth above the time without any limit.
#[test]
#[ignore = "all: slow"]
fn tasks_that_hang_do_not_limit_the_healthy_ones_among_them() {
    let few = Simulation::new(elastic(40.0), 60, "retries: {limit: 3}");
    few.with_tasks("a", 20_000, 0.01, 0.0).drains_within(900.0);

    let most = Simulation::new(elastic(1.0), 60, "retries: {limit: 3}");
    most.with_tasks("a", 30_000, 0.9, 0.0).drains_within(1_720.0);
}

#[test]
#[ignore = "all: slow"]
fn a_hung_path_does_not_limit_a_healthy_one() {
    let simulation = Simulation::new(elastic(1.0), 60, PATIENT).with_tasks("a", 5_000, 1.0, 0.0);
    simulation.with_tasks("b", 10_000, 0.0, 600.0).drains_within(710.0);
}

/// With slow tasks, the limit takes long to grow again.
#[test]
#[ignore = "all: slow"]
fn the_limit_ends_after_an_outage() {
    for (seconds, start, bound) in [(1.0, 5.0, 2_000.0), (40.0, 100.0, 4_400.0)] {
        let handler = Handler { outage: start..1_800.0, ..elastic(seconds) };
        Simulation::new(handler, 60, PATIENT)
            .with_tasks("a", 20_000, 0.0, 0.0)
            .drains_within(bound);
    }
}

/// They look like an overloaded handler. Limiting them only delays tasks.
#[test]
#[ignore = "all: slow"]
fn thousands_of_hung_tasks_in_a_row_delay_those_behind_them() {
    let simulation = Simulation::new(elastic(1.0), 60, "").with_tasks("a", 3_000, 1.0, 0.0);
    simulation.with_tasks("a", 1_000, 0.0, 1.0).drains_within(30_000.0);
}

/// A queue with 120 slots, of which 99 have timed out in a row.
fn almost_limited() -> Harness {
    let mut harness = Harness::new(&[http_job("a", "")]);
    harness.offer.requests = 120;
    harness.fail_over();
    enqueue(&mut harness, "a", empty_tasks(400)).expect("room");

    harness.after(0);
    harness.after(60);
    time_out(&mut harness, 99);
    assert_eq!(problem(&harness), None);
    harness
}

fn time_out(harness: &mut Harness, count: usize) {
    for launch in harness.running.drain(..count) {
        harness.scheduler.report(launch.token, TimedOut, "timeout".into(), harness.now);
    }
    harness.after(0);
}

fn problem(harness: &Harness) -> Option<String> {
    harness.scheduler.health().overloaded.remove("a")
}

#[test]
fn max_active_runs_and_a_retry_end_the_limit() {
    for is_retried in [false, true] {
        let mut harness = almost_limited();
        time_out(&mut harness, 1);
        let expected = "its queue is limited: tasks timed out with 120 running, so at most 60 run";
        assert!(problem(&harness).is_some_and(|it| it.starts_with(expected)));

        if is_retried {
            harness.scheduler.retry_tasks("a", harness.now).expect("a job");
        } else {
            harness.apply(&[http_job("a", "maxActiveRuns: 200")]);
        }
        time_out(&mut harness, 20);

        assert_eq!(problem(&harness), None);
        assert_eq!(counts(&harness)[1], 120);
    }
}

#[test]
fn a_later_success_shows_that_earlier_attempts_hang_by_themselves() {
    let mut harness = almost_limited();
    let newest = harness.running.pop().expect("an attempt");
    harness.scheduler.report(newest.token, Succeeded, String::new(), harness.now);

    harness.after(60);
    time_out(&mut harness, 119);
    assert_eq!(problem(&harness), None);
}
