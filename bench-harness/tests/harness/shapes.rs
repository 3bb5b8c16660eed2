//! Load shapes: ramps, steps, request counts and low rates.

use super::support::{LONG_TIMEOUT, Recorder, answered, bench, row, run};

#[test]
#[ignore = "ci: slow"]
fn a_count_is_exact_in_each_load_model() {
    for model in [
        &["-R500"][..],
        &["--closed"],
        &["--closed", "-P4"],
        &["-D", "exp"],
        &["--ramp", "900..0"],
        &["--ramp", "100..900", "-D", "exp"],
    ] {
        let server = Recorder::start();
        let (_, document) =
            run(&[&[&server.url, "-n101", "-c4", "-t2", LONG_TIMEOUT], model].concat());
        assert_eq!((server.count(""), answered(&document)), (101, 101), "{model:?}: {document}");
        assert_eq!(document["latency"]["requests"], 101, "{model:?}");
    }
}

#[test]
fn a_ramp_is_reported_in_ten_steps() {
    let server = Recorder::start();
    let (_, document) = run(&[&server.url, "--ramp", "0..400", "-d1s", "--warmup=0.1", "-c4"]);
    assert_eq!((&document["latency"]["requests"], &document["rate"]), (&200.into(), &200.0.into()));
    // A request that is due at the end of a step may be rounded into either step.
    for (name, expected) in [("step 1: 0..40/s", 2), ("step 10: 360..400/s", 38)] {
        assert!(
            row(&document, "by_step", name)["requests"].as_u64().unwrap().abs_diff(expected) <= 1
        );
    }
}

#[test]
fn a_rate_can_be_below_one_a_second() {
    let (_, document) =
        run(&[&Recorder::start().url, "-R0.8", "-d", "1s500ms", "--warmup=0", "-c1"]);
    assert_eq!(document["latency"]["requests"], 2);
    assert_eq!(document["load"], "0.8 requests a second");
}

#[test]
fn steps_are_named_and_reported_separately() {
    let args = [&Recorder::start().url, "--steps", "10:0.5s,90:0.5s", "--warmup=0.2", "-c2"];
    let text = String::from_utf8(bench().arg("run").args(args).output().unwrap().stdout).unwrap();
    assert!(text.contains("steps of 10/s for 500.00ms, 90/s for 500.00ms"), "{text}");
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains("step 1: 10/s 5 ") && words.contains("step 2: 90/s 45 "), "{text}");
}
