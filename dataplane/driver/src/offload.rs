//! Passes messages from the shards to the control and storage threads.
//!
//! Shards must not use the locking `flume` channels of those threads. So each shard has a ring, and
//! a bridge thread drains the rings into one channel. Messages that find a ring or the channel full
//! are dropped and counted.
//!
//! ```text
//! shard 0 --ring--+
//! shard 1 --ring--+--> bridge thread --flume--> consumer
//!     \--doorbell, only while the bridge sleeps
//! ```

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lock_free::channel::doorbell::{Notifier, Parker, doorbell};
use lock_free::channel::ring::{Receiver, Sender, ring};

use crate::driver::EventFd;

/// Capacity of the ring through which each shard passes messages to the background thread that
/// forwards them.
const MAX_QUEUED: usize = 256;

/// A shard's handle for sending messages to a background thread without blocking. Used only on the
/// shard's own thread.
pub struct OffloadSender<T> {
    ring: Sender<T>,
    notifier: Notifier,
    shared: Arc<Shared>,
}

/// The state shared by the senders and the receiver.
struct Shared {
    eventfd: EventFd,
    dropped: AtomicU64,
    closed: AtomicBool,
}

impl<T> std::fmt::Debug for OffloadSender<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OffloadSender")
    }
}

impl<T: Send> OffloadSender<T> {
    /// Sends a message, or drops and counts it if the ring is full.
    pub fn send(&mut self, message: T) {
        if self.ring.push(Box::new(message)).is_err() {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if self.notifier.needs_wakeup() {
            self.shared.eventfd.ring();
        }
    }
}

/// Stops the receiver once it has forwarded all messages.
#[derive(Clone)]
pub struct CloseHandle(Arc<Shared>);

impl CloseHandle {
    /// Signals that the shards have stopped.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
        self.0.eventfd.ring();
    }
}

/// Drains the shards' rings on a dedicated thread.
pub struct OffloadReceiver<T> {
    rings: Vec<Receiver<T>>,
    parker: Parker,
    shared: Arc<Shared>,
}

/// Creates one sender per shard, their receiver, and the handle that stops it.
///
/// # Errors
/// If no eventfd can be created.
pub fn channels<T: Send>(
    shards: usize,
) -> io::Result<(Vec<OffloadSender<T>>, OffloadReceiver<T>, CloseHandle)> {
    let (parker, notifier) = doorbell();
    let shared = Arc::new(Shared {
        eventfd: EventFd::new()?,
        dropped: AtomicU64::new(0),
        closed: AtomicBool::new(false),
    });
    let (senders, rings) = (0..shards)
        .map(|_| {
            let (to, from) = ring(MAX_QUEUED);
            (OffloadSender { ring: to, notifier: notifier.clone(), shared: shared.clone() }, from)
        })
        .unzip();
    Ok((senders, OffloadReceiver { rings, parker, shared: shared.clone() }, CloseHandle(shared)))
}

impl<T: Send> OffloadReceiver<T> {
    /// Forwards messages until closed. `dropped` builds a message that reports the number of lost
    /// ones.
    pub fn run(mut self, to: &flume::Sender<T>, dropped: impl Fn(u64) -> T) {
        loop {
            // Read the flag first, so that all messages sent before the close are drained below.
            let closed = self.shared.closed.load(Ordering::Acquire);
            self.forward(to);
            let lost = self.shared.dropped.swap(0, Ordering::Relaxed);
            if lost > 0 && to.try_send(dropped(lost)).is_err() {
                self.shared.dropped.fetch_add(lost, Ordering::Relaxed);
            }
            if closed {
                return;
            }
            self.parker.prepare_to_park();
            let quiet = self.rings.iter().all(Receiver::is_empty);
            if quiet && !self.shared.closed.load(Ordering::Acquire) {
                self.shared.eventfd.wait();
            }
            self.parker.unpark();
            self.shared.eventfd.clear();
        }
    }

    fn forward(&mut self, to: &flume::Sender<T>) {
        for ring in &mut self.rings {
            while let Some(message) = ring.pop() {
                if to.try_send(*message).is_err() {
                    self.shared.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// All messages from two shards arrive, in order per shard, whether or not the receiver slept.
    #[test]
    fn messages_arrive_in_order() {
        const NOTES_EACH: u64 = 20_000;
        let (senders, bridge, closer) = channels(2).unwrap();
        let (to, from) = flume::unbounded();
        let passing = std::thread::spawn(move || bridge.run(&to, |lost| (u64::MAX, lost)));
        let shards: Vec<_> = senders
            .into_iter()
            .zip(0..)
            .map(|(mut sender, shard)| {
                std::thread::spawn(move || {
                    for n in 0..NOTES_EACH {
                        sender.send((shard, n));
                        if n % 64 == 0 {
                            std::thread::sleep(Duration::from_micros(50)); // the receiver sleeps
                        }
                    }
                })
            })
            .collect();
        shards.into_iter().for_each(|shard| shard.join().unwrap());
        closer.close();
        passing.join().unwrap();
        let (mut next, mut came, mut lost) = ([0; 2], 0, 0);
        for (shard, n) in from.drain() {
            if shard == u64::MAX {
                lost += n;
                continue;
            }
            assert!(n >= next[shard as usize], "in order");
            next[shard as usize] = n + 1;
            came += 1;
        }
        assert_eq!(came + lost, 2 * NOTES_EACH, "what did not come is counted");
        assert!(came >= MAX_QUEUED as u64, "a ring full at least: {came}");
    }

    #[test]
    fn overflow_is_dropped_and_counted() {
        let (mut senders, bridge, closer) = channels(1).unwrap();
        let (to, from) = flume::bounded(MAX_QUEUED + 1);
        for n in 0..MAX_QUEUED as u64 + 10 {
            senders[0].send(n);
        }
        closer.close();
        bridge.run(&to, |lost| 1_000 + lost);
        let mut expected: Vec<u64> = (0..MAX_QUEUED as u64).collect();
        expected.push(1_010);
        assert_eq!(from.drain().collect::<Vec<_>>(), expected);
    }
}
