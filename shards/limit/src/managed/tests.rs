//! Tests each rate limit algorithm against a model that remembers every admitted request, and tests
//! the bucket store's memory budget.

use base::rng::Rng;
use base::time::{Nanos, Now};

use super::store::Store;
use super::{Operation, Outcome, SavedBuckets};
use crate::Algorithm::{Concurrency, FixedWindow, SlidingLog, SlidingWindow, TokenBucket};
use crate::{Algorithm, Calendar, LimitRule, Quota, Scope, Verdict};

const MS: u64 = Nanos::MILLISECOND.0;
const PERIOD: u64 = 1_000 * MS;
const HOUR: u64 = 3_600_000 * MS;

fn rule(algorithm: Algorithm, rate: u32, burst: u32) -> LimitRule {
    let (quota, period, scope) = (Quota { rate, burst }, Nanos(PERIOD), Scope::Strict);
    LimitRule { name: "l".into(), algorithm, quota, period, scope, cost: 1, ..LimitRule::default() }
}

fn at(time: u64) -> Now {
    Now { mono: Nanos(time), wall_us: time / 1_000 }
}

fn take(store: &mut Store, rule: &LimitRule, cost: u32, now: Now) -> Outcome {
    store.apply(rule, b"l", Operation::Take { cost, lease: 0 }, now)
}

