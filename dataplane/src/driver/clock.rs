//! The data path's only access to the clocks.

#![forbid(unsafe_code)]

use rustix::time::{ClockId, clock_gettime};
use shards::time::{Nanos, Now};

/// The monotonic clock.
pub fn monotonic() -> Nanos {
    let t = clock_gettime(ClockId::Monotonic);
    Nanos(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

/// CPU time of this thread. Unlike the other clocks, it needs a system call.
pub fn thread_cpu_time() -> Nanos {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    Nanos(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

/// The monotonic and the wall clock.
pub fn now() -> Now {
    let wall = clock_gettime(ClockId::Realtime);
    // A wall clock before 1970 counts as 1970.
    let seconds = u64::try_from(wall.tv_sec).unwrap_or(0);
    Now { mono: monotonic(), wall_us: seconds * 1_000_000 + wall.tv_nsec as u64 / 1_000 }
}
