//! The data path's only access to the clocks.
//!
//! Unsafe because rustix has no `getrusage`.
#![allow(unsafe_code)]

use base::time::{Nanos, Now};
use rustix::time::{ClockId, clock_gettime};

/// The monotonic clock.
#[inline]
pub fn monotonic() -> Nanos {
    let t = clock_gettime(ClockId::Monotonic);
    Nanos(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

/// CPU time of this thread. Unlike the other clocks, it needs a system call.
pub fn thread_cpu_time() -> Nanos {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    Nanos(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

/// What a thread has used since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThreadUsage {
    /// Its CPU time.
    pub cpu: Nanos,
    /// How often it has slept.
    pub voluntary_switches: u64,
    /// How often the scheduler has taken its core away.
    pub preemptions: u64,
    /// The size of the pages that it has touched for the first time. A huge page counts as a small one.
    pub touched_bytes: usize,
}

impl ThreadUsage {
    /// The usage between `earlier` and this reading.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            cpu: self.cpu.since(earlier.cpu),
            voluntary_switches: self.voluntary_switches.saturating_sub(earlier.voluntary_switches),
            preemptions: self.preemptions.saturating_sub(earlier.preemptions),
            touched_bytes: self.touched_bytes.saturating_sub(earlier.touched_bytes),
        }
    }
}

/// The usage of this thread, which needs two system calls. Where a sandbox forbids `getrusage`, the
/// counts are 0.
pub fn thread_usage() -> ThreadUsage {
    // SAFETY: `rusage` consists of integers, and the kernel writes only to this one.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage
    };

    ThreadUsage {
        cpu: thread_cpu_time(), // that of `getrusage` is up to a scheduler tick old
        voluntary_switches: usage.ru_nvcsw as u64,
        preemptions: usage.ru_nivcsw as u64,
        touched_bytes: usage.ru_minflt as usize * rustix::param::page_size(),
    }
}

/// The monotonic and the wall clock.
#[inline]
pub fn now() -> Now {
    let wall = clock_gettime(ClockId::Realtime);
    // A wall clock before 1970 counts as 1970.
    let seconds = u64::try_from(wall.tv_sec).unwrap_or(0);
    Now { mono: monotonic(), wall_us: seconds * 1_000_000 + wall.tv_nsec as u64 / 1_000 }
}

/// The time that all cores together have spent idle or in niced processes, if the kernel reports it.
pub fn machine_idle_time() -> Option<Nanos> {
    let mut line = [0; 128];
    let len = std::io::Read::read(&mut std::fs::File::open("/proc/stat").ok()?, &mut line).ok()?;
    let ticks = idle_ticks(str::from_utf8(&line[..len]).ok()?)?;
    Some(Nanos(ticks * (Nanos::SECOND.0 / rustix::param::clock_ticks_per_second())))
}

/// Adds the nice, idle and iowait columns of `/proc/stat`. Sandboxes such as gVisor report only zeros.
fn idle_ticks(stat: &str) -> Option<u64> {
    let column = |index| stat.split_ascii_whitespace().nth(index)?.parse::<u64>().ok();
    Some(column(2)? + column(4)? + column(5)?).filter(|ticks| *ticks > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_unknown_without_counts() {
        assert_eq!(idle_ticks("cpu  900 20 800 300 4 0 70 0 0 0\ncpu0 1"), Some(324));
        assert_eq!(idle_ticks("cpu  0 0 0 0 0 0 0 0 0 0"), None);
        assert_eq!(idle_ticks(""), None);
    }
}
