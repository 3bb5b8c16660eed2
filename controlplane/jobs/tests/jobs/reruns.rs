//! Tests of backfills that repeat runs or give way to others, and of runs that wait for a worker.

use std::collections::HashSet;

use documents::schedule::Variables;
use jiff::SignedDuration;
use jobs::Ending::{Cancelled, Failed, Succeeded};
use jobs::{Launch, Rerun};

use super::at;
use super::crashes::seeds;
use super::harness::{Harness, job};

/// Backfills the last three days of 2026, and returns the days of the running attempts.
fn backfill(harness: &mut Harness, rerun: Option<Rerun>) -> String {
    let range = (at("2026-12-29T00:00:00Z"), at("2026-12-31T23:00:00Z"));
    harness.scheduler.backfill("etl", range, rerun, harness.now).expect("a valid range");
    harness.after(0);
    running_days(harness)
}

fn running_days(harness: &Harness) -> String {
    let days = harness.running.iter().map(|launch| launch.scheduled.strftime("%d").to_string());
    days.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_run_waits_for_the_rerun_of_an_awaited_graph() {
    let mut harness = Harness::new(&[
        job("etl", "schedule: '0 2 * * *'"),
        job("load", "dependsOn: [etl]"),
        job("report", "schedule: '0 3 * * *', waitFor: {jobs: [load]}"),
    ]);
    let day = (at("2026-12-29T00:00:00Z"), at("2026-12-29T23:00:00Z"));
    let rerun = |harness: &mut Harness, job| {
        harness.scheduler.backfill(job, day, Some(Rerun::All), harness.now).expect("a valid range");
        harness.after(0)
    };
    rerun(&mut harness, "etl");
    harness.end("etl", Succeeded);
    harness.end("load", Succeeded);
    rerun(&mut harness, "etl");
    assert_eq!(rerun(&mut harness, "report"), "etl");
    assert_eq!(harness.end("etl", Succeeded), "load");
    assert_eq!(harness.end("load", Succeeded), "report");
}

#[test]
fn a_backfill_repeats_failed_or_all_graph_runs() {
    let mut harness =
        Harness::new(&[job("etl", "schedule: '0 2 * * *'"), job("load", "dependsOn: [etl]")]);
    assert_eq!(backfill(&mut harness, None), "29 30 31");
    assert_eq!(backfill(&mut harness, Some(Rerun::All)), "29 30 31", "active runs are not doubled");
    for (job, ending) in [
        ("etl", Failed),
        ("etl", Succeeded),
        ("etl", Succeeded),
        ("load", Succeeded),
        ("load", Failed),
    ] {
        harness.end(job, ending);
    }
    harness.fail_over();
    assert_eq!(backfill(&mut harness, None), "");
    assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), "29 31");
    for job in ["etl", "etl", "load", "load"] {
        harness.end(job, Succeeded);
    }
    assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), "");
    assert_eq!(backfill(&mut harness, Some(Rerun::All)), "29 30 31");
}

#[test]
fn many_repeated_days_leave_no_gaps_in_the_finished_ones() {
    let mut harness =
        Harness::new(&[job("etl", "schedule: '0 2 * * *', failedJobsHistoryLimit: 50")]);
    let range = (at("2026-10-01T00:00:00Z"), at("2026-12-19T23:00:00Z"));
    for (rerun, count) in [(None, 80), (Some(Rerun::Failed), 40), (None, 0)] {
        let runs = harness.scheduler.backfill("etl", range, rerun, harness.now).expect("a range");
        assert_eq!(runs.len(), count);
        harness.after(0);
        for day in 0..count {
            harness.end("etl", if rerun.is_none() && day % 2 == 1 { Failed } else { Succeeded });
        }
    }
}

#[test]
fn a_failed_rerun_still_counts_beyond_the_history_limit() {
    for steps in [&["etl"][..], &["etl", "load"]] {
        let last = steps[steps.len() - 1];
        let mut documents = vec![
            job("etl", "schedule: '0 2 * * *'"),
            job("report", &format!("schedule: '0 3 * * *', waitFor: {{jobs: [{last}]}}")),
        ];
        documents.extend(steps[1..].iter().map(|step| job(step, "dependsOn: [etl]")));
        let mut harness = Harness::new(&documents);
        for (rerun, ending) in [(None, Succeeded), (Some(Rerun::All), Failed)] {
            assert_eq!(backfill(&mut harness, rerun), "29 30 31");
            for step in steps.repeat(3) {
                harness.end(step, if step == last { ending } else { Succeeded });
            }
        }
        harness.fail_over();
        let range = (at("2026-12-29T00:00:00Z"), at("2026-12-31T23:00:00Z"));
        harness.scheduler.backfill("report", range, None, harness.now).expect("a valid range");
        assert_eq!(harness.after(0), "");
        assert_eq!(backfill(&mut harness, Some(Rerun::Failed)), "29 30 31");
    }
}

