//! Wakes other shards with `MSG_RING`, which is submitted with the next kernel entry and needs no
//! extra system call.
//!
//! If the kernel rejects it, the eventfd is used from then on.

#![forbid(unsafe_code)]

use io_uring::{opcode, squeue, types};

use super::super::Waker;

/// The state of ring-to-ring wake-ups.
#[derive(Default)]
pub(super) struct MsgRing {
    /// The descriptors of the io_uring instances woken with `MSG_RING` so far, each with its waker
    /// for the eventfd fallback. Entries are never removed.
    notified: Vec<(i32, Waker)>,
    refused: bool,
}

impl MsgRing {
    /// Builds a `MSG_RING` request that wakes another shard, and returns it with that shard's index
    /// in `notified`. If `MSG_RING` is unavailable, signals the eventfd instead and returns `None`.
    /// `token` is the user data of the completion that the other shard receives.
    pub(super) fn ring(&mut self, waker: &Waker, token: u64) -> Option<(squeue::Entry, u32)> {
        let Some(ring) = waker.ring().filter(|_| !self.refused) else {
            waker.wake();
            return None;
        };
        let number =
            self.notified.iter().position(|(known, _)| *known == ring).unwrap_or_else(|| {
                self.notified.push((ring, waker.clone()));
                self.notified.len() - 1
            });
        let entry = opcode::MsgRingData::new(types::Fd(ring), 0, token, None).build();
        Some((entry.flags(squeue::Flags::SKIP_SUCCESS), number as u32))
    }

    /// Switches to eventfd wake-ups after the kernel has rejected a `MSG_RING` request.
    pub(super) fn refused(&mut self, number: u32) {
        self.refused = true;
        if let Some((_, waker)) = self.notified.get(number as usize) {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use super::super::super::waker::EventFd;
    use super::super::super::{Driver, Event, Wait};
    use super::super::Uring;
    use crate::driver::test_support::has_uring;

    /// A generous timeout, so that a failing test does not hang.
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn woken_within_timeout(driver: &mut Uring) -> bool {
        let (mut events, since) = (Vec::new(), Instant::now());
        while since.elapsed() < TIMEOUT {
            driver.turn(Wait::AtMost(TIMEOUT.as_nanos() as u64), &mut events).unwrap();
            if events.iter().any(|event| matches!(event, Event::Woken)) {
                return true;
            }
        }
        false
    }

    #[test]
    fn a_sleeping_ring_is_woken_by_a_message_and_not_by_its_eventfd() {
        if !has_uring() {
            return;
        }
        let (started, start) = mpsc::channel();
        let parker = std::thread::spawn(move || {
            let mut driver = Uring::new().unwrap();
            started.send((driver.waker(), driver.waker.clone())).unwrap();
            let woken = woken_within_timeout(&mut driver);
            (woken, driver.wake_armed)
        });
        let (waker, eventfd) = start.recv().unwrap();
        let mut driver = Uring::new().unwrap();
        driver.wake(&waker);
        driver.submit().unwrap();
        assert_eq!(parker.join().unwrap(), (true, true));
        assert!(!eventfd.is_rung(), "the message was enough");
        driver.turn(Wait::Poll, &mut Vec::new()).unwrap();
        assert!(!driver.msg_ring.refused);
    }

    #[test]
    fn falls_back_to_the_eventfd_if_the_kernel_refuses() {
        if !has_uring() {
            return;
        }
        let eventfd = EventFd::new().unwrap();
        let no_ring = eventfd.fd().as_raw_fd();
        let mut driver = Uring::new().unwrap();
        driver.wake(&eventfd.waker(Some(no_ring)));
        assert!(!eventfd.is_rung());
        driver.turn(Wait::AtMost(TIMEOUT.as_nanos() as u64), &mut Vec::new()).unwrap();
        assert!(eventfd.is_rung());
        eventfd.clear();
        driver.wake(&eventfd.waker(Some(no_ring)));
        assert!(eventfd.is_rung(), "it is not tried again");
    }
}
