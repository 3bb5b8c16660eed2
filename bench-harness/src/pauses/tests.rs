//! Tests with injected pauses of the host and stalls of the server, on a simulated queue.

use std::convert::Infallible;
use std::ops::Range;

use super::*;
use crate::arrivals::Arrivals;
use crate::clients::Verdict;
use crate::record::{Pause, PauseSource};

const LIMIT: Nanos = ms(5);

const fn ms(ms: u64) -> Nanos {
    Nanos(ms * 1_000_000)
}

/// What happens during a run of 1,000 requests a second. Times are in milliseconds.
#[derive(Clone, Default)]
struct Faults {
    /// Times in which the load thread does not run.
    pauses: Vec<(u64, u64)>,
    /// Times in which the server does not run.
    stalls: Vec<(u64, u64)>,
    /// The server's time for a request, beyond 100 us.
    extra_us: u64,
}

fn simulate(duration: Nanos, faults: &Faults) -> Outcome {
    let window = |(from, to): &(u64, u64)| Window { from: ms(*from), to: ms(*to) };
    let resume = |halts: &[(u64, u64)], at| {
        halts.iter().map(window).find(|it| it.holds(at)).map_or(at, |it| it.to)
    };
    let mut record = Record::watched(Window { from: Nanos(0), to: duration }, ms(100));
    for window in faults.pauses.iter().map(window) {
        record.record_pause(Pause {
            window,
            length: window.length(),
            source: PauseSource::LoadThread,
        });
    }
    let mut free = Nanos(0);
    for due in (0..duration.0).step_by(ms(1).0 as usize).map(Nanos) {
        let sent = resume(&faults.pauses, due);
        free = resume(&faults.stalls, sent.max(free)).after(Nanos(1_000 * (100 + faults.extra_us)));
        let read = resume(&faults.pauses, free);
        record.counts.sent += 1;
        record.note_lateness(due, sent.since(due));
        record.note_latency(due, read.since(due));
        record.note_reply(read, Verdict::Right);
    }
    Outcome { record, wall: duration, measured: duration, ..Outcome::without_fault() }
}

fn open() -> Pace {
    Pace::Open(Arrivals::default())
}

/// Simulates a run of 2 s with `first`, and its repeats with `later`. Returns the result and the
/// durations of the repeats in milliseconds.
fn measure(limit: Option<Nanos>, first: &Faults, later: &Faults) -> (Outcome, Vec<u64>) {
    let mut durations = Vec::new();
    let Ok(outcome) = repeat(simulate(ms(2_000), first), &open(), limit, |duration| {
        durations.push(duration.0 / ms(1).0);
        Ok::<_, Infallible>(simulate(duration, later))
    });
    (outcome, durations)
}

fn faults(pauses: &[(u64, u64)], stalls: &[(u64, u64)]) -> Faults {
    Faults { pauses: pauses.into(), stalls: stalls.into(), extra_us: 0 }
}

#[track_caller]
fn assert_max_ms(outcome: &Outcome, expected: Range<u64>) {
    let max = outcome.latency().max() / ms(1).0;
    assert!(expected.contains(&max), "{max} ms");
}

#[test]
#[ignore = "ci: slow"]
fn a_pause_costs_only_its_intervals() {
    for limit in [Some(LIMIT), None] {
        let (outcome, repeats) = measure(limit, &faults(&[(520, 670)], &[]), &Faults::default());
        assert_eq!(repeats, [200]);
        assert_max_ms(&outcome, 0..1);
        assert_eq!((outcome.latency().len(), outcome.record.counts.answered), (2_000, 2_000));
        assert_eq!(verdict::warnings(&open(), &outcome), []);
        let notes: Vec<_> = outcome.pauses.repeats.iter().map(Repeat::to_string).collect();
        assert_eq!(
            notes,
            ["the host paused for 150.00ms; the interval from 0.50s to 0.70s was repeated"]
        );
    }
}

#[test]
fn the_backlog_of_a_pause_is_repeated_too() {
    let calm = Faults { extra_us: 700, ..Faults::default() };
    let paused = Faults { pauses: vec![(510, 610)], ..calm.clone() };
    let (outcome, repeats) = measure(Some(LIMIT), &paused, &calm);
    assert_eq!(repeats, [500]);
    assert_max_ms(&outcome, 0..5);
}

#[test]
fn a_stall_of_the_server_is_never_repeated() {
    for limit in [Some(LIMIT), None] {
        let (outcome, repeats) = measure(limit, &faults(&[], &[(520, 670)]), &Faults::default());
        assert_eq!(repeats, [0; 0]);
        assert_max_ms(&outcome, 150..151);
    }
}

#[test]
#[ignore = "ci: slow"]
fn pauses_do_not_excuse_a_stall_beside_or_around_them() {
    let many: Vec<_> = (0..200).map(|n| (10 * n, 10 * n + 9)).collect();
    for pauses in [&[(100, 400)][..], &[(540, 600)], &[(700, 790)], &many] {
        let (outcome, _) = measure(Some(LIMIT), &faults(pauses, &[(520, 820)]), &Faults::default());
        let stalled = outcome.latency().count_between(ms(30).0, ms(320).0);
        assert!(stalled >= 290, "{stalled} requests with {pauses:?}");
    }
}

#[test]
fn a_hiccup_before_a_pause_or_one_overtaken_request_do_not_keep_the_pause() {
    let mut first = simulate(ms(2_000), &faults(&[(520, 670)], &[(450, 460)]));
    first.record.note_latency(ms(520), ms(250));
    let calm = |duration| Ok::<_, Infallible>(simulate(duration, &Faults::default()));
    let Ok(outcome) = repeat(first, &open(), Some(LIMIT), calm);
    assert_max_ms(&outcome, 10..11);
}

#[test]
fn a_pause_does_not_excuse_an_overloaded_server() {
    let slow = Faults { extra_us: 1_000, ..Faults::default() };
    let paused = Faults { pauses: vec![(10, 110)], ..slow.clone() };
    let (outcome, _) = measure(Some(LIMIT), &paused, &slow);
    assert_max_ms(&outcome, 290..310);
}

#[test]
fn a_short_pause_is_repeated_only_if_the_limit_is_missed() {
    let (_, repeats) = measure(Some(LIMIT), &faults(&[(510, 520)], &[]), &Faults::default());
    assert_eq!(repeats, [0; 0]);
    let pauses = [(510, 528), (910, 928), (1_010, 1_028)];
    let (outcome, repeats) = measure(Some(LIMIT), &faults(&pauses, &[]), &Faults::default());
    assert_eq!((repeats, outcome.pauses.repeats.len()), (vec![300], 2));
    assert_max_ms(&outcome, 0..1);
}

#[test]
#[ignore = "ci: slow"]
fn endless_pauses_leave_the_run_disturbed() {
    let paused = faults(&[(10, 70)], &[]);
    let (outcome, repeats) = measure(Some(LIMIT), &paused, &paused);
    assert_eq!(repeats, [100; MAX_REPEATS as usize]);
    let warning = &verdict::warnings(&open(), &outcome)[0];
    assert!(
        warning.fault == verdict::Fault::Machine && warning.text.contains("60.00ms"),
        "{warning}"
    );
}

#[test]
fn failed_requests_are_never_replaced() {
    let mut first = simulate(ms(2_000), &faults(&[(520, 670)], &[]));
    first.record.slices[5].errors = 1;
    assert!(repeat(first, &open(), Some(LIMIT), |_| Err(())).is_ok());
}
