//! A flag that decides whether a sender must wake the receiving shard.
//!
//! This module neither sleeps nor wakes: the receiver sleeps in its driver, and the sender wakes it
//! through its `Waker`.
//!
//! ```text
//!   receiver (Parker)                     sender (Notifier)
//!   -------------------------------       -------------------------------
//!   parked := true                        push an item
//!   ===== fence =====                     ===== fence =====
//!   recheck every ring                    if parked, swap it to false
//!   all empty: sleep                      it was true: wake the receiver
//! ```
//!
//! Each side writes its own word, then reads the other's after a fence. Sequentially consistent
//! fences are totally ordered: if the receiver's comes first, the sender sees `parked`, and
//! otherwise the receiver sees the item. Without either fence, store buffering lets both reads
//! precede both writes. Without the recheck, an item pushed just before the flag is set would be
//! missed.
//!
//! The swap elects one of several concurrent senders, so each park costs at most one wake-up. The
//! receiver checks all its rings, whoever woke it. A spurious wake-up only ends the next sleep
//! early.
//!
//! The flag is changed only by swaps. Stores would suffice for the receiver, but loom then reports
//! lost wake-ups that hardware cannot produce. The cost is negligible next to a park's system call.

#![forbid(unsafe_code)]

use super::sync::{Arc, AtomicBool, Ordering, fence};

/// Creates the wake-up signal of a channel receiver: the receiver's [`Parker`], and a [`Notifier`]
/// that each sender clones.
#[must_use]
pub fn doorbell() -> (Parker, Notifier) {
    let bell = Arc::new(Bell { parked: AtomicBool::new(false) });
    (Parker(Arc::clone(&bell)), Notifier(bell))
}

/// The receiver's side of a wake-up signal, with which a shard announces that it is going to sleep.
#[derive(Debug)]
pub struct Parker(Arc<Bell>);

/// The sender's side of a wake-up signal, which tells a sender whether it must wake the receiving
/// shard.
#[derive(Clone, Debug)]
pub struct Notifier(Arc<Bell>);

/// The shared state of a receiver's wake-up signal. Aligned to two cache lines, against false
/// sharing with the adjacent-line prefetcher. Senders read it after every push, and it is written
/// twice per park.
#[derive(Debug)]
#[repr(align(128))]
struct Bell {
    parked: AtomicBool,
}

impl Parker {
    /// Announces that the receiver is about to sleep.
    ///
    /// It must then recheck all its rings, and call [`unpark`](Self::unpark) whether it slept or
    /// not.
    #[inline]
    pub fn prepare_to_park(&mut self) {
        self.0.parked.swap(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Whether a sender has ended the park. A receiver that stays parked while it does other work
    /// need not check its rings before that. The sender's wake-up makes the change visible.
    #[must_use]
    #[inline]
    pub fn is_notified(&self) -> bool {
        !self.0.parked.load(Ordering::Relaxed)
    }

    /// Announces that the receiver is awake. Returns `true` if, since
    /// [`prepare_to_park`](Self::prepare_to_park), a sender has taken on the duty of waking it.
    #[inline]
    pub fn unpark(&mut self) -> bool {
        !self.0.parked.swap(false, Ordering::Relaxed)
    }
}

impl Notifier {
    /// Whether the caller must wake the receiver. Call it after a push. Returns `true` at most once
    /// per park.
    #[must_use]
    #[inline]
    pub fn needs_wakeup(&self) -> bool {
        fence(Ordering::SeqCst);
        // Load before swapping, so that the cache line stays shared while the receiver is awake.
        self.0.parked.load(Ordering::Relaxed) && self.0.parked.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
#[cfg(loom)]
mod models;

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;
    use crate::channel::ring::ring;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    #[test]
    fn one_wakeup_per_park() {
        let (mut parker, notifier) = doorbell();
        let other = notifier.clone();
        assert!(!notifier.needs_wakeup(), "nobody sleeps");
        for _ in 0..2 {
            parker.prepare_to_park();
            assert!(notifier.needs_wakeup());
            assert!(!other.needs_wakeup(), "the bell is rung already");
            assert!(parker.unpark());
        }
        parker.prepare_to_park();
        assert!(!parker.unpark());
        assert!(!other.needs_wakeup(), "awake again without a bell");
    }

    /// Three threads push to a receiver that sleeps whenever its rings are empty.
    #[test]
    #[ignore = "ci: slow"]
    fn no_wakeup_is_lost_under_contention() {
        const BOXES: u64 = 5_000;
        const TIMEOUT: Duration = Duration::from_secs(20);
        let (mut parker, notifier) = doorbell();
        let bells = Arc::new(AtomicU64::new(0));
        let owner = std::thread::current();
        let mut receivers = Vec::new();
        let senders: Vec<_> = (0..3)
            .map(|_| {
                let (mut sender, receiver) = ring(2);
                receivers.push(receiver);
                let (notifier, bells, owner) = (notifier.clone(), bells.clone(), owner.clone());
                std::thread::spawn(move || {
                    for n in 0..BOXES {
                        let mut item = Box::new(n);
                        while let Err(back) = sender.push(item) {
                            item = back;
                            std::thread::yield_now();
                        }
                        if notifier.needs_wakeup() {
                            bells.fetch_add(1, Ordering::Relaxed);
                            owner.unpark();
                        }
                    }
                })
            })
            .collect();
        let (mut taken, mut parks) = (0, 0);
        while taken < 3 * BOXES {
            taken += receivers.iter_mut().filter_map(|receiver| receiver.pop()).count() as u64;
            parker.prepare_to_park();
            if receivers.iter().all(|receiver| receiver.is_empty()) && taken < 3 * BOXES {
                let since = Instant::now();
                std::thread::park_timeout(TIMEOUT);
                assert!(since.elapsed() < TIMEOUT, "boxes were to come, and nobody rang");
            }
            parks += 1;
            parker.unpark();
        }
        senders.into_iter().for_each(|sender| sender.join().unwrap());
        assert!(bells.load(Ordering::Relaxed) <= parks, "one bell a park at most");
    }
}
