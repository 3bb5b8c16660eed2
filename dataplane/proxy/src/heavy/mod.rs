//! The proxy's heavy work, which shares one quota of time in each turn.
//!
//! A turn does its light work completely. Heavy work also runs at once while the turn is still
//! short and nothing waits. Otherwise it joins a [`Lane`], and the lanes take turns until the quota
//! is used up. So one kind of work delays another by one step at a time, however much of it waits.

#![forbid(unsafe_code)]

pub(crate) mod cost;
mod sends;
mod visit;

use std::collections::VecDeque;

use base::quota::{self, Quota};
use base::time::Nanos;
use driver::{ConnKey, Driver};

pub(crate) use visit::Visit;

use crate::exchange::{ExchangeId, Wakeup};
use crate::{Capacity, Context, HttpProxy, h3, resuming};

/// Most light work that lengthens the quota. More is usually preemption.
const MAX_LIGHT_WORK: Nanos = Nanos(3 * Nanos::MILLISECOND.0);
/// Light work lengthens the quota only up to this multiple of its estimates, which omit responses
/// and the kernel.
const MAX_TIME_PER_ESTIMATE: u64 = 50;

/// A kind of heavy work.
#[derive(Clone, Copy, Debug)]
enum Lane {
    /// The queue of [`Task`]s.
    Connections,
    /// Body streams with little or nothing to encode.
    Bodies,
    /// Body streams with much to encode.
    Encoders,
    /// Lua scripts that have used up a time slice.
    Scripts,
    /// New QUIC clients.
    Handshakes,
}

const LANES: [Lane; 5] =
    [Lane::Connections, Lane::Bodies, Lane::Encoders, Lane::Scripts, Lane::Handshakes];

/// The heavy work of one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Task {
    /// Continues the pipelined requests of an HTTP/1 client.
    Pipeline(ConnKey),
    /// Continues the deferred input of an HTTP/2 client.
    Frames(ConnKey),
    /// Sends long output.
    Send(ConnKey),
    /// Serves an HTTP/3 client with more requests or datagrams. It counts as active until then.
    Quic(ConnKey),
}

/// The heavy work that has no other queue.
#[derive(Debug, Default)]
pub(crate) struct HeavyQueue {
    /// A connection has at most one task of each kind.
    tasks: VecDeque<Task>,
    /// The exchanges whose backend may deliver its next piece of a long body, and that piece's size.
    receives: VecDeque<(ExchangeId, usize)>,
    /// The position in [`LANES`] of the lane that takes the next step.
    next_lane: usize,
    /// Estimated time of the long sends that the driver has not submitted yet.
    unsubmitted_ns: u64,
    /// Whether the last turn had more heavy work than its quota allowed.
    is_backlogged: bool,
}

impl HeavyQueue {
    pub(crate) fn push(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    /// Whether a connection's heavy work must become a [`Task`], instead of running at once.
    #[inline]
    pub(crate) fn must_defer(&self) -> bool {
        !self.tasks.is_empty() || quota::is_used_up()
    }

    /// Queues a paused backend for its next receive of up to `max_bytes`.
    pub(crate) fn push_receive(&mut self, id: ExchangeId, max_bytes: usize) {
        if self.receives.back().is_none_or(|(last, _)| *last != id) {
            self.receives.push_back((id, max_bytes));
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.receives.is_empty()
    }
}

impl HttpProxy {
    /// Runs heavy work until the quota is used up, and at least one step of it.
    #[inline]
    pub(crate) fn run_heavy_work<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        capacity: Capacity<'_>,
    ) {
        if self.has_heavy_work() {
            self.run_lanes(cx, capacity);
        }
    }

    #[inline]
    pub(crate) fn has_heavy_work(&self) -> bool {
        !self.heavy.is_empty()
            || self.streams.has_ready()
            || self.filters.paused_scripts() > 0
            || self.h3.waiting_clients() > 0
    }

    #[inline(never)]
    fn run_lanes<D: Driver>(&mut self, cx: &mut Context<'_, D>, capacity: Capacity<'_>) {
        let explained = Nanos(quota::spent().0.saturating_mul(MAX_TIME_PER_ESTIMATE));
        let elapsed = cx.driver.monotonic().since(cx.now.mono);
        let light_work = elapsed.min(explained).min(MAX_LIGHT_WORK);

        // This costs a system call, which pays only before a whole quota of work.
        if self.heavy.is_backlogged {
            self.flush_light_output(cx);
        }

        quota::begin_part(light_work);
        self.admit_receives(cx, light_work);

        // Work that is queued again waits for the next turn, so that its output leaves first.
        let mut steps = LANES.map(|lane| self.lane_len(lane));
        let mut total: usize = steps.iter().sum();

        while total > 0 && !quota::is_used_up() {
            let index = self.heavy.next_lane;
            self.heavy.next_lane = (index + 1) % LANES.len();

            if steps[index] > 0 {
                steps[index] -= 1;
                total -= 1;
                self.step_lane(cx, capacity, LANES[index]);
                quota::spend(cost::STEP_NS);
            }
        }

        let has_work_left = quota::is_used_up() && self.has_heavy_work();
        self.heavy.is_backlogged = has_work_left || !self.heavy.receives.is_empty();
    }

    fn lane_len(&self, lane: Lane) -> usize {
        match lane {
            Lane::Connections => self.heavy.tasks.len(),
            Lane::Bodies => self.streams.queue.ready_len(),
            Lane::Encoders => self.streams.queue.encoding_len(),
            Lane::Scripts => self.filters.paused_scripts(),
            Lane::Handshakes => self.h3.waiting_clients(),
        }
    }

    fn step_lane<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        capacity: Capacity<'_>,
        lane: Lane,
    ) {
        match lane {
            Lane::Connections => match self.heavy.tasks.pop_front() {
                Some(Task::Pipeline(key)) => self.resume_h1_client(cx, key),
                Some(Task::Frames(key)) => self.read_deferred_frames(cx, key),
                Some(Task::Send(key)) => self.send_deferred(cx, key),
                Some(Task::Quic(key)) => h3::Clients::of(self).serve_and_flush(cx, key),
                None => {}
            },
            Lane::Bodies => {
                if let Some(id) = self.streams.queue.next_ready() {
                    self.advance_stream(cx, id);
                }
            }
            Lane::Encoders => {
                if let Some(id) = self.streams.queue.next_encoding() {
                    self.advance_encoder(cx, id);
                }
            }
            Lane::Scripts => {
                if let Some(id) = self.filters.next_paused_script() {
                    resuming::wake(self, cx, id, Wakeup::Script);
                }
            }
            Lane::Handshakes => {
                if let Some(key) = h3::Acceptor::of(self).accept_next(cx, capacity) {
                    h3::Clients::of(self).serve_one(cx, key);
                }
            }
        }
    }

    /// Lets backends deliver as many pieces of long bodies as one quota can forward. Each piece is
    /// encrypted and sent as it arrives, while it is in the CPU cache. That happens in the next turn,
    /// so only an estimate can limit it.
    fn admit_receives<D: Driver>(&mut self, cx: &mut Context<'_, D>, light_work: Nanos) {
        let mut left_ns = Quota::DEFAULT_TIME.0.max(light_work.0 / 3);

        while left_ns > 0
            && let Some((id, max_bytes)) = self.heavy.receives.pop_front()
        {
            left_ns = left_ns.saturating_sub(cost::of_forwarding(max_bytes));
            self.resume_backend(cx, id, 0);
        }
    }
}
