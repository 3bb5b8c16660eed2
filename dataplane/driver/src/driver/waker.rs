//! Wakes a sleeping shard from another thread, through an eventfd, or a flag in the simulator.

#![forbid(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// A cloneable handle that wakes one driver.
#[derive(Clone, Debug)]
pub struct Waker(Target);

#[derive(Clone, Debug)]
enum Target {
    Kernel {
        eventfd: EventFd,
        /// The descriptor of the driver's io_uring, if it has one. Open as long as its shard runs.
        ring: Option<i32>,
    },
    Simulated(Arc<AtomicBool>),
}

impl Waker {
    /// Wakes the driver, or prevents its next sleep. May be called from any thread.
    pub fn wake(&self) {
        match &self.0 {
            Target::Kernel { eventfd, .. } => eventfd.ring(),
            Target::Simulated(flag) => flag.store(true, Ordering::Release),
        }
    }

    /// The descriptor of the driver's io_uring, as the target of a `MSG_RING` wake-up.
    pub(super) fn ring(&self) -> Option<i32> {
        match &self.0 {
            Target::Kernel { ring, .. } => *ring,
            Target::Simulated(_) => None,
        }
    }

    /// A waker that sets `flag`, for the simulated driver.
    pub fn simulated(flag: Arc<AtomicBool>) -> Self {
        Self(Target::Simulated(flag))
    }
}

/// An eventfd that wakes a thread waiting in the kernel.
#[derive(Clone, Debug)]
pub struct EventFd(Arc<OwnedFd>);

impl AsRawFd for EventFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl EventFd {
    /// Creates a non-blocking eventfd.
    pub fn new() -> io::Result<Self> {
        let fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self(Arc::new(fd)))
    }

    /// Wakes the thread that waits for this eventfd.
    pub fn ring(&self) {
        // EAGAIN means that the counter is full, so a wake-up is already pending.
        let _ = rustix::io::write(&*self.0, &1u64.to_ne_bytes());
    }

    /// Sleeps until the eventfd is signalled.
    pub fn wait(&self) {
        let mut fds = [PollFd::new(&*self.0, PollFlags::IN)];
        // An interruption is a wake-up like any other.
        let _ = poll(&mut fds, None);
    }

    /// Sleeps until the eventfd is signalled or the timeout expires.
    pub fn wait_for(&self, timeout: Duration) {
        let mut fds = [PollFd::new(&*self.0, PollFlags::IN)];
        let timeout = Timespec::try_from(timeout).ok();
        // An interruption is a wake-up like any other.
        let _ = poll(&mut fds, timeout.as_ref());
    }

    /// Resets the eventfd. Called by the woken thread.
    pub fn clear(&self) {
        let mut count = [0u8; 8];
        let _ = rustix::io::read(&*self.0, &mut count[..]);
    }

    #[cfg(test)]
    pub(super) fn is_rung(&self) -> bool {
        let mut fds = [PollFd::new(&*self.0, PollFlags::IN)];
        let none = rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut fds, Some(&none)).is_ok_and(|ready| ready == 1)
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// A waker that rings this eventfd. `ring` is the descriptor of the owner's io_uring, if it has one.
    pub fn waker(&self, ring: Option<i32>) -> Waker {
        Waker(Target::Kernel { eventfd: self.clone(), ring })
    }
}
