//! Derives the concurrency limit from one window of responses after another. Times are in seconds.
//!
//! ```text
//!        slower than idle             an overload           now and then
//! Open --------------------> Watching ------------> Probing <----------> Limiting
//!   ^-- fast again, or no queue --'                                         |
//!   '-------------------- the virtual queue has drained --------------------'
//! ```
//!
//! Latency alone cannot tell a queue from a Service that has become slower. A probe can: with fewer
//! requests in flight, only a queue gets shorter. All nodes probe at the same Unix times, since each
//! would otherwise take the others' queue for the idle latency.
//!
//! A limit near the number of workers rejects many requests below the capacity, too, so rejections
//! do not prove that the overload lasts. The *virtual queue* does: it is the queue that would exist
//! without the limit. Rejected requests join it, and the idle time of workers drains it.

use super::baseline::Baseline;
use super::episode::{Episode, Verdict};
use super::window::{Bounds, Window};

/// The lowest limit outside of probes.
pub(super) const MIN_LIMIT: f64 = 3.0;
/// The number of words that hold a [`Controller`].
pub(super) const WORDS: usize = 26;
/// The virtual queue holds at most this many seconds of work, so that it drains soon. Its further
/// room, in variances of one request, keeps it from draining by chance.
const VIRTUAL_QUEUE_TIME: f64 = 0.3;
const VIRTUAL_QUEUE_VARIANCES: f64 = 4.0;
/// The share of the throughput by which the virtual queue drains even without idle workers, whose
/// number is only an estimate.
const MIN_DRAIN: f64 = 0.1;
/// The time between probes, which is a multiple for very slow Services.
const PROBE_INTERVAL: f64 = 10.0;
/// The number of windows far above the target after which the idle latency is in doubt.
const MAX_MISSES: f64 = 3.0;
/// The factor by which one probe raises the idle latency, unless that has more than tripled.
const MAX_RISE: f64 = 1.5;
/// A latency above this multiple of the mean is an outlier.
const OUTLIER: f64 = 8.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Open,
    Watching,
    Limiting,
    Probing,
}

/// The state of the limit while there is one.
#[derive(Clone, Copy, Debug, Default)]
struct Control {
    /// The Service's recent throughput with a queue.
    capacity: f64,
    /// The length of the virtual queue.
    virtual_queue: f64,
    /// The end of the last probe.
    probed: f64,
    /// The number of windows in a row that were far above the target.
    misses: f64,
    /// The latency of the previous window of this probe; 0 in the first one.
    probe_latency: f64,
    /// The result of the last probe. 0 during one that other nodes do not join.
    measured: f64,
    /// The limit for the requests that are not parked.
    limit: f64,
}

/// The state of the limit of one Service, from one window to the next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Controller {
    pub(super) mode: Mode,
    baseline: Baseline,
    episode: Episode,
    control: Control,
    last_latency: f64,
}

impl Controller {
    fn fields(&mut self) -> impl Iterator<Item = &mut f64> {
        let Control { capacity, virtual_queue, probed, misses, probe_latency, measured, limit } =
            &mut self.control;
        let control = [capacity, virtual_queue, probed, misses, probe_latency, measured, limit];
        let learned = self.baseline.fields().into_iter().chain(self.episode.fields());
        learned.chain(control).chain([&mut self.last_latency])
    }

    /// Reads the result of [`Self::to_words`]. Zeros are a Service of which nothing is known.
    pub(super) fn from_words([mode, words @ ..]: [u64; WORDS]) -> Self {
        let mode = [Mode::Open, Mode::Watching, Mode::Limiting, Mode::Probing][mode as usize % 4];
        let mut controller = Self { mode, ..Self::default() };
        controller.fields().zip(words).for_each(|(field, word)| *field = f64::from_bits(word));
        controller
    }

    pub(super) fn to_words(mut self) -> [u64; WORDS] {
        let mut words = [self.mode as u64; WORDS];
        words[1..].iter_mut().zip(self.fields()).for_each(|(word, field)| *word = field.to_bits());
        words
    }

