//! Simulates the scheduler under crashes, lost and late workers, clock jumps and failing runs.
//!
//! The delivery guarantees are checked by comparing the committed log with the processes that
//! really ran. `CORELANE_SEED=N` repeats one run.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use documents::schedule::{
    ConcurrencyPolicy, Delivery, HistoryLimits, JobName, JobSpec, MissedRuns, Variables,
};
use fastrand::Rng;
use jiff::{SignedDuration, Timestamp};
use jobs::{
    AttemptResult, Cause, Change, Effect, Ending, FencingToken, Launch, RunId, Scheduler, State,
    WorkerHello, WorkerId,
};

use super::{at, job, offer, schedule};

const START: &str = "2027-01-01T00:00:00Z";
const WORKERS: u64 = 3;

/// A running attempt, with its planned end time and outcome.
struct Process {
    launch: Launch,
    ends: Timestamp,
    ending: Ending,
}

/// A simulated worker, which outlives scheduler restarts.
#[derive(Default)]
struct Worker {
    session: u64,
    processes: BTreeMap<FencingToken, Process>,
    /// The results of this worker's ended attempts that no scheduler has committed yet.
    ended: Vec<(FencingToken, Ending)>,
    /// Whether the worker is partitioned: its processes keep running, but it cannot report.
    is_away: bool,
}

pub(super) struct World {
    rng: Rng,
    now: Timestamp,
    /// The latest time that the simulated clock has shown. The clock can jump backwards.
    latest: Timestamp,
    jobs: Vec<Arc<JobSpec>>,
    pub(super) disk: Vec<Change>,
    /// All instructions that the scheduler sent to workers, each with the length of the committed
    /// log at that time.
    pub(super) effects: Vec<(usize, Effect)>,
    /// Returns the values that an attempt writes to `CORELANE_OUTPUT`.
    pub(super) outputs: fn(FencingToken) -> Variables,
    /// Makes the requests of one turn, as long as there are faults.
    pub(super) requests: fn(&mut Scheduler, &mut Rng, Timestamp),
    /// The job state that results from applying the whole committed log.
    stored: State,
    pub(super) scheduler: Scheduler,
    workers: BTreeMap<WorkerId, Worker>,
    /// For each run, the number of attempts that really started, and whether one ran to its end.
    started: HashMap<RunId, (u32, bool)>,
    /// Whether the simulation partitions workers from the scheduler, in which case attempts may
    /// overlap.
    cuts: bool,
    calm: bool,
}

impl World {
    pub(super) fn new(seed: u64, jobs: fn(&mut Rng) -> Vec<Arc<JobSpec>>) -> Self {
        let (mut rng, now) = (Rng::with_seed(seed), at(START));
        let jobs = jobs(&mut rng);
        let cuts = rng.bool();
        let scheduler = Scheduler::new(State::default(), jobs.clone(), 0, now);
        let worker = |id| (WorkerId(id), Worker { session: 1, ..Worker::default() });
        let workers = (1..=WORKERS).map(worker).collect();
        let (disk, started) = (Vec::new(), HashMap::new());
        let mut world = Self {
            rng,
            now,
            latest: now,
            jobs,
            disk,
            effects: Vec::new(),
            outputs: |_| Variables::new(),
            requests: |_, _, _| {},
            stored: State::default(),
            scheduler,
            workers,
            started,
            cuts,
            calm: false,
        };
        (1..=WORKERS).for_each(|id| world.join(WorkerId(id)));
        world
    }

