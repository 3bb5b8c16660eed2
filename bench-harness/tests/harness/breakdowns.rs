//! Results by name, status and phase, and thresholds that name a request.

use super::support::{LONG_TIMEOUT, Recorder, error_of, row, run, us};

const LOAD: [&str; 5] = ["--path=3=/", "--path=/missing?a=b", "-n80", "-c2", LONG_TIMEOUT];

#[test]
fn each_breakdown_covers_all_requests() {
    let server = Recorder::start();
    let (_, document) = run(&[&[server.url.as_str()], &LOAD[..]].concat());
    let missing = server.count("missing");
    for (table, name, requests, errors) in [
        ("by_name", "GET /", 80 - missing, 0),
        ("by_name", "GET /missing?a=b", missing, missing),
        ("by_status", "200", 80 - missing, 0),
        ("by_status", "404", missing, missing),
    ] {
        let row = row(&document, table, name);
        assert_eq!(
            (&row["requests"], &row["errors"]),
            (&requests.into(), &errors.into()),
            "{name}"
        );
    }
    let slices = document["over_time"].as_array().unwrap().iter();
    assert_eq!(slices.map(|slice| slice["errors"].as_u64().unwrap()).sum::<u64>(), missing);
    for (phase, count) in [("connect", 2), ("first byte", 80), ("body", 80)] {
        assert_eq!(row(&document, "phases", phase)["requests"], count, "{phase}");
    }
    let db = row(&document, "server_timing", "db");
    assert_eq!((db["p50_us"].as_f64().unwrap() / 1e3).round(), 12.0);
    assert!(
        us(&document, "latency", "max")
            >= row(&document, "phases", "first byte")["max_us"].as_f64().unwrap()
    );
}

#[test]
fn a_threshold_applies_only_to_the_request_that_it_names() {
    let server = Recorder::start();
    let load = [&[server.url.as_str()], &LOAD[..]].concat();
    let limits = ["--max-error-rate=GET /=0", "--max-p99=GET /=1h", "--max-p99=GET /missing?a=b=0"];
    let (output, document) = run(&[&load[..], &limits].concat());
    let failures = document["failed_thresholds"].as_array().unwrap();
    assert_eq!((output.status.code(), failures.len()), (Some(3), 1), "{failures:?}");
    assert!(failures[0].as_str().unwrap().starts_with("p99 of GET /missing?a=b is "));
    assert!(error_of(&[&load[..], &["--max-p99=typo=1s"]].concat()).contains("\"typo\""));
}
