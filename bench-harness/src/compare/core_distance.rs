//! Measures the distance between two cores as the round trip time of a cache line.
//!
//! A hypervisor may move a virtual machine's cores. That changes the cost of all cross-core work,
//! including loopback, by up to a third, so results from before and after are not comparable.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use core_affinity::CoreId;
use shards::time::Nanos;

/// Number of round trips per timed batch.
const TRIPS: u32 = 100;
const BATCHES: usize = 200;
/// Time limit of the measurement, which is slow on a shared core.
const MAX_TIME: Duration = Duration::from_millis(500);
/// Value that tells the responding thread to stop.
const END: u32 = u32::MAX;

/// Measures the median round-trip time of a cache line between two cores.
pub(crate) fn round_trip(cores: [CoreId; 2]) -> Nanos {
    let (there, back) = (AtomicU32::new(0), AtomicU32::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            core_affinity::set_for_current(cores[1]);
            let mut seen = 0;
            while seen != END {
                let now = there.load(Ordering::Acquire);
                if now == seen {
                    std::hint::spin_loop();
                } else {
                    seen = now;
                    back.store(seen, Ordering::Release);
                }
            }
        });
        let leader = scope.spawn(|| {
            core_affinity::set_for_current(cores[0]);
            let (since, mut sent, mut times) = (Instant::now(), 0, Vec::with_capacity(BATCHES));
            while times.len() < BATCHES && (times.is_empty() || since.elapsed() < MAX_TIME) {
                let started = Instant::now();
                for _ in 0..TRIPS {
                    sent += 1;
                    there.store(sent, Ordering::Release);
                    while back.load(Ordering::Acquire) != sent {
                        std::hint::spin_loop();
                    }
                }
                times.push(started.elapsed().as_nanos() as u64 / u64::from(TRIPS));
            }
            there.store(END, Ordering::Release);
            times.sort_unstable();
            Nanos(times[times.len() / 2])
        });
        leader.join().unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_cores_have_a_distance() {
        let cores = core_affinity::get_core_ids().unwrap();
        // On a single core the threads alternate, which takes longer.
        assert!(round_trip([cores[0], cores[cores.len() - 1]]) > Nanos(0));
    }
}