/// Backfills, reruns and cancels three days in a random order. A run with `waitFor.jobs` must
/// start only if the last step has succeeded in the latest requested run of its day.
#[test]
#[ignore = "sampled: seeds"]
fn only_the_latest_rerun_counts_in_random_histories() {
    let range = (at("2026-12-29T00:00:00Z"), at("2026-12-31T23:00:00Z"));
    for seed in seeds(150) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let steps = &["etl", "clean", "load"][..rng.usize(1..=3)];
        let last = steps[steps.len() - 1];
        let history = format!("successfulJobsHistoryLimit: {}", rng.u8(..4));
        let mut documents = vec![
            job(
                "etl",
                &format!("schedule: '0 2 * * *', maxActiveRuns: {}, {history}", rng.u8(1..4)),
            ),
            job("report", &format!("schedule: '0 3 * * *', waitFor: {{jobs: [{last}]}}")),
        ];
        let dependent =
            |pair: &[&str]| job(pair[1], &format!("dependsOn: [{}], {history}", pair[0]));
        documents.extend(steps.windows(2).map(dependent));
        let mut harness = Harness::new(&documents);
        let mut loaded = HashSet::new();
        for turn in 0..120 {
            let is_calm = turn >= 50;
            let (scheduler, now) = (&mut harness.scheduler, harness.now);
            match if is_calm { [0, 2, 9][turn % 3] } else { rng.u8(..12) } {
                0 | 1 => {
                    let reruns = [Some(Rerun::Failed), None, Some(Rerun::All)];
                    let rerun = reruns[if is_calm { 0 } else { rng.usize(..3) }];
                    for id in scheduler.backfill("etl", range, rerun, now).expect("a range") {
                        loaded.remove(&scheduler.state().run(id).expect("a run").scheduled);
                    }
                }
                2 => _ = scheduler.backfill("report", range, Some(Rerun::All), now),
                3 => _ = scheduler.cancel_all("etl", rng.bool(), now),
                4 => harness.fail_over(),
                _ if harness.running.is_empty() => {}
                _ => {
                    let Launch { spec, scheduled, .. } = harness.running[0].clone();
                    let endings = [Succeeded, Succeeded, Succeeded, Failed];
                    let ending = endings[if is_calm { 0 } else { rng.usize(..4) }];
                    loaded
                        .extend((*spec.name == *last && ending == Succeeded).then_some(scheduled));
                    harness.end(&spec.name, ending);
                }
            }
            harness.after(0);
            while let Some(report) = harness.running.iter().find(|it| *it.spec.name == *"report") {
                let awaited = report.scheduled - SignedDuration::from_hours(1);
                assert!(loaded.contains(&awaited), "turn {turn}: {awaited} is not loaded");
                harness.end("report", Succeeded);
            }
        }
        assert_eq!(loaded.len(), 3, "`--rerun failed` completes every day");
        assert!(harness.scheduler.state().runs_of("report").active.is_empty());
    }
}

#[test]
fn a_backfill_repeats_the_days_of_a_cancelled_rerun() {
    let mut harness = Harness::new(&[job("etl", "schedule: '0 2 * * *', maxActiveRuns: 2")]);
    backfill(&mut harness, None);
    (0..3).for_each(|_| _ = harness.end("etl", Succeeded));
    assert_eq!(backfill(&mut harness, Some(Rerun::All)), "29 30");
    harness.scheduler.cancel_all("etl", true, harness.now).expect("the job");
    (0..2).for_each(|_| _ = harness.end("etl", Cancelled));
    assert_eq!(backfill(&mut harness, None), "29 30");
    harness.end("etl", Succeeded);
    assert_eq!(running_days(&harness), "30 31");
}

#[test]
fn a_success_that_crosses_the_cancellation_of_its_graph_is_cancelled() {
    let mut harness = Harness::new(&[job("etl", ""), job("load", "dependsOn: [etl]")]);
    for (steps, ending) in [(&["etl"][..], Cancelled), (&["etl", "load"], Succeeded)] {
        let (last, earlier) = steps.split_last().expect("a step");
        harness.run("etl");
        earlier.iter().for_each(|step| _ = harness.end(step, Succeeded));
        harness.scheduler.cancel_all("etl", false, harness.now).expect("the job");
        assert_eq!(harness.end(last, Succeeded), "");
        assert_eq!(harness.newest(last).0, Some(ending));
    }
}

