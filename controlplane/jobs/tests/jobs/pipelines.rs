//! Tests of a pipeline's run as a whole: its graph, its state, cancellation and repetition.

use jobs::Ending::{Cancelled, Failed, Skipped, Succeeded};
use jobs::{RequestError, RunId};

use super::harness::{Harness, document, job};

const NOTIFY: &str = "notify: [{url: 'http://a/', events: [Failed, Recovered, Succeeded]}]";

/// A step with a command of its own.
fn step(name: &str, command: &str, fields: &str) -> String {
    document("ScheduledJob", name, &format!("command: {{argv: [{command}]}}, {fields}"))
}

fn state(harness: &Harness, root: &str) -> String {
    let pipeline = harness.scheduler.run_list(Some(root)).remove(0).pipeline.expect("a pipeline");
    format!("{}: {}", pipeline.state, pipeline.detail)
}

fn notifications(harness: &Harness) -> Vec<String> {
    let pending = harness.scheduler.state().notifications().pending().values();
    pending
        .map(|it| format!("{:?} {}: {}", it.incident.event, it.incident.job, it.incident.cause))
        .collect()
}

fn shop(charge: &str, mail: &str) -> [String; 3] {
    [
        step("start", "start", ""),
        step(charge, "charge", "dependsOn: [start]"),
        step(mail, "mail", &format!("dependsOn: [{charge}], parameters: {{SUM: none}}")),
    ]
}

