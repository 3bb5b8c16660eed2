//! Tests of run times: hand-written cases, a brute-force scan, and two third-party cron engines.

mod brute_force;
mod cases;
mod croner_engine;
mod cronsim_engine;
mod differences;
mod errors;
mod sample;

use documents::schedule::{Expression, Job, Schedule, zone};
use jiff::Timestamp;

/// The schedule of a job named `job`.
#[track_caller]
fn parse(expression: &str, zone_name: &str, since: Timestamp) -> Schedule {
    let zone = zone(zone_name).expect("a zone");
    let job = Job { name: "job", zone: &zone, since };
    let read = Expression::parse(expression, job);
    read.unwrap_or_else(|error| panic!("{expression}: {error}")).schedule
}

#[track_caller]
fn at(instant: &str) -> Timestamp {
    instant.parse().unwrap_or_else(|error| panic!("{instant}: {error}"))
}

/// The seed of random tests: `CORELANE_SEED=N` repeats one.
fn seed() -> u64 {
    let given = std::env::var("CORELANE_SEED").ok().map(|seed| seed.parse().expect("a number"));
    let seed = given.unwrap_or_else(|| fastrand::u64(..));
    println!("CORELANE_SEED={seed}");
    seed
}