#[test]
fn other_runs_wait_for_the_graph_of_a_backfill_and_then_go_first() {
    for (etl, load) in
        [("", ""), ("concurrencyPolicy: Forbid", ""), ("", "waitFor: {interval: 30s, timeout: 6h}")]
    {
        let mut harness = Harness::new(&[
            job("etl", &format!("schedule: '0 2 * * *', maxActiveRuns: 1, {etl}")),
            job("load", &format!("dependsOn: [etl], {load}")),
        ]);
        assert_eq!(backfill(&mut harness, None), "29");
        harness.end("etl", Succeeded);
        assert_eq!(harness.after(2 * 3_600), "load");
        harness.fail_over();
        if etl.is_empty() {
            assert_eq!(harness.run("etl"), "load");
        }
        let manual = etl.is_empty().then_some("01");
        for day in manual.into_iter().chain(["01", "30", "31"]) {
            assert_eq!(harness.end("load", Succeeded), "etl");
            assert_eq!(running_days(&harness), day, "{etl}{load}");
            assert_eq!(harness.end("etl", Succeeded), "load");
        }
    }
}

#[test]
fn the_retries_and_items_of_a_started_backfill_do_not_wait_for_a_run_that_waits_for_them() {
    for (fields, ending) in [("withItems: [a, b]", Succeeded), ("retries: {limit: 1}", Failed)] {
        let fields = format!("maxActiveRuns: 1, concurrencyPolicy: Forbid, {fields}");
        let mut harness = Harness::new(&[
            job("etl", &format!("schedule: '0 2 * * *', {fields}")),
            job("load", "dependsOn: [etl]"),
        ]);
        assert_eq!(backfill(&mut harness, None), "29");
        harness.after(2 * 3_600);
        harness.end("etl", ending);
        assert_eq!(harness.after(60), "etl", "{fields}");
        assert_eq!(running_days(&harness), "29");
        assert_eq!(harness.end("etl", Succeeded), "load");
        harness.end("load", Succeeded);
        assert_eq!(running_days(&harness), "01");
    }
}

#[test]
fn overlap_backfills_lets_a_scheduled_run_pass_an_unfinished_graph() {
    let mut harness = Harness::new(&[
        job("etl", "schedule: '0 2 * * *', maxActiveRuns: 1, overlapBackfills: true"),
        job("load", "dependsOn: [etl]"),
    ]);
    assert_eq!(backfill(&mut harness, None), "29");
    harness.end("etl", Succeeded);
    assert_eq!(harness.after(2 * 3_600), "load etl");
    harness.fail_over();
    assert_eq!(harness.end("etl", Succeeded), "load load");
    assert_eq!(harness.run("etl"), "load load", "the scheduled run has the place");
    for expected in ["01", "01", "01", "30"] {
        let oldest = harness.running[0].spec.name.clone();
        harness.end(&oldest, Succeeded);
        assert_eq!(running_days(&harness), expected);
    }
}

#[test]
fn a_step_of_a_backfill_neither_replaces_nor_is_replaced() {
    let mut harness = Harness::new(&[
        job("etl", "schedule: '0 2 * * *', maxActiveRuns: 2, overlapBackfills: true"),
        job("load", "dependsOn: [etl], concurrencyPolicy: Replace"),
    ]);
    harness.after(2 * 3_600);
    harness.end("etl", Succeeded);
    assert_eq!(backfill(&mut harness, None), "01 29");
    assert_eq!(harness.end("etl", Succeeded), "load");
    let states = harness.scheduler.run_list(Some("load")).into_iter().map(|run| run.state);
    assert_eq!(states.collect::<Vec<_>>(), ["Waiting", "Running"]);
    assert_eq!(harness.end("load", Succeeded), "load etl");
    harness.end("etl", Succeeded);
    harness.run("etl");
    harness.end("etl", Succeeded);
    let states = harness.scheduler.run_list(Some("load")).into_iter().map(|run| run.state);
    assert_eq!(states.collect::<Vec<_>>(), ["Waiting", "Waiting", "Running", "Succeeded"]);
}

#[test]
fn a_scheduled_run_overtakes_a_backfill() {
    for (fields, commands) in [("concurrencyPolicy: Forbid", 9), ("maxActiveRuns: 1", 9), ("", 1)] {
        let mut harness = Harness::new(&[job("etl", &format!("schedule: '0 2 * * *', {fields}"))]);
        harness.offer.commands = commands;
        harness.fail_over();
        assert_eq!(backfill(&mut harness, None), "29");
        harness.after(2 * 3_600);
        for expected in ["01", "30", "31", ""] {
            harness.end("etl", Succeeded);
            assert_eq!(running_days(&harness), expected, "{fields}");
            harness.fail_over();
        }
    }
}

#[test]
fn a_queued_run_waits_for_a_worker() {
    let mut harness = Harness::new(&[job("train", "")]);
    harness.offer.commands = 0;
    harness.fail_over();
    assert!(harness.scheduler.run("train", harness.now).is_err());
    harness.scheduler.queue_run("train", &Variables::new(), harness.now).expect("a run");
    assert_eq!(harness.after(3_600), "");
    harness.offer.commands = 1;
    harness.fail_over();
    assert_eq!(harness.after(0), "train");
}
