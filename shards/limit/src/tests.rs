//! Tests of many buckets in a small table: reclaiming buckets never admits extra requests.

use std::collections::HashMap;

use proptest::prelude::*;
use store::Hasher;

use super::*;

fn limiter(buckets: u32) -> Limiter {
    Limiter::new(buckets, Hasher::new(1), Arc::default())
}

fn name<'a>(hasher: &Hasher, bytes: &'a [u8]) -> BucketName<'a> {
    BucketName::new(bytes, hasher.hash(bytes)).unwrap()
}

/// The observable fields of a decision.
fn summary(decision: &Decision<'_>) -> (Verdict, Tokens, Nanos) {
    (decision.verdict, decision.remaining(), decision.reset_after())
}

proptest! {
    /// Checks that removing refilled buckets changes no decision compared with an unbounded table,
    /// for clients that retry at the first allowed nanosecond.
    #[test]
    #[ignore = "ci: slow"]
    fn dropping_full_buckets_changes_no_decision(
        capacity in 1..12u32,
        steps in prop::collection::vec((0..40u8, 0..60u64, 0..5u32, any::<bool>()), 1..400),
    ) {
        let rate = Rate::new(3, Nanos(100), Tokens(4)).unwrap();
        let hasher = Hasher::new(1);
        let mut limiter = limiter(capacity);
        let mut all: HashMap<u8, Bucket> = HashMap::new();
        let mut handles: HashMap<u8, BucketHandle> = HashMap::new();
        let mut now = Nanos(0);
        for (who, gap, cost, sweeps) in steps {
            now = now.after(Nanos(gap));
            if sweeps {
                limiter.tick(now);
                limiter.table.sweep(now, 3);
            }
            let bytes = [who];
            let name = name(&hasher, &bytes);
            let remembered = all.entry(who).or_default();
            for _ in 0..2 {
                let mut copy = *remembered;
                let model = copy.hit(&rate, now, Tokens(cost));
                let known = handles.get(&who).copied();
                let by_handle = known.and_then(|h| limiter.hit_at(h, &rate, Tokens(cost), now));
                let seen = by_handle.unwrap_or_else(|| limiter.hit(name, &rate, Tokens(cost), now));
                handles.extend(seen.place.map(|place| (who, place)));
                prop_assert!(limiter.len() <= capacity as usize);
                if seen.verdict == Verdict::TableFull {
                    // Nothing was taken, and there was indeed no room.
                    prop_assert!(remembered.is_full(now) && model.verdict == Verdict::Admit);
                    break;
                }
                prop_assert_eq!(summary(&seen), summary(&model));
                if cost > 0 {
                    *remembered = copy;
                }
                let Verdict::Refuse { retry_after } = seen.verdict else { break };
                now = now.after(retry_after);
            }
            let owing = all.values().filter(|bucket| !bucket.is_full(now)).count();
            prop_assert!(owing <= limiter.len(), "what owes is remembered");
        }
        let stats = &limiter.stats;
        if stats.limit_full.get() > 0 {
            prop_assert!(limiter.len() == capacity as usize || limiter.table.reclaimed > 0);
        }
    }

    /// A request gets `TableFull` only if no stored bucket has refilled completely.
    #[test]
    fn the_table_is_full_only_if_no_bucket_has_refilled(
        capacity in 1..9u32, steps in prop::collection::vec((0..30u8, 0..40u64), 1..200),
    ) {
        let rate = Rate::new(1, Nanos(90), Tokens(1)).unwrap();
        let hasher = Hasher::new(1);
        let mut limiter = limiter(capacity);
        let mut full_at: HashMap<u8, u64> = HashMap::new();
        let mut now = 0;
        for (who, gap) in steps {
            now += gap;
            let bytes = [who];
            let verdict = limiter.hit(name(&hasher, &bytes), &rate, Tokens(1), Nanos(now)).verdict;
            let owing = full_at.values().filter(|at| **at > now).count();
            match verdict {
                Verdict::Admit => _ = full_at.insert(who, now + 90),
                Verdict::Refuse { retry_after } => {
                    prop_assert_eq!(now + retry_after.0, full_at[&who]);
                }
                Verdict::TableFull => prop_assert_eq!(owing, capacity as usize),
                Verdict::ExceedsBurst => prop_assert!(false),
            }
        }
    }
}

#[test]
fn reads_and_oversized_hits_store_no_bucket() {
    let rate = Rate::new(1, Nanos::SECOND, Tokens(3)).unwrap();
    let hasher = Hasher::new(1);
    let mut limiter = limiter(4);
    for (cost, expect) in
        [(0, Verdict::Admit), (4, Verdict::ExceedsBurst), (u32::MAX, Verdict::ExceedsBurst)]
    {
        let decision = limiter.hit(name(&hasher, b"a"), &rate, Tokens(cost), Nanos(5));
        assert_eq!(summary(&decision), (expect, Tokens(3), Nanos(0)));
        assert_eq!((decision.place, limiter.len()), (None, 0));
    }
    let taken = limiter.hit(name(&hasher, b"a"), &rate, Tokens(2), Nanos(5)).place.unwrap();
    for _ in 0..3 {
        let look = limiter.hit_at(taken, &rate, Tokens(0), Nanos(5)).unwrap();
        assert_eq!(summary(&look), (Verdict::Admit, Tokens(1), Nanos(2 * Nanos::SECOND.0)));
    }
    let stats = &limiter.stats;
    let counted = [&stats.limit_looks, &stats.limit_never, &stats.limit_admitted];
    assert_eq!(counted.map(|counter| counter.get()), [4, 2, 1]);
}