#[test]
fn a_run_keeps_its_graph_when_steps_are_added_or_renamed() {
    let mut harness = Harness::new(&shop("charge", "mail"));
    harness.apply_revision(&shop("charge", "mail"), 1);
    harness.run("start");
    harness.end("start", Succeeded);
    harness.scheduler.pause("mail", true).expect("a job");
    harness.end_with("charge", Succeeded, &[("SUM", "7")]);
    let renamed = [shop("charge-cards", "mail").concat(), job("extra", "dependsOn: [start]")];
    harness.apply_revision(&renamed, 2);
    harness.fail_over();
    assert_eq!(state(&harness, "start"), "Running: 2 of 3 steps have ended");
    harness.scheduler.pause("mail", false).expect("a job");
    assert_eq!(harness.after(0), "mail");
    assert!(format!("{:?}", harness.running[0].spec.action).contains(r#"("SUM", "7")"#));
    assert_eq!(harness.end("mail", Succeeded), "");
    assert_eq!(state(&harness, "start"), "Succeeded: ");
    assert!(harness.scheduler.state().job("charge").is_none(), "its last run has ended");
    harness.run("start");
    assert_eq!(harness.end("start", Succeeded), "charge-cards extra");
}

#[test]
fn each_step_runs_once_when_all_are_renamed_at_any_time() {
    for (ended, expected) in [(1, ["charge", "mail-2"]), (0, ["charge-2", "mail-2"])] {
        let mut harness = Harness::new(&shop("charge", "mail"));
        harness.apply_revision(&shop("charge", "mail"), 1);
        harness.scheduler.pause("mail", true).expect("a job");
        let (mut running, mut steps) = (harness.run("start"), Vec::new());
        if ended == 1 {
            steps.push(harness.end("start", Succeeded));
            harness.end("charge", Succeeded);
        }
        harness.restart_with(&shop("charge-2", "mail-2"));
        if ended == 0 {
            harness.end(&running, Succeeded);
        }
        running = harness.after(0);
        while !running.is_empty() {
            steps.push(running.clone());
            running = harness.end(&running, Succeeded);
        }
        assert_eq!(steps, expected);
        assert_eq!(harness.scheduler.state().job_count(), 3);
    }
}

#[test]
fn a_cancelled_pipeline_runs_only_its_clean_up_steps_and_can_be_repeated() {
    let mut harness = Harness::new(&[
        job("start", "parameters: {DAY: today}"),
        job("load", "dependsOn: [start]"),
        job("publish", "dependsOn: [load], triggerRule: one_done"),
        job("clean", "dependsOn: [publish], triggerRule: all_done"),
    ]);
    let parameters = [("DAY".to_owned(), "monday".to_owned())].into();
    let first = harness.scheduler.run_with("start", &parameters, harness.now).expect("a run");
    harness.after(5);
    harness.end("start", Succeeded);
    assert_eq!(
        harness.scheduler.repeat_pipeline(first, harness.now),
        Err(RequestError::StillActive(first))
    );
    assert_eq!(harness.scheduler.cancel_pipeline(RunId(2), harness.now), Ok(first));
    harness.fail_over();
    assert_eq!(harness.end("load", Succeeded), "clean", "the success has crossed the cancellation");
    assert_eq!(harness.newest("publish").0, Some(Cancelled));
    assert!(state(&harness, "start").starts_with("Ending"));
    harness.end("clean", Succeeded);
    assert_eq!(state(&harness, "start"), "Cancelled: cancelled on request");
    harness.scheduler.repeat_pipeline(RunId(2), harness.now).expect("it has ended");
    assert_eq!(harness.after(0), "start");
    let runs = harness.scheduler.run_list(Some("start"));
    assert_eq!((&runs[0].scheduled, &runs[0].parameters), (&runs[1].scheduled, &parameters));
}

#[test]
fn steps_with_their_own_items_or_values_are_never_replaced() {
    let steps = ["withItemsFrom: {job: list, value: L}", "dependsOn: [list], parameters: {L: x}"];
    for (step, policy) in steps.into_iter().flat_map(|it| [(it, "Allow"), (it, "Replace")]) {
        let mut harness = Harness::new(&[
            job("list", "schedule: '* * * * *'"),
            job("load", &format!("{step}, concurrencyPolicy: {policy}")),
        ]);
        harness.scheduler.pause("load", true).expect("a job");
        for _ in 0..3 {
            harness.after(60);
            harness.end_with("list", Succeeded, &[("L", "[1]")]);
        }
        harness.scheduler.pause("load", false).expect("a job");
        harness.after(0);
        (0..3).for_each(|_| _ = harness.end("load", Succeeded));
    }
}

#[test]
fn a_run_with_a_replaced_step_is_no_success() {
    for (missed, successes) in [("latest", 1), ("all", 2)] {
        let root = job("a", &format!("schedule: '* * * * *', missedRuns: {missed}, {NOTIFY}"));
        let mut harness = Harness::new(&[root, job("b", "dependsOn: [a]")]);
        harness.scheduler.pause("b", true).expect("a job");
        for _ in 0..2 {
            harness.after(60);
            harness.end("a", Succeeded);
        }
        harness.scheduler.pause("b", false).expect("a job");
        while !harness.after(0).is_empty() {
            harness.end("b", Succeeded);
        }
        assert_eq!(notifications(&harness).len(), successes);
    }
}

#[test]
fn a_repetition_never_leaves_out_a_later_step() {
    let mut harness = Harness::new(&[
        job("load", "withItems: [x, y]"),
        job("report", "dependsOn: [load], triggerRule: all_done"),
    ]);
    harness.run("load");
    harness.end("load", Failed);
    assert_eq!(harness.end("load", Succeeded), "report");
    let early = harness.scheduler.run_again(RunId(1), harness.now);
    assert_eq!(early, Err(RequestError::LaterStepRuns { run: RunId(3), job: "report".into() }));
    harness.end("report", Succeeded);
    assert_eq!(state(&harness, "load"), "Failed: 1 of 2 items of load failed");
    harness.scheduler.run_again(RunId(1), harness.now).expect("nothing runs");
    assert_eq!(harness.after(0), "load");
    assert_eq!(harness.end("load", Succeeded), "report");
}

#[test]
fn a_skipped_list_skips_its_fan_out() {
    let mut harness = Harness::new(&[
        job("folders", ""),
        job("files", "withItemsFrom: {job: folders, value: L}"),
        job("load", "withItemsFrom: {job: files, value: L}, triggerRule: none_failed"),
    ]);
    harness.run("folders");
    harness.end_with("folders", Succeeded, &[("L", "[]")]);
    assert_eq!(harness.newest("load").0, Some(Skipped));
}

#[test]
fn many_failed_items_are_counted_in_one_notification() {
    let mut harness =
        Harness::new(&[job("a", &format!("withItems: [{}], {NOTIFY}", ["x"; 50].join(",")))]);
    harness.run("a");
    (0..50).for_each(|item| _ = harness.end("a", if item < 40 { Failed } else { Succeeded }));
    assert_eq!(
        notifications(&harness)[9..],
        ["Failed a: exit", "Failed a: 40 of 50 items have failed"]
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_full_backlog_has_room_for_another_job() {
    let mut harness = Harness::new(&[job("often", NOTIFY), job("backup", NOTIFY)]);
    for _ in 0..1_001 {
        harness.scheduler.run("often", harness.now).expect("a run");
        harness.scheduler.advance(harness.now);
        let token = jobs::FencingToken(harness.scheduler.state().next_token().0 - 1);
        harness.scheduler.report(token, Failed, "exit".into(), harness.now);
    }
    harness.run("backup");
    harness.end("backup", Failed);
    assert_eq!(notifications(&harness)[999..], ["Failed often: exit", "Failed backup: exit"]);
}

#[test]
fn notify_once_reports_only_the_end_of_a_run() {
    let mut harness = Harness::new(&[
        job("a", "notifyOnce: true, notify: [{url: 'http://a/'}]"),
        job("b", "dependsOn: [a]"),
        job("c", "dependsOn: [a]"),
    ]);
    for ending in [Failed, Succeeded] {
        harness.run("a");
        harness.end("a", Succeeded);
        harness.end("b", ending);
        harness.end("c", ending);
    }
    assert_eq!(
        notifications(&harness),
        ["Failed a: b failed, c failed", "Recovered a: all steps have ended"]
    );
}

#[test]
fn a_time_that_has_just_passed_runs_once() {
    for (time, expected) in
        [("2027-01-01T00:00:00Z", "a"), ("2026-12-31T23:59:00Z", "a"), ("2026-12-31T23:58:59Z", "")]
    {
        let mut harness = Harness::new(&[job("a", &format!("schedule: '@at {time}'"))]);
        assert_eq!(harness.after(0), expected);
        harness.restart_with(&[job("a", &format!("schedule: '@at {time}', timeZone: Asia/Tokyo"))]);
        assert_eq!(harness.after(0), expected);
    }
}

#[test]
fn a_pipeline_that_has_not_begun_is_cancelled_without_its_clean_up() {
    let mut harness = Harness::new(&[
        job("start", "maxActiveRuns: 1"),
        job("clean", "dependsOn: [start], triggerRule: all_done"),
    ]);
    harness.run("start");
    assert_eq!(harness.run("start"), "start");
    assert_eq!(harness.scheduler.cancel_pipeline(RunId(2), harness.now), Ok(RunId(2)));
    assert_eq!(harness.after(0), "start");
    assert_eq!(state(&harness, "start"), "Cancelled: cancelled on request");
}

#[test]
fn a_pipeline_does_not_succeed_without_a_step_that_was_deleted_while_it_ran() {
    let [start, renamed, _] = shop("charge-cards", "mail");
    for (documents, expected) in [
        (start.clone(), "Cancelled: charge was deleted while it ran"),
        (start + &renamed, "Succeeded: "),
    ] {
        let mut harness = Harness::new(&shop("charge", "mail"));
        harness.run("start");
        harness.end("start", Succeeded);
        harness.apply(&[documents]);
        harness.running.clear();
        harness.fail_over();
        if !harness.after(0).is_empty() {
            harness.end("charge-cards", Succeeded);
        }
        assert_eq!(state(&harness, "start"), expected);
    }
}

#[test]
fn no_pipeline_is_recorded_while_a_member_would_drop_it() {
    for has_old_members in [true, false] {
        let mut harness = Harness::new(&shop("charge", "mail"));
        harness.scheduler.set_old_members(has_old_members);
        harness.run("start");
        ["start", "charge", "mail"].into_iter().for_each(|job| _ = harness.end(job, Succeeded));
        assert_eq!(state(&harness, "start"), "Succeeded: ");
        let records: Vec<_> = harness.scheduler.state().snapshot().collect();
        let stored = serde_json::to_string(&records).expect("JSON");
        assert_eq!(stored.contains("\"pipeline\""), !has_old_members);
    }
}
