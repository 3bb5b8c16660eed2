//! Tests how stores sum the usage in their copies of a bucket.

use base::time::{Nanos, Now};

use super::ledger::{Ledger, MAX_TALLIES, Origin, View};
use super::store::Store;
use super::{Operation, Outcome};
use crate::Algorithm::{FixedWindow, SlidingLog, SlidingWindow, TokenBucket};
use crate::{Algorithm, LimitRule, Quota, Scope};

const DAY: u64 = 86_400 * Nanos::SECOND.0;
const QUOTA: u32 = 1_000;
const ALGORITHMS: [Algorithm; 4] = [TokenBucket, FixedWindow, SlidingWindow, SlidingLog];

fn rule(algorithm: Algorithm) -> LimitRule {
    let (quota, scope) = (Quota { rate: QUOTA, burst: QUOTA }, Scope::Strict);
    let (name, period) = ("l".into(), Nanos(100 * DAY));
    LimitRule { name, algorithm, quota, period, scope, cost: 1, ..LimitRule::default() }
}

fn at(seconds: u64) -> Now {
    Now { mono: Nanos(seconds * Nanos::SECOND.0), wall_us: seconds * 1_000_000 }
}

struct Process {
    store: Store,
    rule: LimitRule,
}

impl Process {
    fn new(id: u64, algorithm: Algorithm) -> Self {
        let mut store = Store::new(16, 0);
        store.origin = Some(Origin::new(id));
        Self { store, rule: rule(algorithm) }
    }

    fn take(&mut self, cost: u32, now: Now) -> Outcome {
        self.store.apply(&self.rule, b"l", Operation::Take { cost, lease: 0 }, now)
    }

    fn used(&mut self, now: Now) -> u32 {
        QUOTA - self.take(0, now).remaining
    }

    fn copy(&self, now: Now) -> Vec<u8> {
        self.store.state_of(b"l", now.mono)
    }

    fn merge(&mut self, copy: &[u8], now: Now) {
        self.store.merge(&self.rule, b"l", copy, Nanos(0), now);
    }
}

#[test]
fn a_refund_is_neither_undone_nor_repeated() {
    for (algorithm, other_tokens) in ALGORITHMS.into_iter().flat_map(|it| [(it, 0), (it, 7)]) {
        let ([mut home, mut other], now) = ([1, 2].map(|id| Process::new(id, algorithm)), at(1));
        let ticket = home.take(30, now).ticket;
        home.take(5, now);
        other.merge(&home.copy(now), now);
        other.take(other_tokens, now);
        home.store.apply(&home.rule, b"l", Operation::Release { cost: 30, ticket }, now);
        let copies = [home.copy(now), other.copy(now)];
        for process in [&mut home, &mut other] {
            copies.iter().cycle().take(4).for_each(|copy| process.merge(copy, now));
            assert_eq!(process.used(now), 5 + other_tokens, "{algorithm:?}");
        }
    }
}

#[test]
fn a_bucket_that_is_refunded_in_full_is_soon_dropped() {
    let mut home = Process::new(1, FixedWindow);
    let ticket = home.take(1, at(1)).ticket;
    home.store.apply(&home.rule, b"l", Operation::Release { cost: 1, ticket }, at(1));
    assert_eq!([2, 3].map(|seconds| home.copy(at(seconds)).is_empty()), [false, true]);
}

#[test]
fn many_restarts_keep_a_bucket_small_and_its_sum_exact() {
    for algorithm in [TokenBucket, FixedWindow] {
        let [mut steady, mut restarting] = [1, 2].map(|id| Process::new(id, algorithm));
        for round in 1..=3 * MAX_TALLIES as u32 {
            let now = at(round.into());
            let saved = restarting.copy(now);
            restarting = Process::new(u64::from(round) + 2, algorithm);
            restarting.store.restore(b"l", &saved, Nanos(0), now.mono);
            restarting.take(2, now);
            steady.take(3, now);
            let copies = [steady.copy(now), restarting.copy(now)];
            assert!(copies.iter().all(|copy| copy.len() <= 80 + 32 * MAX_TALLIES));
            restarting.merge(&copies[0], now);
            steady.merge(&copies[1], now);
            assert_eq!([steady.used(now), restarting.used(now)], [5 * round; 2], "{algorithm:?}");
        }
    }
}

