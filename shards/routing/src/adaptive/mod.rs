//! A concurrency limit that follows the capacity of a Service, which it finds from the latency.
//!
//! All shards add their responses to one window. The shard whose response fills it computes the next
//! limit, and no other waits for that. A Service that keeps up has no limit at all, so that bursts
//! and a cold start lose nothing.

#![forbid(unsafe_code)]

mod controller;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use base::time::Nanos;

use controller::{Controller, MIN_LIMIT, UNLIMITED, Window};

/// A window ends when it has one of these durations in milliseconds, with that number of responses.
const WINDOWS: [(u64, i64); 3] = [(100, 128), (400, 32), (2_000, 8)];
/// The responses in the first window. It is short, since a queue may be forming from the start.
const FIRST_WINDOW: i64 = 32;
/// The minimum time without an admitted request after which the limit is raised.
const STALL: Nanos = Nanos::SECOND;

/// The node-wide adaptive concurrency limit of one Service.
#[derive(Debug)]
pub struct AdaptiveLimit {
    limit: AtomicU32,
    in_flight: AtomicU32,
    /// When the limit should admit a request at the latest.
    next_admission: AtomicU64,
    /// The latency above which a response is slow. 0 before the first window.
    slow_latency: AtomicU64,
    /// When the limit was last lowered by much. Earlier requests say nothing about the new limit.
    lowered: AtomicU64,
    window_start: AtomicU64,
    /// The responses in the window. While it is negative, responses belong to an earlier limit.
    responses: AtomicI64,
    fast_responses: AtomicU64,
    latency_sum: AtomicU64,
    rejections: AtomicU64,
    /// The [`Controller`]. Only the shard that ends a window or a pause uses it.
    controller: [AtomicU64; 8],
}

impl Default for AdaptiveLimit {
    fn default() -> Self {
        Self {
            limit: UNLIMITED.into(),
            in_flight: 0.into(),
            next_admission: 0.into(),
            slow_latency: 0.into(),
            lowered: 0.into(),
            window_start: 0.into(),
            responses: (-1).into(), // the first response starts the first window
            fast_responses: 0.into(),
            latency_sum: 0.into(),
            rejections: 0.into(),
            controller: Default::default(),
        }
    }
}

impl AdaptiveLimit {
    /// The current limit. `None` while the Service keeps up.
    pub fn limit(&self) -> Option<u32> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit != UNLIMITED)
    }

    /// Admits a request if the limit allows. The caller must later call [`Self::leave`].
    pub fn enter(&self, now: Nanos) -> bool {
        let limit = self.limit.load(Relaxed);
        let one_more = |in_flight: u32| (in_flight < limit).then(|| in_flight + 1);
        let earlier = self.in_flight.fetch_update(Relaxed, Relaxed, one_more);
        if earlier.is_err() {
            self.rejections.fetch_add(1, Relaxed);
            self.end_stall(now);
        } else if limit != UNLIMITED {
            let due = self.next_admission.swap(self.stall_after(now).0, Relaxed);
            if earlier == Ok(0) && now.0 >= due {
                self.end_pause(now);
            }
        }
        earlier.is_ok()
    }

    /// Releases the place of an admitted request.
    pub fn leave(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Records a request that has ended without a good response. It counts only if it was slow: an
    /// overloaded Service may fail quickly, which must not look like health.
    pub fn note_failure(&self, latency: Nanos, now: Nanos) {
        if (1..latency.0).contains(&self.slow_latency.load(Relaxed)) {
            self.note_response(latency, now);
        }
    }

    /// Records the latency of a response, before its request leaves.
    pub fn note_response(&self, latency: Nanos, now: Nanos) {
        let is_stale = now.since(latency).0 < self.lowered.load(Relaxed);
        if is_stale && self.responses.load(Relaxed) >= 0 {
            return;
        }
        let responses = self.responses.fetch_add(1, Relaxed) + 1;
        if responses <= 0 {
            self.window_start.fetch_max(now.0, Relaxed);
            return;
        }
        let slow = self.slow_latency.load(Relaxed);
        self.latency_sum.fetch_add(latency.0, Relaxed);
        if latency.0 <= slow {
            self.fast_responses.fetch_add(1, Relaxed);
        }
        let start = self.window_start.load(Acquire);
        let duration = now.since(Nanos(start));
        let is_full = |(ms, min_responses): &(u64, i64)| {
            responses >= *min_responses && duration.0 >= (ms * Nanos::MILLISECOND.0).max(slow / 2)
        };
        let is_first_full = slow == 0 && responses >= FIRST_WINDOW;
        if (is_first_full || WINDOWS.iter().any(is_full))
            && self.window_start.compare_exchange(start, now.0, AcqRel, Relaxed).is_ok()
        {
            self.end_window(duration, now);
        }
    }

    /// A response that another shard adds meanwhile may count partly for the next window.
    fn end_window(&self, duration: Nanos, now: Nanos) {
        let responses = self.responses.swap(0, Relaxed).max(1).unsigned_abs();
        let in_flight = self.in_flight.load(Relaxed);
        let window = Window {
            end: now,
            duration,
            responses,
            fast: self.fast_responses.swap(0, Relaxed),
            latency: (self.latency_sum.swap(0, Relaxed) / responses).max(1) as f64,
            in_flight,
            limit: self.limit.load(Relaxed),
            rejections: self.rejections.swap(0, Relaxed),
        };
        let mut controller = self.load_controller();
        let limit = controller.update(&window);
        self.store_controller(controller);
        self.slow_latency.store(controller.slow_latency() as u64, Relaxed);
        let drain = 2.0 * f64::from(in_flight.saturating_sub(limit)) / window.throughput();
        self.next_admission.store(self.stall_after(now).after(Nanos(drain as u64)).0, Relaxed);
        self.limit.store(limit, Relaxed);
        if limit < in_flight - in_flight / 4 {
            self.lowered.store(now.0, Relaxed);
            self.responses.store(-i64::from(in_flight), Relaxed);
        }
    }

    fn load_controller(&self) -> Controller {
        Controller::from_words(self.controller.each_ref().map(|word| word.load(Relaxed)))
    }

    fn store_controller(&self, controller: Controller) {
        self.controller
            .iter()
            .zip(controller.to_words())
            .for_each(|(it, word)| it.store(word, Relaxed));
    }

    /// Lifts the limit after a time without requests. The window would take that for low throughput.
    fn end_pause(&self, now: Nanos) {
        self.window_start.store(now.0, Relaxed);
        self.responses.store(0, Relaxed);
        [&self.fast_responses, &self.latency_sum, &self.rejections]
            .iter()
            .for_each(|it| it.store(0, Relaxed));
        self.store_controller(self.load_controller().opened());
        self.limit.store(UNLIMITED, Relaxed);
    }

    fn stall_after(&self, now: Nanos) -> Nanos {
        now.after(STALL.max(Nanos(self.slow_latency.load(Relaxed))))
    }

    /// Makes room for a few requests if the limit has admitted none for longer than a queue needs to
    /// drain. The requests in flight may be waiting for something else, as long polls do.
    fn end_stall(&self, now: Nanos) {
        let (due, next) = (self.next_admission.load(Relaxed), self.stall_after(now));
        if now.0 >= due
            && self.next_admission.compare_exchange(due, next.0, Relaxed, Relaxed).is_ok()
        {
            self.limit.fetch_max(self.in_flight.load(Relaxed) + MIN_LIMIT, Relaxed);
        }
    }
}
