//! Tells a step of the wall clock from time that has passed, by comparing it with the monotonic clock.

use std::time::Instant;

use jiff::{SignedDuration, Timestamp};

/// A smaller difference may be a preemption between the readings of the two clocks.
const MIN_STEP: SignedDuration = SignedDuration::from_secs(5);

/// The latest readings of both clocks.
#[derive(Debug)]
pub(crate) struct StepDetector {
    wall: Timestamp,
    monotonic: Instant,
}

impl StepDetector {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self { wall: now, monotonic: Instant::now() }
    }

    /// If the wall clock has stepped to `now` since the last call, returns the time that it would
    /// show otherwise.
    pub(crate) fn observe(&mut self, now: Timestamp) -> Option<Timestamp> {
        let last = std::mem::replace(self, Self::new(now));
        let expected = last.wall.checked_add(self.monotonic - last.monotonic).ok()?;

        (now.duration_since(expected).abs() >= MIN_STEP).then_some(expected)
    }
}
