//! Tests of `maxActiveRuns`, pools, and the cancellation of backfills.

use jobs::Ending::{Cancelled, Failed, Succeeded};

use super::at;
use super::harness::{Harness, document, job};

fn pool(slots: usize) -> String {
    document("JobPool", "db", &format!("slots: {slots}"))
}

fn backfill(harness: &mut Harness, job: &str) -> usize {
    let range = (at("2026-12-01T00:00:00Z"), at("2026-12-05T00:00:00Z"));
    harness.scheduler.backfill(job, range, None, harness.now).expect("a backfill").len()
}

#[test]
fn jobs_share_a_pool_by_priority() {
    let jobs = |slots| {
        let unplaceable = job("lost", "pool: db, priority: 9, nodeSelector: {disk: none}");
        [pool(slots), job("a", "pool: db"), job("b", "pool: db, priority: 1"), unplaceable]
    };
    let mut harness = Harness::new(&jobs(2));
    for job in ["lost", "a", "a", "a", "b"] {
        harness.run(job);
    }
    harness.fail_over();
    assert_eq!(harness.after(1), "a a");
    assert_eq!(
        harness.scheduler.run_list(Some("b"))[0].detail,
        "pool db is full: 2 of 2 slots are in use"
    );
    let status = &harness.scheduler.pool_list()[0];
    assert_eq!((status.slots, status.running, status.waiting), (2, 2, 2));
    assert_eq!(harness.end("a", Failed), "a b");
    harness.apply(&jobs(3));
    assert_eq!(harness.after(0), "a b a");
    harness.apply(&jobs(3)[1..]);
    let refused = harness.scheduler.run("a", harness.now);
    assert_eq!(refused.unwrap_err().to_string(), "a needs the JobPool db, which does not exist");
}

#[test]
fn a_backfill_of_a_graph_obeys_its_limit_and_can_be_cancelled() {
    let mut harness = Harness::new(&[
        job("load", "schedule: '@daily', maxActiveRuns: 2"),
        job("report", "dependsOn: [load]"),
        job("clean", "dependsOn: [report], triggerRule: all_done"),
    ]);
    assert_eq!(backfill(&mut harness, "load"), 5);
    assert_eq!(harness.after(0), "load load");
    assert_eq!(harness.end("load", Succeeded), "load report");
    harness.fail_over();
    assert_eq!(harness.end("report", Succeeded), "load clean");
    assert_eq!(harness.end("clean", Succeeded), "load load");
    assert_eq!(harness.end("load", Succeeded), "load report");
    harness.run("load");
    let cancelled = harness.scheduler.cancel_all("load", true, harness.now).expect("the job");
    assert_eq!(cancelled.len(), 4);
    harness.end("report", Cancelled);
    assert_eq!(harness.end("load", Cancelled), "load", "only the manual run is left");
    assert_eq!(backfill(&mut harness, "load"), 4, "all but the day that has succeeded");
}

#[test]
fn all_items_of_a_first_job_start_once_their_graph_has_a_slot() {
    let mut harness = Harness::new(&[
        job("load", "withItems: [a, b], maxActiveRuns: 1"),
        job("report", "dependsOn: [load]"),
    ]);
    harness.run("load");
    harness.run("load");
    for step in ["load", "load", "report"].repeat(2) {
        assert_eq!(harness.after(0), step);
        harness.end(step, Succeeded);
    }
}

/// For any order of completions, no limit is exceeded, no slot stays unused, and all runs end.
#[test]
#[ignore = "ci: slow"]
fn limits_hold_in_random_histories() {
    for seed in 0..20 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut harness = Harness::new(&[
            pool(3),
            job("a", "pool: db, maxActiveRuns: 2, withItems: [x, y, z]"),
            job("b", "pool: db, retries: {limit: 1, backoff: 0s}"),
            job("c", "pool: db, concurrencyPolicy: Forbid"),
        ]);
        for step in 0.. {
            match rng.u8(..10) {
                0..3 if step < 150 => _ = harness.run(["a", "b", "c"][rng.usize(..3)]),
                3 => harness.fail_over(),
                _ if harness.running.is_empty() => {}
                _ => {
                    let job = harness.running[rng.usize(..harness.running.len())].spec.name.clone();
                    harness.end(&job, [Succeeded, Failed][rng.usize(..2)]);
                }
            }
            let running = harness.after(0);
            let active = |job: &str| harness.scheduler.state().runs_of(job).active.len();
            let runnable = active("a").min(2) + active("b") + active("c").min(1);
            assert_eq!(harness.running.len(), runnable.min(3), "seed {seed}, step {step}");
            assert!(running.matches('a').count() <= 2, "seed {seed}: {running}");
            if step >= 150 && runnable == 0 {
                break;
            }
        }
    }
}

