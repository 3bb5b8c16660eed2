//! Memory cost of schedules. This is a separate test program because it measures the whole process.
//! The example `schedule_cost` measures a million schedules.

#![forbid(unsafe_code)]

#[path = "../examples/schedule_cost.rs"]
#[allow(dead_code)] // the example's `main` and timings are unused here
mod schedule_cost;

/// Maximum memory per job, including its document.
const MAX_BYTES: usize = 400;

#[test]
fn schedules_are_small() {
    let cost = schedule_cost::measure(50_000);
    assert!(cost.bytes <= MAX_BYTES, "{cost:?}");
}