    /// Advances time, ends due processes, injects faults and runs the scheduler.
    fn turn(&mut self) {
        let seconds = match self.rng.u8(..) {
            _ if self.calm => 3,
            0 => 3_600,
            1 => -3_600,
            _ => self.rng.i64(0..8),
        };
        let passed = SignedDuration::from_millis(seconds * 1_000 + self.rng.i64(0..1_000));
        self.now = (self.now + passed).max(at(START));
        self.latest = self.latest.max(self.now);
        self.end_processes();
        self.trouble_workers();
        for (id, worker) in self.workers.iter().filter(|(_, worker)| !worker.is_away) {
            for (token, ending) in &worker.ended {
                let outputs = (self.outputs)(*token);
                let result = AttemptResult { outputs, ..AttemptResult::new(*token, *ending, "") };
                self.scheduler.report_result(*id, result, self.now);
            }
        }
        if !self.calm {
            (self.requests)(&mut self.scheduler, &mut self.rng, self.now);
        }
        while !self.scheduler.advance(self.now) {}
        self.commit();
    }

    fn end_processes(&mut self) {
        for worker in self.workers.values_mut() {
            let over = worker.processes.iter().filter(|(_, it)| it.ends <= self.now || self.calm);
            for token in over.map(|(token, _)| *token).collect::<Vec<_>>() {
                let process = worker.processes.remove(&token).expect("it is there");
                self.started.get_mut(&process.launch.run).expect("it was begun").1 = true;
                worker.ended.push((token, process.ending));
            }
        }
    }

    /// Randomly restarts, partitions or reconnects each worker.
    fn trouble_workers(&mut self) {
        for id in (1..=WORKERS).map(WorkerId) {
            let event = if self.calm { 255 } else { self.rng.u8(..) };
            let worker = self.workers.get_mut(&id).expect("it is there");
            if worker.is_away {
                if self.calm || event < 40 {
                    worker.is_away = false;
                    self.join(id);
                }
            } else if event < 4 {
                *worker = Worker { session: worker.session + 1, ..Worker::default() };
                self.join(id);
            } else if event < 10 && self.cuts {
                worker.is_away = true;
                self.scheduler.lose(id, "silent", self.now);
            }
        }
    }

    fn dies(&mut self) -> bool {
        !self.calm && self.rng.u8(..) < 6
    }

    fn commit(&mut self) {
        let (changes, effects) = self.scheduler.take();
        if self.dies() {
            return self.restart(); // before anything was committed
        }
        changes.iter().cloned().for_each(|change| self.stored.apply(change));
        self.disk.extend(changes);
        for worker in self.workers.values_mut().filter(|worker| !worker.is_away) {
            worker.ended.clear();
        }
        for effect in effects {
            if self.dies() {
                return self.restart(); // after the commit, but before or between launches
            }
            self.effects.push((self.disk.len(), effect.clone()));
            match effect {
                Effect::Launch(worker, launch) => self.begin(worker, launch),
                Effect::Stop(worker, token) => {
                    let worker = self.workers.get_mut(&worker).expect("it is there");
                    if let Some(process) = worker.processes.get_mut(&token) {
                        (process.ends, process.ending) = (self.now, Ending::Cancelled);
                    }
                }
                Effect::Discard(..) | Effect::RemoveWorkspace(..) => {}
            }
        }
    }

    fn begin(&mut self, worker: WorkerId, launch: Launch) {
        let intent = |change: &Change| {
            matches!(change, Change::Launch { run, token, to, .. }
                if (*run, *token, to.worker) == (launch.run, launch.token, worker))
        };
        assert!(self.disk.iter().rev().any(intent), "the intent is committed before the launch");
        assert!(launch.scheduled <= self.latest, "not before it is due");
        if launch.spec.policy.concurrency != ConcurrencyPolicy::Allow && !self.cuts {
            let same = |it: &&Process| it.launch.spec.name == launch.spec.name;
            let mut processes = self.workers.values().flat_map(|worker| worker.processes.values());
            let other = processes.find(same).map(|it| it.launch.run);
            assert_eq!(other, None, "{:?} begins alone", launch.run);
        }
        self.started.entry(launch.run).or_default().0 += 1;
        let ends = self.now + SignedDuration::from_secs(self.rng.i64(0..20));
        let ending = match self.rng.u8(..4) {
            0 if !self.calm => Ending::Failed,
            _ => Ending::Succeeded,
        };
        let worker = self.workers.get_mut(&worker).expect("it is there");
        assert!(!worker.is_away, "it can be reached");
        let before = worker.processes.insert(launch.token, Process { launch, ends, ending });
        assert!(before.is_none(), "a token is used once");
    }

