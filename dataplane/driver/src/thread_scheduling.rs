//! Requests short scheduler time slices for latency-sensitive threads.
//!
//! Priorities stay unchanged: such a thread runs sooner after a wake-up, but gets no more CPU time.
//! Unsafe because the system calls have no safe wrapper.
#![allow(unsafe_code)]

const SIZE: u32 = size_of::<libc::sched_attr>() as u32;

/// The length of a thread's time slices, in nanoseconds. New threads inherit it.
///
/// Since Linux 6.12 a thread preempts those with longer slices on wake-up, instead of waiting about
/// 3 ms on a busy core. Older kernels ignore it.
#[derive(Clone, Copy, Debug)]
pub enum TimeSlice {
    /// The kernel's default.
    Default = 0,
    /// The kernel's minimum, for threads that shards wait for.
    Shortest = 100_000,
    /// For a shard that competes with background threads.
    Short = 200_000,
}

/// Sets this thread's time slice.
pub fn set(slice: TimeSlice) {
    // An operator may have chosen another policy, where the field means something else.
    if let Some(mut attributes) =
        attributes().filter(|it| it.sched_policy == libc::SCHED_OTHER as u32)
    {
        attributes.sched_runtime = slice as u64;
        // SAFETY: the kernel only reads the structure. On failure nothing changes.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    }
}

/// This thread's scheduling attributes.
fn attributes() -> Option<libc::sched_attr> {
    let mut attributes = libc::sched_attr {
        size: SIZE,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel writes at most `SIZE` bytes there, and it is a plain structure of numbers.
    let known = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, SIZE, 0) };
    (known == 0).then_some(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_slice_changes() {
        let before = attributes().expect("sched_getattr");
        set(TimeSlice::Shortest);
        let now = attributes().expect("sched_getattr");
        assert_eq!((now.sched_policy, now.sched_nice), (before.sched_policy, before.sched_nice));
        // Older kernels have no per-thread time slices.
        assert!(
            [0, TimeSlice::Shortest as u64].contains(&now.sched_runtime),
            "{} ns",
            now.sched_runtime
        );
        let started = std::thread::spawn(|| {
            set(TimeSlice::Default);
            attributes().expect("sched_getattr")
        });
        let started = started.join().expect("a thread");
        assert_eq!(started.sched_runtime, before.sched_runtime, "the default is restored");
    }
}
