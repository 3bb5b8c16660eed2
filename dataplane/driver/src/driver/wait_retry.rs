//! Decides which errors of a driver's wait for events are retried, and for how long.

#![forbid(unsafe_code)]

use std::io;
use std::time::Duration;

use rustix::io::Errno;

/// Pause after a transient error, which gives the kernel time to reclaim memory.
const BACKOFF: Duration = Duration::from_millis(1);
/// Maximum consecutive transient errors, about 4 s. Clients get no reply meanwhile.
const MAX_FAILURES: u32 = 4_000;

/// Counts the consecutive transient errors of `epoll_pwait` or `io_uring_enter`.
#[derive(Default)]
pub(super) struct WaitRetry {
    failures: u32,
}

impl WaitRetry {
    /// Returns `Ok` if the event loop may continue after a wait with this result. Its next
    /// iteration then repeats the wait.
    #[inline]
    pub(super) fn check(&mut self, result: io::Result<usize>) -> io::Result<()> {
        match result {
            Err(error) => self.check_error(error),
            Ok(_) => {
                self.reset();
                Ok(())
            }
        }
    }

    /// Records that the driver has made progress.
    #[inline]
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }

    fn check_error(&mut self, error: io::Error) -> io::Result<()> {
        match Errno::from_io_error(&error) {
            Some(Errno::INTR | Errno::TIME) => self.reset(),
            Some(Errno::NOMEM | Errno::AGAIN | Errno::BUSY) if self.failures < MAX_FAILURES => {
                self.failures += 1;
                std::thread::sleep(BACKOFF);
            }
            _ => return Err(error),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_are_retried_until_they_last() {
        for errno in [Errno::NOMEM, Errno::AGAIN, Errno::BUSY] {
            let mut retry = WaitRetry { failures: MAX_FAILURES - 1 };
            assert!(retry.check(Err(errno.into())).is_ok());
            let error = retry.check(Err(errno.into())).unwrap_err();
            assert_eq!(Errno::from_io_error(&error), Some(errno));
        }
    }

    #[test]
    fn successes_timeouts_and_signals_restart_the_count() {
        for result in [Ok(0), Err(Errno::TIME.into()), Err(Errno::INTR.into())] {
            let mut retry = WaitRetry { failures: MAX_FAILURES };
            assert!(retry.check(result).is_ok());
            assert!(retry.check(Err(Errno::NOMEM.into())).is_ok());
        }
    }

    #[test]
    fn other_errors_are_not_retried() {
        for errno in [Errno::BADF, Errno::NOSYS, Errno::PERM, Errno::INVAL] {
            assert!(WaitRetry::default().check(Err(errno.into())).is_err());
        }
    }
}
