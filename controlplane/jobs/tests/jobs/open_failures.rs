//! Tests of the failures that stay open: failed days of backfills, and dropped runs.

use documents::schedule::JobEvent;
use jobs::Ending::{Cancelled, Failed, Succeeded};
use jobs::{BackfillPlan, BackfillRange, Rerun, RunId};

use super::at;
use super::harness::{Harness, document, job};

fn backfill(harness: &mut Harness, rerun: Option<Rerun>) -> usize {
    let range = (at("2026-12-01T00:00:00Z"), at("2026-12-10T23:00:00Z"));
    let runs = harness.scheduler.backfill("etl", range, rerun, harness.now).expect("a valid range");
    harness.after(0);
    runs.len()
}

/// Ends all attempts, of which those of `load` fail on the given days.
fn run_all(harness: &mut Harness, failing_days: &[&str]) {
    while let Some(launch) = harness.running.first().cloned() {
        let day = launch.scheduled.strftime("%d").to_string();
        let fails = &*launch.spec.name == "load" && failing_days.contains(&&*day);
        harness.end(&launch.spec.name, if fails { Failed } else { Succeeded });
    }
}

fn failed_runs(harness: &Harness) -> Vec<RunId> {
    let runs = harness.scheduler.run_list(Some("load")).into_iter();
    runs.filter(|run| run.state == "Failed").map(|run| RunId(run.run)).collect()
}

fn recoveries(harness: &Harness) -> usize {
    let pending = harness.scheduler.state().notifications().pending().values();
    pending.filter(|it| it.incident.event == JobEvent::Recovered).count()
}

/// A pipeline after a backfill of ten days, of which three have failed.
fn three_failed_days(notify_once: bool) -> Harness {
    let fields = format!(
        "schedule: '0 2 * * *', maxActiveRuns: 1, notifyOnce: {notify_once}, notify: [{{url: 'http://a/'}}]"
    );
    let mut harness = Harness::new(&[job("etl", &fields), job("load", "dependsOn: [etl]")]);
    assert_eq!(backfill(&mut harness, None), 10);
    run_all(&mut harness, &["02", "04", "06"]);
    harness
}

#[test]
fn a_backfilled_day_stays_failed_until_it_succeeds() {
    for notify_once in [true, false] {
        let mut harness = three_failed_days(notify_once);
        harness.after(2 * 3_600);
        run_all(&mut harness, &[]);
        harness.fail_over();

        assert_eq!(failed_runs(&harness).len(), 3);
        assert!(harness.scheduler.health().failed["load"].starts_with("3 runs of backfills"));
        assert_eq!(backfill(&mut harness, None), 0);

        let failed = failed_runs(&harness);
        harness.scheduler.run_again(failed[0], harness.now).expect("a failed step");
        harness.scheduler.repeat_pipeline(failed[1], harness.now).expect("an ended pipeline");
        harness.after(0);
        run_all(&mut harness, &[]);
        assert!(harness.scheduler.health().failed["load"].starts_with("1 runs of backfills"));
        assert_eq!(recoveries(&harness), 0);

        assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), 1);
        run_all(&mut harness, &[]);
        assert!(harness.scheduler.health().failed.is_empty());
        assert_eq!(recoveries(&harness), 1);
    }
}

#[test]
fn dismissed_days_close_without_a_recovery() {
    let mut harness = three_failed_days(false);
    let failed = failed_runs(&harness);

    assert_eq!(harness.scheduler.dismiss(failed[0]), Ok(vec![failed[0]]));
    assert!(harness.scheduler.dismiss(failed[0]).is_err());
    harness.fail_over();
    assert!(harness.scheduler.health().failed["load"].starts_with("2 runs of backfills"));

    assert_eq!(harness.scheduler.dismiss_all("etl").map(|runs| runs.len()), Ok(2));
    harness.after(2 * 3_600);
    run_all(&mut harness, &[]);
    assert!(harness.scheduler.health().failed.is_empty());
    assert_eq!(failed_runs(&harness).len(), 1, "the history limit applies again");
    assert_eq!(recoveries(&harness), 0);
}

