//! Tests of `waitFor`: repeated checks, and runs that wait for other schedules.

use documents::load_text;
use jobs::Ending::{Failed, Succeeded, TimedOut};

use super::harness::{Harness, document, job};

const HOUR: i64 = 3_600;

#[test]
fn a_sensor_frees_its_slot_between_checks() {
    let mut harness = Harness::new(&[
        document("JobPool", "db", "slots: 1"),
        job("sensor", "pool: db, waitFor: {interval: 30s, timeout: 6h}"),
        job("load", "dependsOn: [sensor]"),
        job("other", "pool: db"),
    ]);
    harness.run("sensor");
    assert_eq!(harness.run("other"), "sensor");
    assert_eq!(harness.end("sensor", Failed), "other");
    harness.end("other", Succeeded);
    for _ in 0..20 {
        harness.fail_over();
        assert_eq!(harness.after(29), "");
        assert_eq!(harness.after(1), "sensor");
        harness.end("sensor", Failed);
    }
    harness.after(30);
    assert_eq!(harness.end("sensor", Succeeded), "load");
}

#[test]
fn the_timeout_counts_from_the_first_check_across_leaders() {
    let mut harness = Harness::new(&[job("sensor", "waitFor: {interval: 40s, timeout: 1m}")]);
    harness.run("sensor");
    for seconds in [40, 20] {
        harness.end("sensor", Failed);
        harness.fail_over();
        assert_eq!(harness.after(seconds), "sensor");
    }
    harness.end("sensor", Failed);
    let (ending, detail) = harness.newest("sensor");
    assert!(ending == Some(TimedOut) && detail.contains("within 60s"), "{ending:?}: {detail}");
}

#[test]
fn a_run_waits_for_the_same_day_of_other_schedules() {
    let mut harness = Harness::new(&[
        job("report", "schedule: '0 1 * * *', waitFor: {jobs: [orders, stock], timeout: 6h}"),
        job("orders", "schedule: '30 0 * * *'"),
        job("stock", "schedule: '0 2 * * *'"),
    ]);
    assert_eq!(harness.after(HOUR), "orders");
    assert_eq!(harness.end("orders", Succeeded), "");
    assert!(harness.newest("report").1.contains("stock for 2027-01-01T02:00:00Z"));
    harness.fail_over();
    assert_eq!(harness.after(HOUR), "stock");
    assert_eq!(harness.end("stock", Succeeded), "report");
    harness.end("report", Succeeded);

    assert_eq!(harness.after(24 * HOUR), "orders stock", "the runs of yesterday do not count");
    harness.end("orders", Succeeded);
    assert_eq!(harness.end("stock", Failed), "");
    harness.after(6 * HOUR);
    assert_eq!(harness.newest("report").0, Some(TimedOut));
}

#[test]
fn cycles_across_schedules_are_refused() {
    let documents = [
        job("a", "schedule: '@daily', waitFor: {jobs: [c]}"),
        job("b", "schedule: '@daily', waitFor: {jobs: [a]}"),
        job("c", "dependsOn: [b]"),
    ];
    let Err(errors) = load_text("a.yaml", &documents.concat(), 0) else { panic!("a cycle") };
    assert!(errors[0].to_string().contains("a -> c -> b -> a"), "{errors:?}");
}
