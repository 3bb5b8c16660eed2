//! Derives the concurrency limit from one window of responses after another.
//!
//! ```text
//!        slower than idle          a queue that lasts or grows    now and then
//! Open --------------------> Watching --------------------> Limiting <--------> Probing
//!   ^-- fast again, or no queue --'                            |
//!   '---------------- fast again for a second -----------------'
//! ```
//!
//! Latency alone cannot tell a queue from a Service that has become slower. A probe can: with fewer
//! requests in flight, only a queue gets shorter.

use base::time::Nanos;

/// The limit while the Service keeps up.
pub(super) const UNLIMITED: u32 = u32::MAX;
/// The lowest limit outside of probes.
pub(super) const MIN_LIMIT: u32 = 3;
/// The limit aims at this multiple of the idle latency.
const TARGET: f64 = 3.0;
/// A latency above this multiple of the idle latency is slow.
const SLOW: f64 = 2.0;
/// Nanoseconds of delay that are never slow, since scheduling alone causes them.
const TOLERANCE: f64 = 1e6;
/// How long a growing queue is tolerated.
const MIN_GROWTH_DURATION: Nanos = Nanos::SECOND;
/// How long a Service must be fast to lose its limit.
const MIN_FAST_DURATION: Nanos = Nanos::SECOND;
/// How long a queue that does not grow is tolerated. Chance causes those below the capacity, too.
const MIN_QUEUE_DURATION: Nanos = Nanos(3 * Nanos::SECOND.0);
/// The growth of a queue, in requests, that chance may cause.
const RANDOM_GROWTH: u64 = 50;
/// The minimum time between two series of probes.
const PROBE_INTERVAL: Nanos = Nanos(10 * Nanos::SECOND.0);
/// The number of windows above the target after which the idle latency is in doubt.
const MAX_MISSES: u64 = 4;
/// Nanoseconds in which the idle latency follows a gradual rise, and a gradual fall.
const RISE_TIME: f64 = 30e9;
const FALL_TIME: f64 = 3e9;

/// The responses of a period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) end: Nanos,
    pub(super) duration: Nanos,
    pub(super) responses: u64,
    /// The responses that were not slow.
    pub(super) fast: u64,
    /// The mean latency in nanoseconds.
    pub(super) latency: f64,
    /// The requests in flight at the end.
    pub(super) in_flight: u32,
    pub(super) limit: u32,
    pub(super) rejections: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Open,
    Watching,
    Limiting,
    Probing,
}

/// What is known about a Service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Controller {
    mode: Mode,
    /// The mean latency without a queue, in nanoseconds. 0 before the first window.
    idle: f64,
    /// When watching or probing has begun. While limiting, the end of the last slow window.
    since: Nanos,
    next_probe: Nanos,
    /// The requests that were in flight when watching began.
    first_in_flight: u64,
    /// The responses since then, and the fast ones among them.
    responses: u64,
    fast: u64,
    /// The number of windows in a row that were above the target.
    misses: u64,
}

impl Window {
    /// Responses per nanosecond.
    pub(super) fn throughput(&self) -> f64 {
        self.responses as f64 / self.duration.0.max(1) as f64
    }

    /// Whether most responses were fast. Unlike the mean, this ignores a few very slow requests.
    fn is_mostly_fast(&self) -> bool {
        self.fast > self.responses - self.responses / 4
    }
}

impl Controller {
    /// Reads the result of [`Self::to_words`]. Zeros are a Service of which nothing is known.
    pub(super) fn from_words(words: [u64; 8]) -> Self {
        let [mode, idle, since, next_probe, first_in_flight, responses, fast, misses] = words;
        let mode = [Mode::Open, Mode::Watching, Mode::Limiting, Mode::Probing][mode as usize % 4];
        let (idle, since, next_probe) = (f64::from_bits(idle), Nanos(since), Nanos(next_probe));
        Self { mode, idle, since, next_probe, first_in_flight, responses, fast, misses }
    }

    pub(super) fn to_words(self) -> [u64; 8] {
        let Self { mode, idle, since, next_probe, first_in_flight, responses, fast, misses } = self;
        [
            mode as u64,
            idle.to_bits(),
            since.0,
            next_probe.0,
            first_in_flight,
            responses,
            fast,
            misses,
        ]
    }

    /// The same Service without a queue.
    pub(super) fn opened(self) -> Self {
        Self { mode: Mode::Open, ..self }
    }

    /// The latency above which a response is slow.
    pub(super) fn slow_latency(&self) -> f64 {
        SLOW * self.idle + TOLERANCE
    }

    fn target_latency(&self) -> f64 {
        (TARGET * self.idle).max(self.slow_latency() + TOLERANCE)
    }