    /// How the responses of the next window are sorted.
    pub(super) fn bounds(&self) -> Bounds {
        let (idle, slow) = (self.baseline.idle, self.baseline.slow_latency());
        let outlier = (OUTLIER * idle.max(self.last_latency)).max(2.0 * slow);
        let has_queue = self.mode != Mode::Open;
        let nanos = |seconds: f64| (seconds * 1e9) as u64;
        Bounds { usual: (nanos(idle / 4.0), nanos(slow)), outlier: nanos(outlier), has_queue }
    }

    /// When the next probe begins, if Unix time is `clock_offset` ahead.
    pub(super) fn next_probe(&self, clock_offset: f64) -> Option<f64> {
        let interval = PROBE_INTERVAL * (self.baseline.idle / 0.6).max(1.0).log2().ceil().exp2();
        let earliest = self.control.probed + interval / 16.0 + clock_offset;
        let next = (earliest / interval).ceil() * interval - clock_offset;
        (self.mode == Mode::Limiting).then_some(next)
    }

    /// Takes the next window into account, and returns the new limit, if one is needed.
    pub(super) fn update(&mut self, window: &Window, limit: f64, clock_offset: f64) -> Option<f64> {
        self.control.limit = (limit - window.parked).max(0.0);
        if self.baseline.idle == 0.0 {
            self.baseline.idle = window.latency;
            self.last_latency = window.latency;
            return None;
        }
        // Where a queue begins, requests that avoid it would look like variability.
        let has_new_queue = self.mode == Mode::Open
            && window.latency > self.baseline.target_latency()
            && window.usual < window.responses / 2.0;
        let rise_squares = if has_new_queue { 0.0 } else { window.rise_squares };
        self.baseline.observe(&Window { rise_squares, ..*window });
        self.mode = match self.mode {
            Mode::Open | Mode::Watching => self.watch(window),
            Mode::Limiting => self.adjust(window, clock_offset),
            Mode::Probing => self.probe(window),
        };
        self.last_latency = window.latency;
        matches!(self.mode, Mode::Limiting | Mode::Probing)
            .then_some(self.control.limit + window.parked)
    }

    fn watch(&mut self, window: &Window) -> Mode {
        // The queue of a stall shows in the latency only later, but belongs to the episode.
        let latency = window.latency.max(window.stall() / 2.0);
        if latency <= self.baseline.slow_latency() - self.baseline.idle / 2.0 {
            self.baseline.follow(window);
            return Mode::Open;
        }
        if self.mode == Mode::Open {
            self.episode = Episode::new(window, self.baseline.in_flight);
        }
        match self.episode.judge(window, &self.baseline) {
            Verdict::Undecided => Mode::Watching,
            Verdict::NoQueue => {
                self.baseline.idle = self.baseline.idle.midpoint(window.latency);
                Mode::Open
            }
            Verdict::Overloaded => {
                self.control = Control { capacity: window.throughput(), ..Control::default() };
                self.control.virtual_queue = self.max_virtual_queue();
                self.begin_probe()
            }
        }
    }

    fn begin_probe(&mut self) -> Mode {
        (self.control.probe_latency, self.control.misses) = (0.0, 0.0);
        self.control.limit = self.probe_limit();
        Mode::Probing
    }

    fn probe_limit(&self) -> f64 {
        (self.control.capacity * self.baseline.idle / 2.0).max(1.0)
    }

    fn target_limit(&self) -> f64 {
        // The constant keeps a node's share although others aim at a somewhat higher latency.
        (self.control.capacity * self.baseline.target_latency() + 0.4).max(MIN_LIMIT)
    }