#[test]
fn deleting_a_running_step_frees_the_slot_of_its_graph() {
    for steps_left in 0..2 {
        let jobs = [
            job("g", "maxActiveRuns: 1"),
            job("kept", "dependsOn: [g]"),
            job("gone", "dependsOn: [g]"),
        ];
        let mut harness = Harness::new(&jobs);
        harness.run("g");
        harness.run("g");
        harness.end("g", Succeeded);
        assert_eq!(harness.end("kept", Succeeded), "gone");
        harness.apply(&jobs[..=steps_left]);
        assert_eq!(harness.end("gone", Cancelled), "g");
    }
}

#[test]
fn only_a_cancelled_backfill_is_repeated_by_the_next() {
    for (only_backfills, repeated) in [(true, 4), (false, 3)] {
        let mut harness = Harness::new(&[job("load", "schedule: '@daily', maxActiveRuns: 1")]);
        assert_eq!(backfill(&mut harness, "load"), 5);
        harness.after(0);
        harness.end("load", Succeeded);
        harness.scheduler.cancel_all("load", only_backfills, harness.now).expect("the job");
        harness.end("load", Cancelled);
        harness.fail_over();
        assert_eq!(backfill(&mut harness, "load"), repeated);
    }
}

#[test]
fn an_attempt_of_a_deleted_job_keeps_its_slots_until_it_ends() {
    let all = [pool(1), job("new", "pool: db"), job("old", "pool: db")];
    let mut harness = Harness::new(&all);
    harness.run("old");
    harness.run("new");
    harness.apply(&all[..2]);
    assert_eq!(harness.after(1), "old");
    assert_eq!(harness.end("old", Cancelled), "new");

    let exclusive = [job("solo", "concurrencyPolicy: Forbid")];
    let mut harness = Harness::new(&exclusive);
    harness.run("solo");
    harness.apply(&[pool(1)]);
    harness.apply(&exclusive);
    assert_eq!(harness.run("solo"), "solo");
    let waiting = &harness.scheduler.run_list(Some("solo"))[0];
    assert_eq!(waiting.detail, "run 1 of the deleted job has not ended yet");
    harness.end("solo", Cancelled);
    assert_eq!(harness.running[0].run.0, 2);
}

#[test]
fn edits_of_the_schedule_repeat_no_instant_that_has_succeeded() {
    let bill = |fields: &str| [job("bill", &format!("failedJobsHistoryLimit: 0, {fields}"))];
    let complete = |harness: &mut Harness| {
        let runs = backfill(harness, "bill");
        harness.after(0);
        (0..runs).for_each(|_| _ = harness.end("bill", Succeeded));
        runs
    };
    for edit in [Harness::apply, Harness::restart_with] {
        let mut harness = Harness::new(&bill("schedule: '0 2 * * *'"));
        assert_eq!(backfill(&mut harness, "bill"), 4);
        harness.after(0);
        (0..3).for_each(|_| _ = harness.end("bill", Succeeded));
        edit(&mut harness, &bill("schedule: '00 02 * * *'"));
        harness.end("bill", Failed);
        harness.scheduler.dismiss_all("bill").expect("a job");
        harness.after(60);
        assert_eq!(complete(&mut harness), 0, "the failed day was dismissed");
        edit(&mut harness, &bill("schedule: '0 2,14 * * *'"));
        assert_eq!([complete(&mut harness), complete(&mut harness)], [4, 0]);
        edit(&mut harness, &bill("schedule: '0 11,23 * * *', timeZone: Asia/Tokyo"));
        assert_eq!(complete(&mut harness), 0, "the same instants");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_long_queue_is_counted_whole() {
    let mut harness = Harness::new(&[job("a", "")]);
    for _ in 0..10_500 {
        harness.scheduler.run("a", harness.now).expect("a run");
    }
    harness.scheduler.advance(harness.now);

    assert_eq!(harness.scheduler.running() + harness.scheduler.waiting_for_workers(), 10_500);
}
