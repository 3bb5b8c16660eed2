//! Tests of `withItemsFrom`, and of the inputs of the step that collects the items.

use base::room::{self, Room};
use jobs::Ending::{Failed, Skipped, Succeeded};
use jobs::RunId;
use serde_json::{Value, json};

use super::harness::{Harness, document, job};

/// Creates the job chain `list`, `each`, `sum`, and completes the job `list` with the argument
/// `list` as its output, over which `each` fans out. `each_fields` are extra YAML fields of `each`.
fn after_list(each_fields: &str, list: &str) -> Harness {
    let mut harness = Harness::new(&[
        document("JobPool", "db", "slots: 1"),
        job("list", ""),
        job("each", &format!("withItemsFrom: {{job: list, value: FILES}}, {each_fields}")),
        job("sum", "dependsOn: [each]"),
    ]);
    harness.run("list");
    harness.end_with("list", Succeeded, &[("FILES", list)]);
    harness
}

fn running_items(harness: &Harness) -> Vec<&str> {
    harness.running.iter().filter_map(|launch| Some(&*launch.part.as_ref()?.item)).collect()
}

#[test]
fn only_failed_items_are_repeated_and_all_are_collected_in_order() {
    let mut harness = after_list("", r#"["a", "$(b)", {"c": 1}]"#);
    assert_eq!(running_items(&harness), ["a", "$(b)", r#"{"c":1}"#]);
    harness.end("each", Failed);
    harness.fail_over();
    harness.end_with("each", Succeeded, &[("ROWS", "2")]);
    assert_eq!(harness.end_with("each", Succeeded, &[("ROWS", "3")]), "");
    harness.scheduler.run_again(RunId(1), harness.now).expect("a failed graph");
    harness.after(0);
    assert_eq!(running_items(&harness), ["a"]);
    assert_eq!(harness.end_with("each", Succeeded, &[("ROWS", "1")]), "sum");
    let inputs = harness.running[0].step.inputs.as_ref().expect("inputs");
    let entry = |item, rows| json!({"job": "each", "item": item, "state": "Succeeded", "values": {"ROWS": rows}});
    let expected = json!([entry("a", "1"), entry("$(b)", "2"), entry(r#"{"c":1}"#, "3")]);
    assert_eq!(serde_json::from_str::<Value>(inputs).expect("JSON"), expected);
}

#[test]
fn an_ended_item_names_its_batch_after_it_has_left_the_history() {
    let mut harness =
        Harness::new(&[job("each", "withItems: [a, b], successfulJobsHistoryLimit: 0")]);
    harness.run("each");
    harness.end("each", Failed);
    harness.end("each", Succeeded);
    let ended = &harness.scheduler.ended_runs()[0];
    assert!(harness.scheduler.state().run(ended.run).is_none());
    assert_eq!((ended.run, ended.batch), (RunId(2), RunId(1)));
}

#[test]
fn items_obey_max_active_runs_and_pools() {
    for (fields, expected) in [("maxActiveRuns: 2", ["1 2", "2 3"]), ("pool: db", ["1", "2"])] {
        let mut harness = after_list(fields, "[1, 2, 3]");
        assert_eq!(running_items(&harness).join(" "), expected[0]);
        harness.end("each", Succeeded);
        assert_eq!(running_items(&harness).join(" "), expected[1]);
    }
}

#[test]
fn an_empty_list_skips_and_an_invalid_one_fails_the_step() {
    let too_long = json!(vec![0; 10_001]).to_string();
    for (list, ending, cause) in [
        ("[]", Skipped, "is empty"),
        ("a b", Failed, "is no JSON array"),
        (&too_long, Failed, "has more than 10000 items"),
    ] {
        let harness = after_list("", list);
        let (actual, detail) = harness.newest("each");
        assert!(actual == Some(ending) && detail.contains(cause), "{actual:?}: {detail}");
        assert!(harness.running.is_empty());
    }
}

#[test]
fn an_invalid_list_is_produced_again() {
    let mut harness = after_list("", "oops");
    harness.scheduler.run_again(RunId(1), harness.now).expect("a failed graph");
    assert_eq!(harness.after(0), "list");
    assert_eq!(harness.end_with("list", Succeeded, &[("FILES", "[1, 2]")]), "each each");
}

#[test]
fn a_full_node_fails_only_a_long_list_and_repeats_it_with_room() {
    const UNIT: u64 = 2 << 20;
    let full =
        || Some(Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 });
    let on_full_node =
        |list: &str| room::with_source(full, || after_list("maxActiveRuns: 1", list));

    assert_eq!(running_items(&on_full_node(&json!(vec![0; 1_000]).to_string())), ["0"]);

    let many_items = json!(vec![0; 10_000]).to_string();
    let mut harness = on_full_node(&many_items);
    let (ending, detail) = harness.newest("each");
    assert!(ending == Some(Failed) && detail.contains("no memory left for more runs"), "{detail}");

    harness.scheduler.run_again(RunId(1), harness.now).expect("a failed graph");
    assert_eq!(harness.after(0), "list");
    assert_eq!(harness.end_with("list", Succeeded, &[("FILES", &many_items)]), "each");

    let long_items = json!(vec!["x".repeat(4_000); 300]).to_string();
    let harness = on_full_node(&long_items);
    let (ending, detail) = harness.newest("list");
    assert!(ending == Some(Failed) && detail.contains("no memory left for the lists"), "{detail}");
}

#[test]
fn the_lists_of_all_items_share_one_limit() {
    let each = job("each", "withItemsFrom: {job: list, value: FILES}");
    let mut harness = Harness::new(&[job("list", "withItems: [a, b]"), each]);
    let list = json!(vec!["x".repeat(4_000); 300]).to_string();
    harness.run("list");
    harness.end_with("list", Succeeded, &[("FILES", &list)]);
    harness.end_with("list", Succeeded, &[("FILES", &list)]);
    let (ending, detail) = harness.newest("list");
    assert!(ending == Some(Failed) && detail.contains("the lists of all items"), "{detail}");
}

#[test]
fn a_step_that_names_its_inputs_waits_for_a_worker_that_provides_them() {
    let reader = "dependsOn: [each], command: {argv: [sh, -c, 'cat $CORELANE_INPUTS']}";
    let mut harness = Harness::new(&[
        job("each", "withItems: [a]"),
        job("plain", "dependsOn: [each]"),
        document("ScheduledJob", "reader", reader),
    ]);
    harness.offer.pipelines = false;
    harness.fail_over();
    harness.run("each");
    assert_eq!(harness.end("each", Succeeded), "plain");
    harness.offer.pipelines = true;
    harness.fail_over();
    assert_eq!(harness.after(0), "plain reader");
}

#[test]
#[ignore = "ci: slow"]
fn the_oldest_lists_leave_the_history_and_are_produced_again() {
    let mut harness = Harness::new(&[
        job("list", "keepRunsFor: 1h"),
        job("gate", "dependsOn: [list], keepRunsFor: 1h"),
        job("each", "dependsOn: [gate], withItemsFrom: {job: list, value: FILES}"),
    ]);
    let list = "x".repeat(2_000_000);
    for _ in 0..35 {
        harness.run("list");
        harness.end_with("list", Succeeded, &[("FILES", &list), ("DAY", "1")]);
    }
    let value_counts = |harness: &Harness| -> Vec<usize> {
        let runs = harness.scheduler.state().runs().filter(|(_, run)| &*run.job == "list");
        runs.take(3).map(|(_, run)| run.result.as_ref().map_or(0, |it| it.values.len())).collect()
    };
    assert_eq!(value_counts(&harness), [2, 2, 2], "unfinished graph runs need their lists");
    (0..35).for_each(|_| _ = harness.end("gate", Failed));
    assert_eq!(value_counts(&harness), [1, 1, 2]);
    harness.scheduler.run_again(RunId(1), harness.now).expect("a failed graph");
    assert_eq!(harness.after(0), "list");
}