#[test]
fn a_plan_has_local_times_and_starts_nothing() {
    let mut harness = Harness::new(&[job("etl", "schedule: '0 0 * * *', timeZone: Asia/Shanghai")]);
    let range = BackfillRange {
        job: "etl".into(),
        first: "2026-12-02".into(),
        last: "2026-12-03".into(),
        rerun: None,
    };
    let plan = |harness: &Harness| -> BackfillPlan {
        harness.scheduler.plan_backfill(&range, harness.now).expect("a plan")
    };

    assert_eq!(plan(&harness).starts, ["2026-12-02T00:00:00+08:00", "2026-12-03T00:00:00+08:00"]);
    assert_eq!(harness.after(0), "");

    backfill(&mut harness, None);
    assert_eq!(plan(&harness).active, 2);

    harness.end("etl", Failed);
    harness.end("etl", Succeeded);
    let rest = plan(&harness);
    assert_eq!(rest.failed, ["2026-12-02T00:00:00+08:00"]);
    assert_eq!((rest.active, rest.starts.len()), (0, 0));
}

#[test]
fn runs_that_found_no_slot_are_counted_and_reported_until_a_success() {
    let mut harness = Harness::new(&[
        document("JobPool", "db", "slots: 1"),
        job("long", "pool: db"),
        job("report", "pool: db, schedule: '* * * * *'"),
    ]);
    harness.run("long");
    harness.after(60);
    harness.after(600 * 60);

    assert_eq!(harness.end("long", Succeeded), "report");
    assert_eq!(harness.scheduler.counts().dropped, 600);
    assert!(harness.scheduler.health().dropped.contains_key("report"));

    harness.fail_over();
    assert!(harness.scheduler.health().dropped.contains_key("report"));

    harness.end("report", Succeeded);
    harness.fail_over();
    assert!(harness.scheduler.health().dropped.is_empty());
}

#[test]
fn short_periods_are_reported_once_runs_have_been_dropped_for_a_minute() {
    let mut harness = Harness::new(&[
        document("JobPool", "db", "slots: 1"),
        job("poll", "pool: db, schedule: '@every 10s'"),
        job("slow", "schedule: '@every 10s', concurrencyPolicy: Forbid"),
    ]);
    harness.after(10);

    // Each run of `poll` holds the only slot for three periods.
    let mut totals = Vec::new();
    for _ in 0..3 {
        (0..3).for_each(|_| _ = harness.after(10));
        harness.end("poll", Succeeded);
        harness.end("slow", Succeeded);
        totals.push(harness.scheduler.health().dropped_total);
    }
    let expected = "6 runs since 2027-01-01T00:00:40Z, the latest of job poll";
    assert_eq!(totals, [None, None, Some(expected.into())]);

    harness.after(60);
    assert_eq!(harness.scheduler.health().dropped_total, None);
}

#[test]
fn many_jobs_with_dropped_runs_have_a_total() {
    let fields = "pool: db, schedule: '* * * * *', startingDeadlineSeconds: 5";
    let mut documents = vec![document("JobPool", "db", "slots: 1"), job("long", "pool: db")];
    documents.extend((0..150).map(|number| job(&format!("report-{number}"), fields)));

    let mut harness = Harness::new(&documents);
    harness.run("long");
    harness.after(60);
    harness.after(10);
    harness.end("long", Succeeded);

    assert_eq!(harness.scheduler.health().dropped_total.unwrap(), "runs of at least 100 jobs");

    let mut total_after_pausing = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            harness.scheduler.pause(&format!("report-{number}"), true).unwrap();
        }
        harness.scheduler.health().dropped_total
    };
    assert_eq!(total_after_pausing(0..120).unwrap(), "runs of 30 jobs");
    assert_eq!(total_after_pausing(120..130), None);
}