    /// Takes the next window into account, and returns the new limit.
    pub(super) fn update(&mut self, window: &Window) -> u32 {
        if self.idle == 0.0 {
            self.idle = window.latency;
        }
        let is_slow = window.latency > self.slow_latency();
        self.mode = match self.mode {
            Mode::Open | Mode::Watching if !is_slow => self.follow(window),
            Mode::Open => {
                (self.since, self.first_in_flight) = (window.end, window.in_flight.into());
                (self.responses, self.fast) = (0, 0);
                Mode::Watching
            }
            Mode::Watching => self.watch(window),
            Mode::Limiting => self.limit(window, is_slow && !window.is_mostly_fast()),
            Mode::Probing => self.probe(window),
        };
        let limit_for = |latency: f64| (window.throughput() * latency) as u32;
        match self.mode {
            Mode::Open | Mode::Watching => UNLIMITED,
            // A few slow requests may fill the limit, and so lower the throughput.
            Mode::Limiting if window.is_mostly_fast() => {
                let step = if window.rejections > 0 { window.limit / 4 + 1 } else { 0 };
                limit_for(self.target_latency()).max(window.limit.saturating_add(step))
            }
            Mode::Limiting => limit_for(self.target_latency()).max(MIN_LIMIT),
            Mode::Probing => limit_for(self.idle / 2.0).max(1),
        }
    }

    /// Lets the idle latency follow a Service that keeps up.
    fn follow(&mut self, window: &Window) -> Mode {
        let time = if window.latency > self.idle { RISE_TIME } else { FALL_TIME };
        self.idle += (window.latency - self.idle) * (window.duration.0 as f64 / time).min(0.5);
        Mode::Open
    }

    /// A queue delays every request, or keeps growing. More slow requests in the mix do neither.
    fn watch(&mut self, window: &Window) -> Mode {
        (self.responses, self.fast) = (self.responses + window.responses, self.fast + window.fast);
        let growth = u64::from(window.in_flight).saturating_sub(self.first_in_flight);
        let duration = window.end.since(self.since);
        let steep_growth =
            if duration >= MIN_GROWTH_DURATION { self.responses / 4 } else { 2 * self.responses };
        let is_growing =
            duration.0 >= MIN_GROWTH_DURATION.0 / 3 && growth > steep_growth + RANDOM_GROWTH;
        let is_lasting = duration >= MIN_QUEUE_DURATION;
        if is_lasting && !is_growing && self.fast > self.responses / 16 {
            self.idle += (window.latency - self.idle) / 2.0;
            Mode::Open
        } else if (is_growing || is_lasting) && window.latency > self.target_latency() {
            // The idle latency may have been measured with a queue, after a start under load.
            (self.since, self.misses) = (window.end, MAX_MISSES);
            Mode::Probing
        } else {
            Mode::Watching
        }
    }

    /// Lifts a limit that is no longer needed, or starts a probe.
    fn limit(&mut self, window: &Window, is_slow: bool) -> Mode {
        let is_miss = is_slow && window.latency > 1.1 * self.target_latency();
        self.misses = if is_miss { self.misses + 1 } else { 0 };
        if !is_slow && window.rejections <= window.responses / 8 {
            let min_duration = MIN_FAST_DURATION.after(Nanos((4.0 * self.slow_latency()) as u64));
            let is_over = window.end.since(self.since) >= min_duration;
            return if is_over { Mode::Open } else { Mode::Limiting };
        }
        self.since = window.end;
        if self.misses == MAX_MISSES {
            self.idle = window.latency; // lower limits have not helped
            return Mode::Probing;
        }
        if is_slow && window.rejections > window.responses / 16 && window.end >= self.next_probe {
            Mode::Probing
        } else {
            Mode::Limiting
        }
    }

    /// Takes the idle latency from a probe. If the old value was not in doubt, it keeps half its weight.
    fn probe(&mut self, window: &Window) -> Mode {
        // The slowest requests of the probe are still in flight. Little's law accounts for them,
        // but would also count a pause of the clients.
        let residence = f64::from(window.in_flight.saturating_sub(1)) / window.throughput();
        let latency = residence.clamp(window.latency, 8.0 * window.latency);
        let (ratio, previous) = (latency / self.idle, std::mem::replace(&mut self.idle, latency));
        if ratio < 0.75 {
            return Mode::Probing; // even this limit may have left a queue
        }
        if ratio < SLOW && self.misses < MAX_MISSES {
            self.idle = previous.midpoint(latency);
        }
        // Probes take at most a sixth of the time.
        let pause = PROBE_INTERVAL.max(Nanos(5 * window.end.since(self.since).0));
        (self.since, self.next_probe, self.misses) = (window.end, window.end.after(pause), 0);
        Mode::Limiting
    }
}
