//! Launch decisions for a single job: overlap, missed runs, deadlines, delays and clock jumps.

use documents::schedule::{
    ConcurrencyPolicy, Decision, Dropped, LaunchPolicy, Launches, MissedRuns, Schedule, jitter,
};
use fastrand::Rng;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::{at, schedule};

const START: &str = "2027-01-01T00:00:00Z";

/// Returns all start and drop decisions at `now`, and the final decision to wait.
fn decide(
    launches: &mut Launches,
    schedule: &Schedule,
    policy: &LaunchPolicy,
    now: Timestamp,
) -> (Vec<Decision>, Decision) {
    let mut decisions = Vec::new();
    loop {
        match launches.decide(schedule, &TimeZone::UTC, policy, now) {
            decision @ (Decision::Start { .. } | Decision::Drop { .. }) => decisions.push(decision),
            wait => return (decisions, wait),
        }
    }
}

fn word(decision: Decision) -> String {
    let time = |at: Timestamp| at.strftime("%H:%M").to_string();
    match decision {
        Decision::Start { scheduled, replace: false } => time(scheduled),
        Decision::Start { scheduled, replace: true } => format!("replace {}", time(scheduled)),
        Decision::Drop { reason: Dropped::TooLate, .. } => "late".into(),
        Decision::Drop { reason: Dropped::Superseded, .. } => "superseded".into(),
        Decision::Drop { reason: Dropped::StillActive, .. } => "active".into(),
        Decision::WaitUntil(at) => format!("until {}", time(at)),
        Decision::WaitForEnd => "for the end".into(),
        Decision::Finished => "finished".into(),
    }
}

/// Checks the decisions for a job that is due every ten minutes. Each step is a time with the
/// expected decisions, or `end` to finish a run.
#[track_caller]
fn check(policy: LaunchPolicy, steps: &[(&str, &str)]) {
    let schedule = schedule("*/10 * * * *", at(START));
    let mut launches = Launches::after(at(START));
    for (step, expect) in steps {
        if *step == "end" {
            launches.end();
            continue;
        }
        let now = at(&format!("2027-01-01T{step}Z"));
        let (decisions, wait) = decide(&mut launches, &schedule, &policy, now);
        let words: Vec<_> = decisions.into_iter().chain([wait]).map(word).collect();
        assert_eq!(words.join(", "), *expect, "at {step}");
    }
}

fn policy(concurrency: ConcurrencyPolicy, missed: MissedRuns) -> LaunchPolicy {
    LaunchPolicy { concurrency, missed, ..LaunchPolicy::default() }
}

#[test]
fn runs_that_overlap() {
    use ConcurrencyPolicy::{Allow, Forbid, Replace};
    use MissedRuns::{All, Latest, Skip};
    check(
        policy(Allow, Latest),
        &[
            ("00:09:59", "until 00:10"),
            ("00:10:00", "00:10, until 00:20"),
            ("00:20:00", "00:20, until 00:30"),
        ],
    );
    check(
        policy(Replace, Latest),
        &[
            ("00:10:00", "00:10, until 00:20"),
            ("00:20:00", "replace 00:20, until 00:30"),
            ("end", ""),
            ("00:30:00", "00:30, until 00:40"),
        ],
    );
    // As with a Kubernetes CronJob, the waiting run starts when the active one ends.
    check(
        policy(Forbid, Latest),
        &[
            ("00:10:00", "00:10, until 00:20"),
            ("00:20:00", "for the end"),
            ("00:35:00", "superseded, for the end"),
            ("end", ""),
            ("00:36:00", "00:30, until 00:40"),
        ],
    );
    check(
        policy(Forbid, Skip),
        &[
            ("00:10:00", "00:10, until 00:20"),
            ("00:20:00", "active, until 00:30"),
            ("end", ""),
            ("00:21:00", "until 00:30"),
        ],
    );
    check(
        policy(Forbid, All),
        &[
            ("00:10:00", "00:10, until 00:20"),
            ("00:35:00", "for the end"),
            ("end", ""),
            ("00:36:00", "00:20, for the end"),
            ("end", ""),
            ("00:37:00", "00:30, until 00:40"),
        ],
    );
}

#[test]
fn runs_that_were_missed() {
    use ConcurrencyPolicy::Allow;
    let deadline = Some(SignedDuration::from_mins(15));
    check(policy(Allow, MissedRuns::Latest), &[("00:35:00", "superseded, 00:30, until 00:40")]);
    check(policy(Allow, MissedRuns::All), &[("00:35:00", "00:10, 00:20, 00:30, until 00:40")]);
    check(
        policy(Allow, MissedRuns::Skip),
        &[("00:35:00", "late, until 00:40"), ("00:40:59", "00:40, until 00:50")],
    );
    let all = LaunchPolicy { deadline, ..policy(Allow, MissedRuns::All) };
    check(all, &[("00:35:00", "late, 00:20, 00:30, until 00:40")]);
    let latest =
        LaunchPolicy { deadline: Some(SignedDuration::from_mins(2)), ..LaunchPolicy::default() };
    check(latest, &[("00:32:00", "late, 00:30, until 00:40"), ("00:43:00", "late, until 00:50")]);
}