#[test]
fn skips_by_policy_are_only_counted() {
    let fields = "schedule: '* * * * *', concurrencyPolicy: Forbid";
    let mut harness = Harness::new(&[job("slow", fields)]);
    harness.after(60);
    harness.after(6 * 60);

    assert_eq!(harness.end("slow", Succeeded), "slow");
    assert_eq!(harness.scheduler.counts().dropped, 5);
    assert!(harness.scheduler.health().dropped.is_empty());
}

#[test]
fn a_repetition_that_fails_again_posts_no_recovery() {
    for notify_once in [true, false] {
        let mut harness = three_failed_days(notify_once);
        assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), 3);
        run_all(&mut harness, &["06"]);

        assert_eq!(failed_runs(&harness).len(), 1);
        assert_eq!(recoveries(&harness), 0);
    }
}

#[test]
fn a_cancelled_repetition_leaves_its_day_open() {
    let mut harness = three_failed_days(false);
    assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), 3);

    // One day is at its second step, and two have not started.
    harness.end("etl", Succeeded);
    harness.scheduler.cancel_all("etl", true, harness.now).expect("a job");
    harness.end("load", Cancelled);
    harness.fail_over();
    harness.after(2 * 3_600);
    run_all(&mut harness, &[]);

    let problems = harness.scheduler.health().failed;
    assert!(problems["etl"].starts_with("2 runs of backfills"), "{problems:?}");
    assert!(problems["load"].starts_with("1 runs of backfills"), "{problems:?}");
    assert_eq!(recoveries(&harness), 0);

    assert_eq!(backfill(&mut harness, None), 3);
    run_all(&mut harness, &[]);
    assert!(harness.scheduler.health().failed.is_empty());
}

#[test]
fn a_cancelled_repetition_of_one_step_leaves_its_day_open() {
    let mut harness = three_failed_days(false);
    let run =
        harness.scheduler.run_again(failed_runs(&harness)[0], harness.now).expect("a failure");
    harness.scheduler.cancel(run, harness.now).expect("a waiting run");
    harness.after(0);

    assert!(harness.scheduler.health().failed["load"].starts_with("3 runs of backfills"));
}

#[test]
fn no_backfill_repeats_a_dismissed_day() {
    let alone = || {
        let mut harness = Harness::new(&[job("etl", "schedule: '0 2 * * *'")]);
        backfill(&mut harness, None);
        (0..10).for_each(|_| _ = harness.end("etl", Failed));
        harness
    };

    for mut harness in [three_failed_days(false), alone()] {
        harness.scheduler.dismiss_all("etl").expect("a job");
        harness.after(60);

        assert_eq!(backfill(&mut harness, None), 0);
        assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), 0);
        assert_eq!(backfill(&mut harness, Some(Rerun::All)), 10);
    }
}

#[test]
fn a_rerun_closes_failed_days_after_an_edit_of_the_schedule() {
    for schedule in ["0 1 * * *", "0 3 * * *", "0 2 1 * *"] {
        let mut harness = three_failed_days(false);
        let root = job("etl", &format!("schedule: '{schedule}'"));
        harness.apply(&[root, job("load", "dependsOn: [etl]")]);

        backfill(&mut harness, Some(Rerun::Failed));
        run_all(&mut harness, &[]);
        assert!(harness.scheduler.health().failed.is_empty(), "{schedule}");
    }
}

#[test]
fn steps_and_problems_have_the_local_date_of_the_first_job() {
    let root = job("etl", "schedule: '0 0 2 * *', timeZone: Asia/Shanghai");
    let mut harness = Harness::new(&[root, job("load", "dependsOn: [etl]")]);
    backfill(&mut harness, None);

    for (job, ending) in [("etl", Succeeded), ("load", Failed)] {
        assert_eq!(harness.running[0].date, Some(jiff::civil::date(2026, 12, 2)));
        harness.end(job, ending);
    }
    let problem = &harness.scheduler.health().failed["load"];
    assert!(problem.contains("etl --from 2026-12-02 --to 2026-12-02 --rerun failed"), "{problem}");
}