#[test]
fn usage_of_an_earlier_window_is_not_summed() {
    let [mut first, mut second] = [1, 2].map(|id| Process::new(id, FixedWindow));
    let window_end = first.rule.period.0 / Nanos::SECOND.0;
    for (process, cost) in [(&mut first, 4), (&mut second, 3)] {
        process.take(500, at(window_end - 1));
        process.take(cost, at(window_end));
    }
    first.merge(&second.copy(at(window_end)), at(window_end));
    assert_eq!(first.used(at(window_end)), 7);
}

#[test]
fn states_of_earlier_releases_open_and_new_ones_extend_them() {
    let encode = |numbers: &[u64]| Vec::from_iter(numbers.iter().flat_map(|it| it.to_le_bytes()));
    let period = rule(TokenBucket).period.0;
    for (algorithm, old) in [
        (TokenBucket, encode(&[9 * period / u64::from(QUOTA), 0, 9 * period, 0, period, 0])),
        (FixedWindow, encode(&[DAY, 1, DAY, 9, 0])),
        (SlidingLog, encode(&[DAY, 2, DAY, 9])),
    ] {
        let mut process = Process::new(1, algorithm);
        process.store.restore(b"l", &old, Nanos(0), at(1).mono);
        process.take(1, at(1));
        assert_eq!(process.used(at(1)), 10, "{algorithm:?}");
        if algorithm == SlidingLog {
            // An earlier release reads pairs up to the end, and drops the expired ones at the front.
            let copy = process.copy(at(1));
            let numbers =
                Vec::from_iter(copy.as_chunks().0.iter().map(|it| i64::from_le_bytes(*it)));
            let costs = numbers[2..].chunks(2).skip_while(|pair| pair[0] < 0 && pair[1] == 0);
            assert_eq!(Vec::from_iter(costs.map(|pair| pair[1])), [9, 1]);
        }
    }
}

#[test]
fn dropped_tallies_are_not_doubled_after_a_reset() {
    // Each node dates a reset by its own clock.
    let [mut first, mut second] = [1, 2].map(|seconds| {
        let mut ledger = Ledger::default();
        ledger.reset(at(seconds));
        ledger
    });
    second.count(&mut Origin::new(0), (500, 0), at(3));
    first.record(second.own().unwrap());
    for id in 1..=MAX_TALLIES as u64 {
        let mut restarted = Ledger::default();
        restarted.count(&mut Origin::new(id), (1, 0), at(3 + id));
        first.merge(&restarted);
    }
    let views = [View { used: 564, ledger: &first }, View { used: 500, ledger: &second }];
    assert_eq!([views[0].sum(views[1]), views[1].sum(views[0])], [564; 2]);
}

#[test]
#[ignore = "ci: slow"]
fn tallies_of_many_keys_stay_within_their_budget_and_lose_no_usage() {
    const KEYS: usize = 1_000;
    let (rule, mut store) = (rule(FixedWindow), Store::new(KEYS as u32, 0));
    let names = Vec::from_iter((0..KEYS).map(|key| format!("l:{key}").into_bytes()));
    for round in 1..=30 {
        store.origin = Some(Origin::new(round));
        let now = at(round);
        for name in &names {
            // A restored ledger gets a new tally.
            store.restore(name, &store.state_of(name, now.mono), Nanos(0), now.mono);
            let outcome = store.apply(&rule, name, Operation::Take { cost: 1, lease: 0 }, now);
            assert_eq!(u64::from(QUOTA - outcome.remaining), round);
        }
        let tally_bytes = |name: &Vec<u8>| store.ledger(name, now.mono).unwrap().tally_bytes();
        let bytes: usize = names.iter().map(tally_bytes).sum();
        assert!(bytes <= 260 * KEYS, "{bytes} in round {round}");
    }
}
