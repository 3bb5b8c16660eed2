//! A lock-free, single-slot request/response exchange between a reader and a shard.
//!
//! ```text
//! empty --reader puts a box--> requested --shard fills it--> filled --reader takes--> empty
//! ```
//!
//! Unsafe because ownership of a box passes through an atomic pointer. In each state only one side
//! may access it.
#![allow(unsafe_code)]

use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};

/// A request slot through which another thread passes an empty `T` to a shard and gets it back
/// filled in. The shard neither allocates nor blocks.
#[derive(Debug)]
pub struct Mailbox<T: Send> {
    requested: AtomicPtr<T>,
    answered: AtomicPtr<T>,
    /// Whether a reader is using the mailbox. Readers wait for each other, and the shard never
    /// waits.
    reading: AtomicBool,
}

impl<T: Send> Default for Mailbox<T> {
    fn default() -> Self {
        Self {
            requested: AtomicPtr::new(ptr::null_mut()),
            answered: AtomicPtr::new(ptr::null_mut()),
            reading: AtomicBool::new(false),
        }
    }
}

impl<T: Send> Mailbox<T> {
    /// Asks the shard to fill in the empty value `form`, and returns the filled value. `nudge` must
    /// wake the shard. `pause` is called repeatedly while waiting; if it returns `false`, the
    /// result is `None`.
    pub fn ask(&self, form: Box<T>, nudge: impl Fn(), pause: impl Fn() -> bool) -> Option<Box<T>> {
        while self.reading.swap(true, Ordering::Acquire) {
            if !pause() {
                return None;
            }
        }
        let response = self.ask_alone(form, nudge, pause);
        self.reading.store(false, Ordering::Release);
        response
    }

    fn ask_alone(
        &self,
        form: Box<T>,
        nudge: impl Fn(),
        pause: impl Fn() -> bool,
    ) -> Option<Box<T>> {
        // Drop anything left by a reader that gave up.
        drop(self.take(&self.answered));
        drop(self.take(&self.requested));
        self.requested.store(Box::into_raw(form), Ordering::Release);
        nudge();
        loop {
            if let Some(form) = self.take(&self.answered) {
                return Some(form);
            }
            if !pause() {
                return None;
            }
        }
    }

    /// Calls `fill` on the value that a reader has left in the mailbox, and hands it back. Runs on
    /// the shard, and costs one atomic load if no reader is waiting.
    pub fn respond(&self, fill: impl FnOnce(&mut T)) {
        if self.requested.load(Ordering::Relaxed).is_null() {
            return;
        }
        if let Some(mut form) = self.take(&self.requested) {
            fill(&mut form);
            let old = self.answered.swap(Box::into_raw(form), Ordering::AcqRel);
            if !old.is_null() {
                // SAFETY: a pointer from Box::into_raw that the swap gave to us alone.
                drop(unsafe { Box::from_raw(old) });
            }
        }
    }

    fn take(&self, place: &AtomicPtr<T>) -> Option<Box<T>> {
        let form = place.swap(ptr::null_mut(), Ordering::AcqRel);
        // SAFETY: a non-null pointer here came from Box::into_raw, and the swap gave it to
        // us alone.
        (!form.is_null()).then(|| unsafe { Box::from_raw(form) })
    }
}

impl<T: Send> Drop for Mailbox<T> {
    fn drop(&mut self) {
        drop(self.take(&self.requested));
        drop(self.take(&self.answered));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    #[test]
    #[ignore = "ci: slow"]
    fn concurrent_readers_get_their_own_responses() {
        let mailbox: Arc<Mailbox<u64>> = Arc::default();
        let stop = Arc::new(AtomicBool::new(false));
        let shard = std::thread::spawn({
            let (mailbox, stop) = (mailbox.clone(), stop.clone());
            move || {
                while !stop.load(Ordering::Relaxed) {
                    mailbox.respond(|form| *form += 1);
                }
            }
        });
        let readers: Vec<_> = (0..3)
            .map(|n| {
                let mailbox = mailbox.clone();
                std::thread::spawn(move || {
                    for i in 0..2_000u64 {
                        let form = Box::new(n * 10_000 + i);
                        let pause = || {
                            std::thread::yield_now();
                            true
                        };
                        assert_eq!(*mailbox.ask(form, || (), pause).unwrap(), n * 10_000 + i + 1);
                    }
                })
            })
            .collect();
        readers.into_iter().for_each(|reader| reader.join().unwrap());
        stop.store(true, Ordering::Relaxed);
        shard.join().unwrap();
    }
}
