//! Restores the schedules and unfinished runs of a backup after an outage.

use jiff::SignedDuration;
use jobs::Ending::{Succeeded, Unknown};
use jobs::{RunRestoreStep, SkippedRuns};

use super::harness::{Harness, job};

const EACH_MINUTE: &str = "schedule: '* * * * *', missedRuns: all";

/// The backup of jobs that have started their runs of 00:01. Those in `finished` have ended.
fn backup(documents: &[String], finished: &[&str]) -> String {
    let mut old = Harness::new(documents);
    old.after(70);
    for job in finished {
        old.end(job, Succeeded);
    }
    old.scheduler.export_runs("").page
}

/// A new cluster at 00:03:30, which has had these documents since then.
fn after_outage(documents: &[String]) -> Harness {
    let mut new = Harness::new(&[]);
    new.now += SignedDuration::from_secs(210);
    new.apply(documents);
    new
}

fn restore(
    new: &mut Harness,
    documents: &[String],
    page: &str,
    continues: bool,
) -> Vec<SkippedRuns> {
    let step = RunRestoreStep::Schedules { page: page.into(), continues, expects_documents: true };
    let restored = new.scheduler.restore_runs(&step, new.now).expect("a page");
    new.fail_over();
    new.apply(documents);

    if continues {
        let step = RunRestoreStep::Unfinished { page: page.into() };
        new.scheduler.restore_runs(&step, new.now).expect("a page");
    }
    new.after(0);
    restored.skipped
}

/// The job and the scheduled minute of each running attempt.
fn running(harness: &Harness) -> Vec<String> {
    let describe = |it: &jobs::Launch| format!("{} {}", it.spec.name, it.scheduled.strftime("%M"));
    let mut running: Vec<String> = harness.running.iter().map(describe).collect();
    running.sort();
    running
}

fn skipped(job: &str, minute: u8) -> SkippedRuns {
    let from = Some(format!("2027-01-01T00:0{minute}:00Z"));
    SkippedRuns { job: job.into(), from, to: "2027-01-01T00:03:30Z".into(), requested: 0 }
}

#[test]
fn only_jobs_that_may_run_twice_continue_and_a_repeated_restore_adds_nothing() {
    let documents = [
        job("again", EACH_MINUTE),
        job("once", &format!("{EACH_MINUTE}, delivery: atMostOnce")),
        job("due", "schedule: '@at 2027-01-01T00:02:00Z'"),
        job("every", "schedule: '@every 3m'"),
    ];
    let page = backup(&documents, &[]);

    for own_documents in [&[][..], &documents] {
        let mut new = after_outage(own_documents);
        assert_eq!(restore(&mut new, &documents, &page, true), [skipped("once", 2)]);

        let expected = ["again 01", "again 02", "again 03", "due 02", "every 03"];
        assert_eq!(running(&new), expected);
        assert_eq!(new.newest("once").0, Some(Unknown));

        assert_eq!(restore(&mut new, &documents, &page, true), [skipped("once", 2)]);
        assert_eq!(running(&new), expected);
    }
}

#[test]
fn without_the_flag_each_gap_is_named_and_a_backfill_fills_it() {
    let documents = [
        job("finished", EACH_MINUTE),
        job("unfinished", EACH_MINUTE),
        job("yearly", "schedule: '@yearly'"),
    ];
    let page = backup(&documents, &["finished"]);

    let mut new = after_outage(&[]);
    let named = restore(&mut new, &documents, &page, false);
    assert_eq!(named, [skipped("finished", 2), skipped("unfinished", 1)]);
    assert!(new.running.is_empty());

    let repeated = restore(&mut new, &documents, &page, false);
    assert_eq!(repeated, [skipped("finished", 2), skipped("unfinished", 2)]);

    for SkippedRuns { job, from, to, .. } in named {
        let range = (super::at(&from.expect("a time")), super::at(&to));
        let runs = new.scheduler.backfill(&job, range, None, new.now).expect("a backfill");
        assert_eq!(runs.len(), if job == "finished" { 2 } else { 3 });
    }
}

#[test]
fn an_instant_that_ran_just_before_the_backup_does_not_run_again() {
    let documents = [job("a", "schedule: '@at 2027-01-01T00:01:00Z'")];
    let page = backup(&documents, &["a"]);

    for continues in [false, true] {
        let mut new = Harness::new(&[]);
        new.after(80);
        assert_eq!(restore(&mut new, &documents, &page, continues), []);
        assert!(new.running.is_empty());
    }
}

#[test]
fn a_graph_continues_only_if_all_steps_may_run_twice() {
    for (delivery, expected) in
        [("atLeastOnce", &["first 01", "first 02", "first 03"][..]), ("atMostOnce", &[])]
    {
        let second = job("second", &format!("dependsOn: [first], delivery: {delivery}"));
        let documents = [job("first", EACH_MINUTE), second];
        let page = backup(&documents, &["first"]);

        let mut new = after_outage(&[]);
        restore(&mut new, &documents, &page, true);
        assert_eq!(running(&new), expected);
    }
}

#[test]
fn all_of_many_large_requests_are_restored_once_also_equal_ones() {
    let documents = [job("a", "parameters: {A: '', B: '', C: ''}, maxActiveRuns: 1")];
    let parameters = ["A", "B", "C"].map(|name| (name.into(), "x".repeat(4_000))).into();

    let mut old = Harness::new(&documents);
    for number in 0..180 {
        let arrival = old.now + SignedDuration::from_millis(number / 4);
        old.scheduler.run_with("a", &parameters, arrival).expect("a run");
    }
    let pages = old.scheduler.export_runs("").page;
    assert_eq!(pages.lines().count(), 2);

    let mut new = after_outage(&documents);
    let named = pages.lines().flat_map(|page| restore(&mut new, &documents, page, false));
    assert_eq!(named.map(|skipped| skipped.requested).sum::<usize>(), 180);

    for expected in [180, 0] {
        let added = pages.lines().map(|page| {
            let step = RunRestoreStep::Unfinished { page: page.into() };
            new.scheduler.restore_runs(&step, new.now).expect("a page").unfinished
        });
        assert_eq!(added.sum::<usize>(), expected);
    }
}

#[test]
fn jobs_that_wait_for_their_documents_are_reported_only_after_a_while() {
    let page = backup(&[job("a", EACH_MINUTE)], &["a"]);
    let mut new = after_outage(&[]);
    let step = RunRestoreStep::Schedules { page, continues: false, expects_documents: true };
    new.scheduler.restore_runs(&step, new.now).expect("a page");

    new.after(1);
    assert!(new.scheduler.health().absent.is_empty());
    new.after(60);
    assert!(new.scheduler.health().absent.contains_key("a"));
}
