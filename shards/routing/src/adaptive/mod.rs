//! A concurrency limit that follows the capacity of a Service, which it finds from the latency.
//!
//! All shards add their responses to one window. The shard whose response fills it computes the next
//! limit, and no other waits for that. A Service that keeps up has no limit at all, so that bursts
//! and a cold start lose nothing.

#![forbid(unsafe_code)]

mod baseline;
mod controller;
mod episode;
mod parked;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod window;

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use base::time::{Nanos, Now};

use controller::{Controller, MIN_LIMIT, Mode, WORDS};
use parked::Parked;
use window::{Bounds, Sums, Window, seconds};

/// The limit while the Service keeps up.
const UNLIMITED: u32 = u32::MAX;
/// A window ends when it has one of these durations in milliseconds, with that number of responses.
const WINDOWS: [(u64, u64); 4] = [(100, 64), (250, 16), (500, 6), (1_500, 2)];
/// The first window has this many responses, and only those of the first [`FIRST_REQUESTS`], since
/// later ones may queue or overtake slower ones.
const FIRST_RESPONSES: u64 = 6;
const FIRST_REQUESTS: u32 = 8;
/// The time after which later responses replace those of the first requests.
const FIRST_TIMEOUT: Nanos = Nanos::SECOND;
/// The minimum time without an admitted request after which the limit is raised.
const STALL: Nanos = Nanos::SECOND;

/// The node-wide adaptive concurrency limit of one Service.
#[derive(Debug)]
pub struct AdaptiveLimit {
    limit: AtomicU32,
    in_flight: AtomicU32,
    /// The number of requests in flight from which the Service presumably has no idle worker.
    saturation: AtomicU32,
    /// When the limit should admit a request at the latest.
    next_admission: AtomicU64,
    schedule: Schedule,
    /// The [`Bounds`] of the current window. Zeros before the first one has ended.
    bounds: [AtomicU64; 4],
    parked: Parked,
    sums: Sums,
    /// The [`Controller`]. Only the shard that ends a window or a pause uses it.
    controller: [AtomicU64; WORDS],
}

/// Decides which responses belong to the current window, and when that ends.
#[derive(Debug, Default)]
struct Schedule {
    start: AtomicU64,
    /// The number of requests before the first window, and when the last of [`FIRST_REQUESTS`] began.
    first_requests: AtomicU32,
    first_requests_end: AtomicU64,
    /// When the limit was last lowered by much. Earlier requests say nothing about the new limit.
    lowered: AtomicU64,
    /// The number of responses until those requests have drained.
    draining: AtomicI64,
    /// When a probe is due; 0 for never.
    next_probe: AtomicU64,
    /// The difference of Unix time and the monotonic clock, in milliseconds.
    clock_offset_ms: AtomicI64,
}

impl Default for AdaptiveLimit {
    fn default() -> Self {
        let (in_flight, next_admission, schedule, bounds, parked, sums, controller) =
            Default::default();
        Self {
            limit: UNLIMITED.into(),
            in_flight,
            saturation: 0.into(),
            next_admission,
            schedule,
            bounds,
            parked,
            sums,
            controller,
        }
    }
}