    /// Replaces a crashed scheduler with one that starts from the committed state.
    fn restart(&mut self) {
        let state = self.stored.clone();
        if self.rng.bool() {
            let mut copy = State::default();
            state.snapshot().for_each(|change| copy.apply(change));
            assert_eq!(copy, state, "a shortened log says the same");
        }
        self.now += SignedDuration::from_secs(self.rng.i64(0..100));
        self.latest = self.latest.max(self.now);
        self.end_processes();
        self.scheduler = Scheduler::new(state, self.jobs.clone(), 0, self.now);
        let away = |id: &WorkerId| self.workers.get(id).is_none_or(|worker| worker.is_away);
        let (lost, here): (Vec<_>, Vec<_>) = (1..=WORKERS).map(WorkerId).partition(away);
        here.into_iter().for_each(|id| self.join(id));
        lost.into_iter().for_each(|id| self.scheduler.lose(id, "silent", self.now));
    }

    fn join(&mut self, id: WorkerId) {
        let worker = &self.workers[&id];
        let ended = worker.ended.iter().map(|(token, _)| *token);
        let tries = worker.processes.keys().copied().chain(ended).collect();
        let (session, offer) = (worker.session, offer(10));
        let hello = WorkerHello { session, offer, attempts: tries, ..WorkerHello::default() };
        self.scheduler.join(id, &hello, self.now);
    }

    /// Runs the simulation with faults, and then without faults until the remaining work is done.
    pub(super) fn run(&mut self) {
        for _ in 0..200 {
            self.turn();
        }
        self.calm = true;
        self.now = self.latest;
        for _ in 0..400 {
            self.turn();
        }
        let (ends, now) = (self.latest, self.now);
        assert!(ends <= now, "the clock shows what it has shown");
    }
}

fn jobs(rng: &mut Rng) -> Vec<Arc<JobSpec>> {
    use ConcurrencyPolicy::{Allow, Forbid, Replace};
    let mut jobs = Vec::new();
    for (n, expression) in
        ["@every 7s", "*/20 * * * * *", "* * * * *", "@every 11s"].iter().enumerate()
    {
        let mut spec = job(&format!("job-{n}"), expression);
        spec.policy.concurrency = [Allow, Forbid, Replace][rng.usize(..3)];
        spec.history = HistoryLimits { succeeded: 5, failed: 5 };
        spec.policy.missed = [MissedRuns::Latest, MissedRuns::All][rng.usize(..2)];
        if rng.bool() {
            spec.delivery = Delivery::AtMostOnce;
        } else {
            spec.retries.limit = rng.u32(..3);
        }
        jobs.push(Arc::new(spec));
    }
    let mut step = job("step", "");
    (step.schedule, step.depends_on) = (None, vec!["job-2".into()]);
    jobs.push(Arc::new(step));
    jobs
}

/// A run as recorded in the committed log.
pub(super) struct Seen {
    pub(super) job: JobName,
    pub(super) scheduled: Timestamp,
    pub(super) cause: Cause,
    pub(super) item: Option<String>,
    pub(super) ending: Option<Ending>,
    /// The position of the run's end in the log.
    pub(super) ended_at: usize,
    pub(super) detail: String,
}

