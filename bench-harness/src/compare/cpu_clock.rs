//! Reads another process's CPU time to the nanosecond.
//!
//! `/proc` either rounds it to 10 ms or omits threads that have exited. Unsafe because no library
//! wraps the system call.
#![allow(unsafe_code)]

use shards::time::Nanos;

/// CPU time of all past and present threads of a process, or `None` if it has exited.
pub(super) fn of_process(pid: u32) -> Option<Nanos> {
    let mut clock: libc::clockid_t = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `clock` is valid for writes during the call.
    let found = unsafe { libc::clock_getcpuclockid(pid.try_into().ok()?, &raw mut clock) };
    // SAFETY: `time` is valid for writes, and a stale clock ID only returns an error.
    let read = found == 0 && unsafe { libc::clock_gettime(clock, &raw mut time) } == 0;
    read.then(|| Nanos(time.tv_sec as u64 * Nanos::SECOND.0 + time.tv_nsec as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exited_threads_are_counted() {
        let pid = std::process::id();
        let before = of_process(pid).unwrap();
        let work = || {
            let mut spun = 0;
            while driver::clock::thread_cpu_time() < Nanos(20_000_000) {
                spun += 1;
            }
            spun
        };
        assert!(std::thread::spawn(work).join().unwrap() > 0);
        assert!(of_process(pid).unwrap().since(before) >= Nanos(20_000_000));
        assert_eq!(of_process(u32::MAX), None);
    }
}
