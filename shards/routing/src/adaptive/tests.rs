//! The rates that the limit achieves in the simulation.

use std::ops::Range;

use base::time::Nanos;

use super::AdaptiveLimit;
use super::controller::{Controller, WORDS};
use super::simulation::{Distribution, Period, Simulation};

/// Numbers of workers and their milliseconds per request, for 160 to 640 requests a second.
const FAST: [(usize, f64); 3] = [(4, 25.0), (8, 40.0), (32, 50.0)];
/// Backends for 40 requests a second.
const SLOW: [(usize, f64); 2] = [(4, 100.0), (8, 200.0)];
/// Backends with one or two workers.
const SMALL: [(usize, f64); 3] = [(1, 20.0), (1, 5.0), (2, 25.0)];
/// The number of seeds for a mean.
const SEEDS: u64 = 10;

/// Runs `check` for some seeds of each backend. `periods` gets a function of seconds and load.
#[track_caller]
fn for_each(
    backends: &[(usize, f64)],
    periods: impl Fn(&dyn Fn(u64, f64) -> Period) -> Vec<Period>,
    check: impl Fn(&Simulation) -> bool,
) {
    for backend in backends {
        let periods = periods(&|seconds, load| Period::new(seconds, *backend, load));
        for seed in 0..3 {
            let run = Simulation::run(seed, &periods);
            assert!(check(&run), "seed {seed}, {periods:?}: {:?}", run.seconds);
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn an_overloaded_backend_stays_useful_when_its_capacity_halves() {
    let periods = |period: &dyn Fn(u64, f64) -> Period| {
        vec![period(30, 2.0), Period { workers: period(0, 0.0).workers / 2, ..period(30, 4.0) }]
    };
    for_each(&FAST, periods, |run| {
        [5..10, 5..30, 30..60, 35..40].into_iter().all(|seconds| run.goodput(seconds) > 0.85)
    });
    for_each(&SLOW, periods, |run| run.goodput(5..30) > 0.85 && run.goodput(30..60) > 0.85);
}

#[test]
#[ignore = "ci: slow"]
fn the_limit_follows_the_load_within_five_seconds() {
    for (backends, overload) in [(&FAST[..], 1.3), (&FAST, 2.0), (&FAST, 5.0), (&SLOW, 2.0)] {
        for_each(
            backends,
            |period| vec![period(5, 0.5), period(15, overload), period(10, 0.7)],
            |run| {
                run.goodput(10..20) > 0.85
                    && run.rejected(25..30) == 0.0
                    && run.limits[0].limit().is_none()
            },
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_limit_follows_a_higher_capacity_within_five_seconds() {
    for_each(
        &[&FAST[..], &SLOW].concat(),
        |period| {
            vec![period(10, 2.0), Period { workers: 4 * period(0, 0.0).workers, ..period(10, 0.5) }]
        },
        |run| run.rejected(15..20) < 0.01,
    );
}

/// Asserts that `periods` reject under 1 % of the requests in `seconds`, over several seeds.
#[track_caller]
fn assert_few_rejections(periods: &[Period], seconds: Range<usize>) {
    let rejected = (0..SEEDS).map(|seed| Simulation::run(seed, periods).rejected(seconds.clone()));
    let mean = rejected.sum::<f64>() / SEEDS as f64;
    assert!(mean < 0.01, "{mean} of the requests are rejected: {periods:?}");
}

#[test]
#[ignore = "all: slow"]
fn little_is_rejected_below_the_capacity() {
    let mixes = [(0.0, 1.0), (0.1, 20.0), (0.1, 100.0), (0.5, 20.0), (0.8, 100.0)];
    let check = |run: &Simulation| run.rejected(0..40) < 0.01;
    for slow in mixes {
        let backends = [&FAST[..], &SLOW].concat();
        for_each(&backends, |period| vec![Period { slow, ..period(40, 0.85) }], check);
    }
    for distribution in [Distribution::Constant, Distribution::Exponential] {
        for_each(&FAST, |period| vec![Period { distribution, ..period(40, 0.85) }], check);
    }
    for_each(&FAST, |period| vec![Period { pause: 300.0, ..period(40, 0.7) }], check);
}

#[test]
#[ignore = "all: slow"]
fn slow_requests_that_occupy_the_workers_are_no_overload() {
    for backend in [&SMALL[..], &FAST[..2], &SLOW[..1]].concat() {
        for slow in [(0.1, 20.0), (0.1, 100.0), (0.01, 200.0), (0.002, 500.0)] {
            let period = |seconds, load| Period { slow, ..Period::new(seconds, backend, load) };
            assert_few_rejections(&[period(60, 0.6)], 0..60);
            assert_few_rejections(&[period(60, 0.85)], 0..60);
            assert_few_rejections(&[Period { is_paced: true, ..period(40, 0.85) }], 0..40);
            assert_few_rejections(&[period(10, 0.2), period(30, 0.85)], 10..40);
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_backend_with_few_workers_stays_useful() {
    for_each(&SMALL, |period| vec![period(30, 2.0)], |run| run.goodput(5..30) > 0.85);
    for backend in SMALL {
        let period = Period::new(60, backend, 2.0);
        let exponential = Period { distribution: Distribution::Exponential, ..period };
        // One slow request of this mix takes longer than a timely response may.
        for (period, min) in [(exponential, 0.85), (Period { slow: (0.1, 20.0), ..period }, 0.65)] {
            let goodput = (0..SEEDS).map(|seed| Simulation::run(seed, &[period]).goodput(5..60));
            assert!(goodput.sum::<f64>() / SEEDS as f64 > min, "{period:?}");
        }
    }
}

/// A limit near the number of workers rejects a fifth of these requests even below the capacity.
#[test]
#[ignore = "ci: slow"]
fn its_own_rejections_do_not_keep_the_limit() {
    for backend in [(1, 5.0), (2, 10.0)] {
        let period =
            |seconds, load| Period { slow: (0.1, 20.0), ..Period::new(seconds, backend, load) };
        assert_few_rejections(&[period(3, 0.5), period(14, 2.0), period(25, 0.8)], 22..42);
    }
}

#[test]
#[ignore = "ci: slow"]
fn long_polls_and_a_sudden_load_are_not_a_queue() {
    for bypass in [(0.02, 10_000.0), (0.3, 2_000.0)] {
        for_each(
            &FAST,
            |period| [period(5, 0.05), period(25, 0.8)].map(|it| Period { bypass, ..it }).into(),
            |run| run.rejected(0..30) == 0.0,
        );
    }
}

#[test]
#[ignore = "all: slow"]
fn an_overload_is_limited_despite_distortions() {
    let distortions: [fn(Period) -> Period; 5] = [
        |it| Period { bypass: (0.3, 0.3), ..it },
        |it| Period { bypass: (0.02, 10_000.0), ..it },
        |it| Period { timeout: 10.0 * it.work, ..it },
        |it| Period { pause: 200.0, ..it },
        |it| Period { other_nodes: 2, ..it },
    ];
    for distort in distortions {
        for_each(
            &FAST,
            |period| [period(10, 0.5), period(45, 2.0)].map(distort).into(),
            |run| run.goodput(15..55) > 0.85,
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn cheap_requests_do_not_hide_the_queue_of_a_pool() {
    for (share, warm_up) in [(0.0, 0), (0.1, 0), (0.1, 5), (0.3, 5)] {
        for_each(
            &FAST[..2],
            |period| {
                let pool =
                    Period { pool: 30 * period(0, 0.0).workers, ..period(15 - warm_up, 0.0) };
                [period(warm_up, 0.5), pool].map(|it| Period { bypass: (share, 0.3), ..it }).into()
            },
            |run| run.goodput(10..15) > 0.85,
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_limit_follows_a_lasting_change_of_latency_within_thirty_seconds() {
    let slower = |it: Period| Period { workers: 5 * it.workers, work: 5.0 * it.work, ..it };
    for_each(
        &FAST,
        |period| vec![period(10, 0.7), slower(period(40, 0.7))],
        |run| run.rejected(40..50) < 0.01,
    );
    for_each(
        &FAST,
        |period| vec![period(10, 2.0), slower(period(50, 2.0)), period(50, 2.0)],
        |run| run.goodput(40..60) > 0.85 && run.goodput(90..110) > 0.85,
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_pause_of_the_clients_leaves_no_low_limit_behind() {
    for seconds in [2, 3, 6] {
        for_each(
            &FAST,
            |period| vec![period(seconds, 1.6), period(100, 0.0002), period(10, 0.7)],
            |run| run.rejected(run.seconds.len() - 10..run.seconds.len()) == 0.0,
        );
    }
}

#[test]
fn requests_that_never_end_do_not_close_the_service() {
    let run = Simulation::run(0, &[Period::new(10, (8, 10.0), 2.0)]);
    let (limit, at) = (&run.limits[0], |ms: u64| Nanos((10_000 + ms) * Nanos::MILLISECOND.0));
    assert!(limit.limit().is_some());
    while limit.enter(at(0)) {}
    assert!(!limit.enter(at(500)));
    assert!(!limit.enter(at(2_000)) && limit.enter(at(2_000)));
}

#[test]
fn quick_failures_do_not_count() {
    let limit = AdaptiveLimit::default();
    (0..1_000).for_each(|n| limit.record_failure(Nanos(1), Nanos(n * Nanos::MILLISECOND.0)));
    assert_eq!(limit.bounds().usual, (0, 0));
}

#[test]
fn the_words_hold_the_whole_controller() {
    let words = std::array::from_fn(|index| index as u64 + 1);
    assert_eq!(Controller::from_words(words).to_words(), words);
    assert_eq!(size_of::<Controller>(), WORDS * size_of::<u64>());
}
