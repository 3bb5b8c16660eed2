//! Simulates workers that fall silent together, with the scheduler's leases and bounded orders.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use documents::schedule::{Delivery, JobSpec};
use fastrand::Rng;
use jobs::{
    Effect, Ending, FencingToken, Launch, Leases, RunId, Scheduler, State, WorkerHello, WorkerId,
};

use super::crashes::seeds;
use super::{at, job, offer};

const TIMEOUT: Duration = Duration::from_secs(10);
const ITEMS: usize = 200;
const MAX_ORDERS: u32 = 4;

#[derive(Default)]
struct Worker {
    /// The seconds in which nothing passes between it and the scheduler.
    silence: std::ops::Range<u64>,
    is_known: bool,
    orders: Vec<Launch>,
    /// The second at which each attempt ends.
    attempts: HashMap<FencingToken, u64>,
}

/// Runs all items while the first `silent` workers are cut off for up to `seconds`. Returns the
/// highest number of starts of one run.
fn simulate(
    rng: &mut Rng,
    delivery: Delivery,
    (count, silent): (u64, u64),
    seconds: (u64, u64),
) -> u32 {
    let start = at("2027-01-01T00:00:00Z");
    let spec = JobSpec { items: vec!["x".into(); ITEMS], delivery, ..job("work", "@yearly") };
    let mut scheduler = Scheduler::new(State::default(), vec![Arc::new(spec)], 0, start);
    scheduler.queue_run("work", &Default::default(), start).expect("a run");
    let worker = |id| {
        let silence =
            if id < silent { rng.u64(2..4)..3 + rng.u64(seconds.0..=seconds.1) } else { 0..0 };
        (WorkerId(id + 1), Worker { silence, ..Worker::default() })
    };
    let mut workers: Vec<_> = (0..count).map(worker).collect();
    let (mut leases, mut starts) = (Leases::new(3), HashMap::<RunId, u32>::new());
    for second in 0..400 {
        let uptime = Duration::from_secs(second);
        let now = start + uptime;
        for (id, worker) in workers.iter_mut().filter(|(_, it)| !it.silence.contains(&second)) {
            if !std::mem::replace(&mut worker.is_known, true) {
                let attempts: HashSet<_> = worker.attempts.keys().copied().collect();
                scheduler.join(
                    *id,
                    &WorkerHello { offer: offer(20), attempts, ..Default::default() },
                    now,
                );
                scheduler.limit_orders(*id, MAX_ORDERS);
            }
            if leases.renew(*id, TIMEOUT, true, uptime) {
                scheduler.set_silent(*id, false);
            }
            scheduler.orders_received(*id, worker.orders.len() as u32);
            for launch in worker.orders.drain(..) {
                *starts.entry(launch.run).or_default() += 1;
                worker.attempts.insert(launch.token, second + 3 + launch.token.0 % 5);
            }
            for (token, _) in worker.attempts.extract_if(|_, end| *end <= second) {
                scheduler.report(token, Ending::Succeeded, String::new(), now);
            }
        }
        let changes = leases.check(uptime, |_| false);
        changes.extended.into_iter().for_each(|id| scheduler.set_silent(id, true));
        for (id, _) in changes.expired {
            let worker = &mut workers[id.0 as usize - 1].1;
            (worker.is_known, worker.orders) = (false, Vec::new());
            scheduler.give_up(id, now);
        }
        scheduler.advance(now);
        for effect in scheduler.take().1 {
            if let Effect::Launch(id, launch) = effect {
                let orders = &mut workers[id.0 as usize - 1].1.orders;
                orders.push(launch);
                assert!(orders.len() <= MAX_ORDERS as usize, "orders in flight are bounded");
            }
        }
    }
    assert!(scheduler.state().runs_of("work").active.is_empty(), "all runs end");
    assert!(starts.len() == ITEMS || delivery == Delivery::AtMostOnce);
    starts.into_values().max().expect("runs have started")
}

#[test]
#[ignore = "sampled: seeds"]
fn an_outage_of_most_workers_starts_nothing_twice() {
    for seed in seeds(20) {
        let rng = &mut Rng::with_seed(seed);
        let count = rng.u64(3..8);
        let silent = rng.u64(count / 2 + 1..=count);
        assert_eq!(simulate(rng, Delivery::AtLeastOnce, (count, silent), (8, 27)), 1);
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn single_workers_and_long_outages_are_given_up() {
    for seed in seeds(5) {
        for (workers, seconds) in [((4, 1), (60, 70)), ((5, 3), (100, 110))] {
            let rng = &mut Rng::with_seed(seed);
            assert_eq!(simulate(rng, Delivery::AtLeastOnce, workers, seconds), 2);
            assert_eq!(simulate(rng, Delivery::AtMostOnce, workers, seconds), 1);
        }
    }
}