#[test]
fn a_clock_that_jumps_starts_nothing_twice() {
    check(
        LaunchPolicy::default(),
        &[
            ("00:10:00", "00:10, until 00:20"),
            ("01:10:00", "superseded, 01:10, until 01:20"),
            ("00:11:00", "until 01:20"),
            ("01:20:00", "01:20, until 01:30"),
        ],
    );
}

#[test]
fn a_delay_shifts_each_run() {
    let delayed = LaunchPolicy { delay: SignedDuration::from_mins(3), ..LaunchPolicy::default() };
    check(delayed, &[("00:12:59", "until 00:13"), ("00:13:00", "00:10, until 00:23")]);
    let window = SignedDuration::from_mins(10);
    let mut minutes = [0; 10];
    for n in 0..1_000 {
        let delay = jitter(&format!("job-{n}"), window);
        assert_eq!(delay, jitter(&format!("job-{n}"), window), "the same each time");
        minutes[usize::try_from(delay.as_mins()).expect("not negative")] += 1;
    }
    assert!(minutes.iter().all(|jobs| (60..140).contains(jobs)), "evenly spread: {minutes:?}");
    assert_eq!(jitter("job", SignedDuration::ZERO), SignedDuration::ZERO);
}

/// After a forty-year outage of a job that runs every second, the latest run is found without
/// iterating.
#[test]
fn the_latest_of_a_billion_missed_runs() {
    let schedule = schedule("* * * * * *", at(START));
    let (decisions, _) = decide(
        &mut Launches::after(at(START)),
        &schedule,
        &LaunchPolicy::default(),
        at("2067-01-01T00:00:00.5Z"),
    );
    let scheduled = at("2067-01-01T00:00:00Z");
    assert_eq!(decisions.last(), Some(&Decision::Start { scheduled, replace: false }));
}

/// Each policy keeps its guarantees under random clock jumps and run durations.
#[test]
#[ignore = "ci: slow"]
fn policies_hold_under_random_clocks() {
    let (mut rng, start) = (Rng::with_seed(11), at(START));
    let mut started = 0;
    for _ in 0..2_000 {
        let policy = random_policy(&mut rng);
        let expression =
            ["*/7 * * * * *", "* * * * *", "*/30 */3 * * * *", "@every 45s"][rng.usize(..4)];
        let schedule = schedule(expression, start);
        let (mut launches, mut now, mut last) = (Launches::after(start), start, start);
        for _ in 0..30 {
            let jump = if rng.u8(..8) == 0 { rng.i64(-4_000..4_000) } else { rng.i64(0..90) };
            now = (now + SignedDuration::from_millis(jump * 1_000 + rng.i64(0..1_000))).max(start);
            if launches.active() > 0 && rng.bool() {
                launches.end();
            }
            let due = now - policy.delay;
            let first = schedule.next(&TimeZone::UTC, last);
            let (decisions, _) = decide(&mut launches, &schedule, &policy, now);
            let runs: Vec<Timestamp> = decisions
                .iter()
                .filter_map(|decision| match decision {
                    Decision::Start { scheduled, .. } => Some(*scheduled),
                    _ => None,
                })
                .collect();
            for run in &runs {
                assert!(*run > last && *run <= due, "each starts once, and not before it is due");
                assert_eq!(
                    schedule.next(&TimeZone::UTC, *run - SignedDuration::from_nanos(1)),
                    Some(*run)
                );
                assert!(
                    policy.deadline.is_none_or(|deadline| due.duration_since(*run) <= deadline)
                );
                last = *run;
            }
            let free = policy.concurrency != ConcurrencyPolicy::Forbid && policy.deadline.is_none();
            if free && policy.missed != MissedRuns::Skip && first.is_some_and(|first| first <= due)
            {
                let next = schedule.next(&TimeZone::UTC, last).expect("for ever");
                assert!(next > due, "the latest has started");
                assert!(
                    policy.missed != MissedRuns::All || runs.first() == first.as_ref(),
                    "so has the first"
                );
            }
            assert!(policy.concurrency == ConcurrencyPolicy::Allow || launches.active() <= 1);
            started += runs.len();
        }
    }
    assert!(started > 10_000, "it is about something: {started}");
}

fn random_policy(rng: &mut Rng) -> LaunchPolicy {
    use ConcurrencyPolicy::{Allow, Forbid, Replace};
    let seconds = |rng: &mut Rng| SignedDuration::from_secs(rng.i64(0..200));
    LaunchPolicy {
        concurrency: [Allow, Forbid, Replace][rng.usize(..3)],
        missed: [MissedRuns::Skip, MissedRuns::Latest, MissedRuns::All][rng.usize(..3)],
        deadline: rng.bool().then(|| seconds(rng)),
        delay: if rng.bool() { SignedDuration::ZERO } else { seconds(rng) },
    }
}
