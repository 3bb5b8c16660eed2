//! Run retention with `keepRunsFor`, and the stored format of the related records.

use jobs::Ending::Succeeded;
use jobs::{Change, RunId, State};

use super::harness::{Harness, document, job};

#[test]
fn keep_runs_for_overrides_the_history_limits() {
    let defaults = |time: &str| document("JobDefaults", "default", &format!("keepRunsFor: {time}"));
    let jobs = job("a", "successfulJobsHistoryLimit: 1")
        + &job("b", "successfulJobsHistoryLimit: 0, keepRunsFor: 30m");
    let mut harness = Harness::new(&[defaults("1d"), jobs.clone()]);
    for job in ["a", "a", "a", "b"] {
        harness.after(600);
        harness.run(job);
        harness.end(job, Succeeded);
    }
    let kept_after = |harness: &mut Harness, seconds| {
        harness.after(seconds);
        harness.scheduler.state().runs().map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    assert_eq!(kept_after(&mut harness, 1_799), [1, 2, 3, 4]);
    harness.fail_over();
    assert_eq!(kept_after(&mut harness, 1), [1, 2, 3]);
    let result = harness.scheduler.state().run(RunId(1)).and_then(|run| run.result.clone());
    assert_eq!(result.expect("a result").output, "output of a");
    harness.apply(&[defaults("1h"), jobs]);
    assert_eq!(kept_after(&mut harness, 1), [2, 3]);
    assert_eq!(kept_after(&mut harness, 100_000), [3]);
}

#[test]
fn removing_the_retention_frees_runs_at_once() {
    let limit = "successfulJobsHistoryLimit: 1";
    let of_job = job("a", &format!("{limit}, keepRunsFor: 1d"));
    let of_namespace = job("a", limit) + &document("JobDefaults", "default", "keepRunsFor: 1d");
    for documents in [of_job, of_namespace] {
        let mut harness = Harness::new(&[documents]);
        for _ in 0..3 {
            harness.run("a");
            harness.end("a", Succeeded);
        }
        harness.after(1);
        assert_eq!(harness.scheduler.state().runs().count(), 3);
        harness.apply(&[job("a", limit)]);
        harness.after(1);
        assert_eq!(harness.scheduler.state().runs().count(), 1);
    }
}

/// The stored job records in `records.jsonl` deserialize and serialize again unchanged. Never edit
/// that file: later releases must still read such records.
#[test]
fn stored_records_keep_their_form() {
    let mut state = State::default();
    for line in include_str!("records.jsonl").lines() {
        let change: Change = serde_json::from_str(line).expect(line);
        assert_eq!(serde_json::to_string(&change).expect("JSON"), line);
        state.apply(change);
    }
    let run = state.run(RunId(1)).expect("the run");
    assert_eq!(
        (&*run.parameters["DAY"], &*run.result.as_ref().expect("a result").values["ROWS"]),
        ("x", "7")
    );
    assert_eq!(state.notifications().pending().keys().collect::<Vec<_>>(), [&6]);
}

#[test]
fn values_are_stored_only_for_a_graph() {
    let mut harness = Harness::new(&[job("alone", ""), job("a", ""), job("b", "dependsOn: [a]")]);
    for (id, job, stored) in [(1, "alone", 0), (2, "a", 1)] {
        harness.run(job);
        harness.end_with(job, Succeeded, &[("ROWS", "7")]);
        let result = harness.scheduler.state().run(RunId(id)).and_then(|run| run.result.clone());
        assert_eq!(result.expect("a result").values.len(), stored, "{job}");
    }
}

/// Never edit this record. Release 0.5.0 reads it as the cancellation of a run that does not exist.
#[test]
fn the_stored_uptime_keeps_its_form() {
    let line = r#"{"cancel":[0,"{\"periods\":[{\"start\":1000,\"end\":61000,\"downtime\":0}]}"]}"#;
    let mut state = State::default();
    state.apply(serde_json::from_str(line).expect("a change"));

    let mut stored = state.snapshot().map(|change| serde_json::to_string(&change).expect("JSON"));
    assert!(stored.any(|stored| stored == line));
}