/// Whether the definition of the algorithm admits `cost` after the admitted (time, cost) pairs.
fn model_admits(rule: &LimitRule, admitted: &[(u64, u64)], cost: u64, now: u64) -> bool {
    let (rate, burst) = (u64::from(rule.quota.rate), u64::from(rule.quota.burst));
    let since = |start: u64| admitted.iter().filter(|it| it.0 >= start).map(|it| it.1).sum::<u64>();
    match rule.algorithm {
        Algorithm::TokenBucket => admitted.iter().all(|&(start, _)| {
            (since(start) + cost) * PERIOD <= burst * PERIOD + rate * (now - start)
        }),
        Algorithm::SlidingLog | Algorithm::Concurrency => since(now + 1 - PERIOD) + cost <= rate,
        Algorithm::FixedWindow => since(now / PERIOD * PERIOD) + cost <= rate,
        Algorithm::SlidingWindow => {
            // Windows begin with the first request after a whole window without any.
            let mut origin = admitted.first().map_or(now, |it| it.0);
            let times: Vec<u64> = admitted.iter().map(|it| it.0).chain([now]).collect();
            for pair in times.windows(2) {
                if (pair[1] - origin) / PERIOD > (pair[0] - origin) / PERIOD + 1 {
                    origin = pair[1];
                }
            }
            let start = now - (now - origin) % PERIOD;
            let (current, previous) =
                (since(start), since((start - PERIOD).max(origin)) - since(start));
            (current + cost) * PERIOD + previous * (start + PERIOD - now) <= rate * PERIOD
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn algorithms_agree_with_their_models() {
    for algorithm in [TokenBucket, SlidingWindow, SlidingLog, FixedWindow, Concurrency] {
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let rate = rng.between(3, 12) as u32;
            let burst = if algorithm == TokenBucket { rng.between(3, 20) as u32 } else { rate };
            let (rule, mut store) = (rule(algorithm, rate, burst), Store::new(16, 0));
            let (mut now, mut admitted, mut tickets) = (10 * PERIOD, Vec::new(), Vec::new());
            for _ in 0..200 {
                let steps = if rng.chance(3) { rng.between(50, 300) } else { rng.between(1, 15) };
                now += steps as u64 * 10 * MS;
                if algorithm == Concurrency && !tickets.is_empty() && rng.chance(40) {
                    let index = rng.below(tickets.len());
                    let (_, cost): (u64, u64) = admitted.remove(index);
                    let release =
                        Operation::Release { cost: cost as u32, ticket: tickets.remove(index) };
                    store.apply(&rule, b"l", release, at(now));
                }
                let cost = rng.between(1, 3) as u64;
                let outcome = take(&mut store, &rule, cost as u32, at(now));
                let admits = |time| model_admits(&rule, &admitted, cost, time);
                let context = format!("{algorithm:?}, seed {seed}, at {now}: {outcome:?}");
                if let Verdict::Refuse { retry_after } = outcome.verdict {
                    let retry = now + retry_after.0;
                    assert!(!admits(now) && !admits(retry - 1) && admits(retry), "{context}");
                } else {
                    assert!(outcome.verdict == Verdict::Admit && admits(now), "{context}");
                    admitted.push((now, cost));
                    tickets.push(outcome.ticket);
                }
            }
        }
    }
}

#[test]
fn a_shorter_period_ends_the_old_deadlines() {
    for algorithm in [Algorithm::SlidingLog, Algorithm::SlidingWindow, Algorithm::FixedWindow] {
        let (short, mut store) = (rule(algorithm, 5, 5), Store::new(16, 0));
        take(&mut store, &LimitRule { period: Nanos(HOUR), ..short.clone() }, 5, at(HOUR));
        assert_eq!(take(&mut store, &short, 5, at(HOUR + 3 * PERIOD)).verdict, Verdict::Admit);
    }
}

#[test]
fn a_longer_period_keeps_the_slots_of_a_concurrency_limit() {
    let (short, mut store) = (rule(Concurrency, 3, 3), Store::new(16, 0));
    take(&mut store, &short, 3, at(HOUR));
    let long = LimitRule { period: Nanos(HOUR), ..short };
    assert_ne!(take(&mut store, &long, 1, at(HOUR + 1)).verdict, Verdict::Admit);
}

#[test]
fn calendar_windows_follow_the_time_zone() {
    let left = |is_monthly, time: &str| {
        let calendar = Calendar::new("Europe/Berlin", is_monthly);
        let rule = LimitRule { calendar, ..rule(Algorithm::FixedWindow, 1, 1) };
        let time: jiff::Timestamp = time.parse().unwrap();
        rule.window_left(time.as_microsecond() as u64).0 / HOUR
    };
    assert_eq!(left(false, "2026-03-29T00:00+01:00"), 23, "daylight saving time begins");
    assert_eq!(left(false, "2026-10-25T00:00+02:00"), 25);
    assert_eq!(left(true, "2028-02-01T00:00+01:00"), 29 * 24);
    assert_eq!(left(true, "2026-12-31T22:00Z"), 1);
}

#[test]
fn saved_buckets_are_restored_under_another_clock() {
    for algorithm in [TokenBucket, SlidingWindow, SlidingLog, FixedWindow] {
        let rule = LimitRule { period: Nanos(24 * HOUR), ..rule(algorithm, 10, 10) };
        let (mut old, mut new) = (Store::new(16, 0), Store::new(16, 0));
        take(&mut old, &rule, 7, at(240 * HOUR));
        let (mut buckets, place) = (SavedBuckets::default(), old.next_save().unwrap());
        old.save(place, Nanos(240 * HOUR), &mut buckets);
        let saved = buckets.iter().next().unwrap();
        let after_reboot = Now { mono: Nanos(MS), ..at(241 * HOUR) };
        new.restore(saved.name, saved.state, Nanos(HOUR), after_reboot.mono);
        let (expected, found) =
            (take(&mut old, &rule, 0, at(241 * HOUR)), take(&mut new, &rule, 0, after_reboot));
        assert_eq!((found, found.remaining), (expected, 3), "{algorithm:?}");
    }
}

#[test]
fn a_flood_of_keys_locks_out_only_its_own_limit() {
    let (rule, mut store) = (rule(Algorithm::SlidingWindow, 5, 5), Store::new(100, 0));
    let mut verdict = |name: &str, time| {
        store.apply(&rule, name.as_bytes(), Operation::Take { cost: 1, lease: 0 }, at(time)).verdict
    };
    let admitted = (0..10_000).filter(|n| verdict(&format!("l:{n}"), PERIOD) == Verdict::Admit);
    assert!((100..200).contains(&admitted.count()));
    assert_eq!(verdict("l:new", PERIOD), Verdict::TableFull);
    assert_eq!(verdict("l:0", PERIOD), Verdict::Admit);
    assert_eq!(verdict("other:new", PERIOD), Verdict::Admit);
    (0..2).for_each(|_| store.sweep(Nanos(4 * PERIOD)));
    assert!(store.is_empty());
    assert_eq!(take(&mut store, &rule, 1, at(4 * PERIOD)).verdict, Verdict::Admit);
}

#[test]
fn an_overdraft_admits_any_cost_while_a_token_is_left() {
    for algorithm in [TokenBucket, SlidingWindow, FixedWindow] {
        let rule = LimitRule { has_overdraft: true, ..rule(algorithm, 1_000, 1_000) };
        let mut store = Store::new(16, 0);
        let admitted = [999, 5_000, 1]
            .map(|cost| take(&mut store, &rule, cost, at(PERIOD)).verdict == Verdict::Admit);
        assert_eq!(admitted, [true, true, false], "{algorithm:?}");
        let left = take(&mut store, &rule, 0, at(2 * PERIOD)).remaining;
        assert_eq!(left, if algorithm == FixedWindow { 1_000 } else { 0 }, "{algorithm:?}");
    }
}

#[test]
fn a_token_bucket_gains_a_raised_burst_and_keeps_its_fill_level_under_a_lowered_one() {
    for (old, taken, new, left) in [(5, 5, 50, 45), (10, 5, 100, 95), (100, 50, 10, 5)] {
        let mut store = Store::new(16, 0);
        take(&mut store, &rule(TokenBucket, old, old), taken, at(PERIOD));
        let saved = store.state_of(b"l", Nanos(PERIOD));
        store.restore(b"l", &saved, Nanos(0), Nanos(PERIOD));
        assert_eq!(take(&mut store, &rule(TokenBucket, new, new), 0, at(PERIOD)).remaining, left);
    }
}

#[test]
fn a_raised_rate_of_a_window_or_log_adds_the_difference() {
    for algorithm in [SlidingWindow, SlidingLog, FixedWindow, Concurrency] {
        let mut store = Store::new(16, 0);
        take(&mut store, &rule(algorithm, 10, 10), 10, at(PERIOD));
        let left = take(&mut store, &rule(algorithm, 1_000, 1_000), 0, at(PERIOD)).remaining;
        assert_eq!(left, 990, "{algorithm:?}");
    }
}

#[test]
fn a_node_that_gets_a_raised_burst_late_does_not_add_it_again() {
    let (old, new, now) = (rule(TokenBucket, 10, 10), rule(TokenBucket, 10, 1_000), at(PERIOD));
    let copy = |from: &Store, to: &mut Store, rule: &LimitRule| {
        to.merge(rule, b"l", &from.state_of(b"l", now.mono), Nanos(0), now);
    };
    for has_earlier_copy in [false, true] {
        let (mut early, mut late) = (Store::new(16, 0), Store::new(16, 0));
        take(&mut early, &old, 10, now);
        if has_earlier_copy {
            copy(&early, &mut late, &old);
        }
        assert_eq!(take(&mut early, &new, 890, now).remaining, 100);
        copy(&early, &mut late, &old);
        assert!(take(&mut late, &old, 0, now).remaining <= 1);
        copy(&late, &mut early, &new);
        for store in [&mut early, &mut late] {
            assert_eq!(take(store, &new, 0, now).remaining, 100);
        }
    }
}

#[test]
fn later_periods_pay_for_the_excess_of_an_eventual_limit() {
    for algorithm in [FixedWindow, SlidingLog] {
        let eventual = LimitRule { scope: Scope::Eventual, ..rule(algorithm, 10, 10) };
        let left_after = |charged: &LimitRule, read: &LimitRule, tokens, periods| {
            let mut store = Store::new(16, 0);
            take(&mut store, charged, 10, at(HOUR));
            store.apply(charged, b"l", Operation::Charge(tokens), at(HOUR));
            take(&mut store, read, 0, at(HOUR + periods * PERIOD + MS)).remaining
        };
        let left = [1, 2, 3].map(|periods| left_after(&eventual, &eventual, 13, periods));
        assert_eq!(left, [0, 7, 10], "{algorithm:?}");
        assert_eq!(left_after(&eventual, &eventual, 1_000_000, 9), 10, "debt is bounded");
        let lowered = LimitRule { quota: Quota { rate: 1, burst: 1 }, ..eventual.clone() };
        assert_eq!(left_after(&eventual, &lowered, 0, 1), 1, "a lowered rate is no debt");
        let overdraft = LimitRule { has_overdraft: true, ..eventual.clone() };
        assert_eq!(left_after(&overdraft, &overdraft, 13, 1), 10, "{algorithm:?}");
    }
}