impl AdaptiveLimit {
    /// The current limit. `None` while the Service keeps up.
    pub fn limit(&self) -> Option<u32> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit != UNLIMITED)
    }

    /// Sets the Unix time, by which all nodes measure the idle latency at the same moments.
    #[inline]
    pub fn set_clock(&self, now: Now) {
        let offset = (now.wall_us / 1_000) as i64 - (now.mono.0 / Nanos::MILLISECOND.0) as i64;
        if self.schedule.clock_offset_ms.load(Relaxed).abs_diff(offset) > 10 {
            self.schedule.clock_offset_ms.store(offset, Relaxed);
        }
    }

    /// Admits a request if the limit allows. The caller must later call [`Self::leave`].
    pub fn enter(&self, now: Nanos) -> bool {
        let limit = self.limit.load(Relaxed);
        let one_more = |in_flight: u32| (in_flight < limit).then(|| in_flight + 1);
        let Ok(earlier) = self.in_flight.try_update(Relaxed, Relaxed, one_more) else {
            self.sums.add_rejection();
            self.end_stall(now);
            return false;
        };
        if limit != UNLIMITED {
            self.sums.add_idle_workers(self.saturation.load(Relaxed).saturating_sub(earlier));
            let due = self.next_admission.swap(self.stall_after(now).0, Relaxed);
            if earlier == 0 && now.0 >= due {
                self.end_pause(now);
            }
        } else if self.schedule.first_requests_end.load(Relaxed) == 0
            && self.schedule.first_requests.fetch_add(1, Relaxed) + 1 == FIRST_REQUESTS
        {
            self.schedule.first_requests_end.store(now.0.max(1), Relaxed);
        }
        true
    }

    /// Releases the place of a request that was admitted at that time.
    pub fn leave(&self, admitted: Nanos) {
        self.parked.leave(admitted);
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Records a request that has ended without a good response. It counts only if it was slow: an
    /// overloaded Service may fail quickly, which must not look like health.
    pub fn record_failure(&self, latency: Nanos, now: Nanos) {
        if (1..latency.0).contains(&self.bounds().usual.1) {
            self.record(latency, true, now);
        }
    }

    /// Records the latency of a response, before its request leaves.
    pub fn record_response(&self, latency: Nanos, now: Nanos) {
        self.record(latency, false, now);
    }

    fn bounds(&self) -> Bounds {
        let [low, high, outlier, has_queue] = self.bounds.each_ref().map(|it| it.load(Relaxed));
        let outlier = if outlier == 0 { u64::MAX >> 8 } else { outlier };
        Bounds { usual: (low, high), outlier, has_queue: has_queue != 0 }
    }

    fn record(&self, latency: Nanos, is_failure: bool, now: Nanos) {
        let (schedule, bounds, admitted) = (&self.schedule, self.bounds(), now.since(latency));
        let is_first = bounds.usual.1 == 0;
        let first_end = Nanos(schedule.first_requests_end.load(Relaxed));
        if is_first
            && first_end.0 > 0
            && admitted > first_end
            && now.since(first_end) < FIRST_TIMEOUT
        {
            return;
        }
        if schedule.draining.load(Relaxed) > 0 && schedule.draining.fetch_sub(1, Relaxed) > 0 {
            schedule.start.fetch_max(now.0, Relaxed);
            return;
        }
        if admitted.0 < schedule.lowered.load(Relaxed) {
            return;
        }
        let responses = self.sums.add(latency, is_failure, bounds, now);
        let start = Nanos(schedule.start.load(Acquire));
        let duration = now.since(start).0;
        let is_full = |(ms, min_responses): &(u64, u64)| {
            responses >= *min_responses
                && duration >= (ms * Nanos::MILLISECOND.0).max(bounds.usual.1 / 4)
        };
        let has_ended = match is_first {
            true => responses >= FIRST_RESPONSES,
            false => {
                WINDOWS.iter().any(is_full)
                    || (1..=now.0).contains(&schedule.next_probe.load(Relaxed))
            }
        };
        if has_ended && schedule.start.compare_exchange(start.0, now.0, AcqRel, Relaxed).is_ok() {
            self.end_window(start, now);
        }
    }

    fn end_window(&self, start: Nanos, now: Nanos) {
        let (schedule, in_flight) = (&self.schedule, self.in_flight.load(Relaxed));
        let window = self.sums.take(start, now, in_flight);
        let max_age = self.bounds().outlier.max((window.latency * 8e9) as u64) / 2;
        let window =
            Window { parked: self.parked.count(in_flight, Nanos(max_age), now).into(), ..window };
        let clock_offset = schedule.clock_offset_ms.load(Relaxed) as f64 / 1e3;
        let mut controller = self.load_controller();
        let limit = controller.update(&window, self.limit.load(Relaxed).into(), clock_offset);
        let limit = limit.map_or(UNLIMITED, |limit| limit.round() as u32);
        self.store_controller(controller);
        self.saturation.store((controller.workers() + window.parked) as u32, Relaxed);
        let Bounds { usual: (low, high), outlier, has_queue } = controller.bounds();
        let bounds = [low, high, outlier, has_queue.into()];
        self.bounds.iter().zip(bounds).for_each(|(it, bound)| it.store(bound, Relaxed));
        let next_probe =
            controller.next_probe(clock_offset).map_or(0, |at| (at * 1e9) as u64 + 1_000);
        schedule.next_probe.store(next_probe, Relaxed);
        let excess = f64::from(in_flight.saturating_sub(limit));
        let drain = 2.0 * excess * seconds(now.since(start)) / window.responses;
        self.next_admission
            .store(self.stall_after(now).after(Nanos((drain * 1e9) as u64)).0, Relaxed);
        self.limit.store(limit, Relaxed);
        if limit < in_flight - in_flight / 4 {
            schedule.lowered.store(now.0, Relaxed);
            schedule.draining.store(in_flight.into(), Relaxed);
        }
    }

    fn load_controller(&self) -> Controller {
        Controller::from_words(self.controller.each_ref().map(|word| word.load(Relaxed)))
    }

    fn store_controller(&self, controller: Controller) {
        let words = self.controller.iter().zip(controller.to_words());
        words.for_each(|(it, word)| it.store(word, Relaxed));
    }

    /// Lifts the limit after a time without requests. The window would take that for low throughput.
    fn end_pause(&self, now: Nanos) {
        let (schedule, start) = (&self.schedule, self.schedule.start.load(Acquire));
        if now.since(Nanos(start)) < STALL
            || schedule.start.compare_exchange(start, now.0, AcqRel, Relaxed).is_err()
        {
            return; // another shard is ending the window
        }
        schedule.draining.store(0, Relaxed);
        schedule.next_probe.store(0, Relaxed);
        self.sums.take(now, now, 0);
        let mut controller = self.load_controller();
        controller.mode = Mode::Open;
        self.store_controller(controller);
        self.limit.store(UNLIMITED, Relaxed);
    }

    fn stall_after(&self, now: Nanos) -> Nanos {
        now.after(STALL.max(Nanos(self.bounds().usual.1)))
    }

    /// Makes room for a few requests if the limit has admitted none for longer than a queue needs to
    /// drain. The requests in flight may be waiting for something else, as long polls do.
    fn end_stall(&self, now: Nanos) {
        let (due, next) = (self.next_admission.load(Relaxed), self.stall_after(now));
        if now.0 >= due
            && self.next_admission.compare_exchange(due, next.0, Relaxed, Relaxed).is_ok()
        {
            self.limit.fetch_max(self.in_flight.load(Relaxed) + MIN_LIMIT as u32, Relaxed);
        }
    }
}
