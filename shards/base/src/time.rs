//! Time types. Callers read the clocks and pass the time in, so that a simulator can supply its
//! own.

#![forbid(unsafe_code)]

/// A point on the shard's monotonic clock, or a duration, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Nanos(pub u64);

/// A Unix timestamp in milliseconds, as used for key expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixMs(pub u64);

/// The monotonic and wall clock times at the start of an event loop iteration. All commands of the
/// iteration see the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, for rate limits, timers and durations.
    pub mono: Nanos,
    /// Wall clock in microseconds since 1970.
    pub wall_us: u64,
}

impl Now {
    /// The wall clock in milliseconds.
    pub const fn unix_ms(self) -> UnixMs {
        UnixMs(self.wall_us / 1_000)
    }

    /// The wall clock in whole seconds.
    pub const fn unix_seconds(self) -> u64 {
        self.wall_us / 1_000_000
    }
}

impl Nanos {
    /// One second.
    pub const SECOND: Nanos = Nanos(1_000_000_000);
    /// One millisecond.
    pub const MILLISECOND: Nanos = Nanos(1_000_000);

    /// Adds a duration, saturating.
    pub const fn after(self, span: Nanos) -> Nanos {
        Nanos(self.0.saturating_add(span.0))
    }

    /// Time elapsed since `earlier`, saturating at 0.
    pub const fn since(self, earlier: Nanos) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }
}