#[test]
fn a_limit_replaced_at_run_time_holds_at_once() {
    let rate = |tokens, burst| Rate::new(tokens, Nanos::SECOND, Tokens(burst)).unwrap();
    let policies = |rate| Arc::new(Policies::new(vec![(b"api".as_slice().into(), rate)]).unwrap());
    let hasher = Hasher::new(1);
    let mut limiter = limiter(16);
    let (client, own) = (name(&hasher, b"api:192.0.2.7"), rate(9, 9));
    assert_eq!(limiter.rate_of(client), None);
    limiter.set_policies(policies(rate(1, 2)));
    let first = limiter.rate_of(client).unwrap();
    assert_eq!(limiter.hit(client, &first, Tokens(2), Nanos(0)).verdict, Verdict::Admit);
    limiter.set_policies(policies(rate(10, 20)));
    let second = limiter.rate_of(client).unwrap();
    assert_eq!(limiter.hit(client, &second, Tokens(18), Nanos(0)).verdict, Verdict::Admit);
    let verdict = limiter.hit(client, &second, Tokens(1), Nanos(0)).verdict;
    assert_eq!(verdict, Verdict::Refuse { retry_after: Nanos(100_000_000) });
    assert_eq!(limiter.rate_of(name(&hasher, b"apis")), None);
    assert_ne!(second, own);
}

#[test]
fn a_limit_that_fills_the_table_leaves_room_for_the_others() {
    let rate = Rate::new(1, Nanos::SECOND, Tokens(1)).unwrap();
    let limits = ["flooded", "login"].map(|name| (name.as_bytes().into(), rate));
    let (hasher, mut limiter) = (Hasher::new(1), limiter(120));
    limiter.set_policies(Arc::new(Policies::new(limits.into()).unwrap()));
    let admitted = |limiter: &mut Limiter, limit: &str, now| {
        let hit = |n: &u32| {
            let bucket = format!("{limit}:{n}");
            limiter.hit(name(&hasher, bucket.as_bytes()), &rate, Tokens(1), now).verdict
                == Verdict::Admit
        };
        (0..1_000).filter(hit).count()
    };
    let counts = ["flooded", "login", "unnamed"].map(|it| admitted(&mut limiter, it, Nanos(0)));
    assert_eq!(counts, [120, 10, 10]);

    let later = Nanos(2 * Nanos::SECOND.0);
    limiter.table.sweep(later, 1_000);
    let counts = ["unnamed", "flooded", "login"].map(|it| admitted(&mut limiter, it, later));
    assert_eq!(counts, [120, 10, 10]);
}

#[test]
fn sweeps_are_paced() {
    let rate = Rate::new(1, Nanos(10), Tokens(1)).unwrap();
    let hasher = Hasher::new(1);
    let mut limiter = limiter(4_096);
    let names: Vec<String> = (0..1_000).map(|n| n.to_string()).collect();
    for text in &names {
        limiter.hit(name(&hasher, text.as_bytes()), &rate, Tokens(1), Nanos(0));
    }
    let full = Nanos(10).after(FULL_KEPT);
    limiter.tick(Nanos(full.0 - 1));
    assert_eq!(limiter.len(), 1_000, "who comes again soon finds them");
    let (full, mut left) = (full.after(SWEEP_PAUSE), Vec::new());
    for step in 0..10 {
        limiter.tick(full.after(Nanos(step * SWEEP_PAUSE.0 / 2)));
        left.push(limiter.len());
    }
    assert_eq!(left, [744, 744, 488, 488, 232, 232, 0, 0, 0, 0]);
    limiter.report();
    assert_eq!(limiter.stats.limit_reclaimed.get(), 1_000);
    assert_eq!(limiter.stats.limit_buckets.get(), 0);
    assert!(limiter.stats.limit_memory_bytes.get() >= 1_000 * 64);
}

#[test]
fn a_raised_burst_adds_the_difference_only_to_a_configured_limit() {
    let (hasher, day) = (Hasher::new(1), Nanos(86_400 * Nanos::SECOND.0));
    let rate = |tokens, burst| Rate::new(tokens, day, Tokens(burst)).unwrap();
    for (new, taken, configured, other) in [
        (rate(10, 1_000), 10, 990, 0),
        (rate(1_000, 1_000), 10, 990, 0),
        (rate(10, 100), 5, 95, 50),
        (rate(10, 4), 5, 2, 2),
        (rate(1_000, 10), 10, 0, 0),
    ] {
        let mut limiter = limiter(8);
        let names = [name(&hasher, b"plan:acme"), name(&hasher, b"other")];
        for name in names {
            limiter.hit(name, &rate(10, 10), Tokens(taken), Nanos(0));
        }
        limiter.set_policies(Policies::new(vec![((*b"plan").into(), new)]).unwrap().into());
        for _ in 0..2 {
            let left = names.map(|it| limiter.hit(it, &new, Tokens(0), Nanos(0)).remaining().0);
            assert_eq!(left, [configured, other], "{new:?}");
        }
    }
}