/// Checks the delivery guarantees, and compares the created runs with the schedule. Returns all runs.
pub(super) fn check(world: &World) -> BTreeMap<RunId, Seen> {
    let mut runs: BTreeMap<RunId, Seen> = BTreeMap::new();
    let mut known_since = HashMap::new();
    for (position, change) in world.disk.iter().enumerate() {
        match change.clone() {
            Change::Create { run, job, scheduled, cause, part, .. } => {
                let (item, detail) = (part.map(|part| part.item.to_string()), String::new());
                let seen = Seen {
                    job,
                    scheduled,
                    cause,
                    item,
                    ending: None,
                    ended_at: usize::MAX,
                    detail,
                };
                assert!(runs.insert(run, seen).is_none(), "a number is used once");
            }
            Change::End { run, ending, detail, .. } => {
                let seen = runs.get_mut(&run).expect("created");
                assert_eq!(seen.ending.replace(ending), None, "each ends once");
                (seen.ended_at, seen.detail) = (position, detail);
            }
            Change::Schedule { job, since, .. } => _ = known_since.insert(job, since),
            _ => {}
        }
    }
    for spec in &world.jobs {
        let own: Vec<_> = runs.iter().filter(|(_, run)| run.job == spec.name).collect();
        for (id, run) in &own {
            let (start, is_whole) = world.started.get(id).copied().unwrap_or_default();
            let what = format!("{} {id:?} {:?} begun {start} times", spec.name, run.ending);
            if spec.delivery == Delivery::AtMostOnce {
                assert!(start <= 1, "at most once: {what}");
            } else {
                assert_ne!(run.ending, Some(Ending::Unknown), "at least once: {what}");
            }
            let has_lost_workspace = run.detail.contains("workspace is lost");
            if matches!(run.ending, Some(Ending::Succeeded | Ending::Failed)) && !has_lost_workspace
            {
                assert!(is_whole, "nothing is said to have ended that has not: {what}");
            }
        }
        let Some(expression) = &spec.schedule else { continue };
        let mut started: Vec<Timestamp> = own.iter().map(|(_, run)| run.scheduled).collect();
        started.sort_unstable();
        let once: HashSet<_> = started.iter().collect();
        assert_eq!(once.len(), started.len(), "{}: each is created once", spec.name);
        let since = known_since[&spec.name];
        let schedule = schedule(expression, since);
        let due = schedule.runs(&spec.zone, since);
        let due: Vec<Timestamp> = due.take_while(|at| *at <= world.now).collect();
        if spec.policy.missed == MissedRuns::All {
            let waits = spec.policy.concurrency == ConcurrencyPolicy::Forbid;
            let count = if waits { started.len() } else { due.len() };
            assert_eq!(started, due[..count], "{}: all that were due", spec.name);
        } else {
            assert!(started.iter().all(|run| due.contains(run)), "{}: only those due", spec.name);
        }
        assert!(started.len() > 5, "{}: it is about something: {}", spec.name, started.len());
    }
    runs
}

/// The seeds to simulate: `CORELANE_SEED`, or else the first `count`. The lower tiers of `./test`
/// divide that by `CORELANE_SAMPLE`.
pub(super) fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let divisor =
        std::env::var("CORELANE_SAMPLE").map_or(1, |text| text.parse().expect("a number"));
    let count = count.div_ceil(divisor);

    let one = std::env::var("CORELANE_SEED").ok().and_then(|seed| seed.parse().ok());
    // The line is shown when the test fails.
    one.map_or(0..count, |seed: u64| seed..seed + 1)
        .inspect(|seed| println!("CORELANE_SEED={seed}"))
}

#[test]
#[ignore = "sampled: seeds"]
fn delivery_guarantees_hold_through_crashes() {
    for seed in seeds(60) {
        let mut world = World::new(seed, jobs);
        world.run();
        let runs = check(&world);
        let followed = |run: &&Seen| *run.job == *"job-2" && run.ending.is_some();
        let steps = runs.values().filter(|run| matches!(run.cause, Cause::After(_))).count();
        assert_eq!(steps, runs.values().filter(followed).count(), "each is followed once");
    }
}