    /// Takes the idle latency from a probe, once that has no queue left.
    fn probe(&mut self, window: &Window) -> Mode {
        let (latency, idle) = (window.latency, self.baseline.idle);
        let previous = std::mem::replace(&mut self.control.probe_latency, latency);
        let is_confirmed = (0.8 * previous..1.5 * previous).contains(&latency);
        // The Service may still be working on requests that have timed out.
        if window.failures > window.responses / 2.0 {
            return Mode::Probing;
        }
        if latency > MAX_RISE * idle && !is_confirmed {
            // Only a latency that stays the same at another limit is no queue.
            let limit = match window.throughput() < self.control.capacity / 4.0 {
                true => self.control.capacity * latency / 2.0,
                false => self.control.limit / 2.0,
            };
            self.control.limit = limit.max(1.0);
            return Mode::Probing;
        }
        if latency < 0.6 * idle {
            // Even this limit may have left a queue.
            self.baseline.idle = latency;
            self.control.limit = self.probe_limit();
            return Mode::Probing;
        }
        // Other nodes may have caused the latency. So it only has to be well below the new target,
        // until a probe of all nodes confirms it.
        let measured = if is_confirmed { latency.min(previous) } else { idle.midpoint(latency) };
        self.baseline.idle = measured.min((MAX_RISE * idle).max(measured / 2.0));
        let earlier = std::mem::replace(&mut self.control.measured, measured);
        if earlier.min(measured) > self.baseline.idle && measured > 0.8 * earlier {
            self.baseline.idle = earlier.min(measured);
            self.baseline.min_idle = self.baseline.idle;
        }
        self.control.probed = window.end;
        self.control.capacity = self.control.capacity.max(window.throughput());
        self.control.limit = self.target_limit();
        Mode::Limiting
    }

    /// An upper estimate of the number of the Service's workers, while there is a limit.
    pub(super) fn workers(&self) -> f64 {
        (self.control.limit / 2.0).round().max(1.0)
    }

    fn max_virtual_queue(&self) -> f64 {
        VIRTUAL_QUEUE_TIME * self.control.capacity
            + VIRTUAL_QUEUE_VARIANCES * (2.0 + self.baseline.variability())
    }

    fn update_virtual_queue(&mut self, window: &Window) {
        // Random arrivals see the workers as they are on average.
        let offered = window.responses + window.rejections;
        let idle_share = window.idle_workers / self.workers() / offered;
        let unused = idle_share * offered.max(self.control.capacity * window.duration);
        let growth = window.rejections - unused - MIN_DRAIN * window.responses;
        self.control.virtual_queue =
            (self.control.virtual_queue + growth).min(self.max_virtual_queue());
    }

    /// Follows the throughput, lifts a limit that is no longer needed, or starts a probe.
    fn adjust(&mut self, window: &Window, clock_offset: f64) -> Mode {
        self.update_virtual_queue(window);
        if self.control.virtual_queue <= 0.0 {
            return Mode::Open;
        }
        let (target, control) = (self.baseline.target_latency(), &mut self.control);
        let is_slow = window.latency > self.baseline.slow_latency();
        // A probe that is due cuts the window short.
        let weight = if window.latency > 1.3 * target { 1.0 } else { 0.5 };
        let weight = weight * (window.responses / 6.0).min(1.0).powi(2);
        control.capacity += weight * (window.throughput() - control.capacity);
        control.misses = if window.latency > 1.5 * target { control.misses + 1.0 } else { 0.0 };
        let is_due = self.next_probe(clock_offset).is_some_and(|at| window.end >= at);
        if is_due && (is_slow || window.rejections > 0.0) {
            return self.begin_probe();
        }
        if self.control.misses >= MAX_MISSES {
            self.control.measured = 0.0;
            return self.begin_probe();
        }
        if is_due {
            self.control.probed = window.end;
        }
        // A few slow requests may fill the limit, and so lower the throughput.
        let step = if window.rejections > 0.0 { self.control.limit / 4.0 + 0.5 } else { 0.0 };
        let step = step * (window.duration / (2.0 * target)).min(1.0);
        let floor = if is_slow { 0.0 } else { self.control.limit + step };
        self.control.limit = self.target_limit().max(floor);
        Mode::Limiting
    }
}
