//! Tests of the commands that run a virtual node. They check what is printed and drawn, never a figure.

use super::support::{bench, file};

#[test]
fn predictions_are_labelled_and_leave_the_measured_curves_alone() {
    let measured = file("cores.svg", "measured");
    let args =
        ["scaling", "--predict-only", "--cores=3,1", "--virtual-duration=1ms", "-c4", "proxy"];
    let output = bench().args(args).args(["bullmq", "-o", &measured]).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "one workload has no result: {output:?}");
    for text in
        ["Predictions, not measurements", "| spread | 1 |", "| spread | 3 |", "INVALID: this"]
    {
        assert!(stdout.contains(text), "{text} in {stdout}");
    }
    let predicted = stdout.trim_end().rsplit("curves are in ").next().unwrap();
    assert!(predicted.ends_with("cores-predicted.svg"), "{stdout}");
    assert!(std::fs::read_to_string(predicted).unwrap().contains("predicted requests a second"));
    assert_eq!(std::fs::read_to_string(&measured).unwrap(), "measured");
}

#[test]
fn counts_without_a_comparable_baseline_fail() {
    let baseline = file("counts.json", "{}");
    let output = bench().args(["counts", "get", "--baseline", &baseline]).output().unwrap();
    let expected = if cfg!(debug_assertions) { "an optimised build" } else { "missing field" };
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
}
