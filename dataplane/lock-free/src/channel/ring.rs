//! A bounded single-producer, single-consumer queue of boxes.
//!
//! It never blocks or allocates: `push` returns the box if the ring is full, and a receiver that
//! sleeps uses a [`doorbell`](super::doorbell).
//!
//! The design is FastForward (Giacomoni, Moseley, Vachharajani, PPoPP 2008). A null slot is free,
//! so there is no shared head or tail, and each side keeps its index private.
//!
//! ```text
//!   a slot:   null --push, by the sender only--> box --pop, by the receiver only--> null
//!
//!   slots     [ null | box | box | null | null ]
//!                      ^           ^
//!               receiver.next   sender.next       meet when the ring is empty or full
//! ```
//!
//! Only the slot's cache line moves between cores. Eight slots share a line, so a nearly empty ring
//! costs one miss per box, no more than reading the box does. Boxes are large batches, so slots are
//! not padded.
//!
//! Unsafe because ownership of a box passes through an atomic pointer. In each state of a slot,
//! only one side may change it.
#![allow(unsafe_code)]

use std::ptr;

use super::sync::{Arc, AtomicPtr, Ordering};

/// Creates a ring with room for `capacity` boxes.
///
/// # Panics
/// If `capacity` is zero.
pub fn ring<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    assert!(capacity > 0, "a ring holds at least one box");
    let slots = (0..capacity).map(|_| AtomicPtr::new(ptr::null_mut())).collect();
    let slots = Arc::new(Slots(slots));
    (Sender { slots: Arc::clone(&slots), next: 0 }, Receiver { slots, next: 0 })
}

/// The producing end of a single-producer, single-consumer ring buffer.
pub struct Sender<T> {
    slots: Arc<Slots<T>>,
    /// Index of the next slot to fill.
    next: usize,
}

/// The consuming end of a single-producer, single-consumer ring buffer.
pub struct Receiver<T> {
    slots: Arc<Slots<T>>,
    /// Index of the next slot to read.
    next: usize,
}

/// The slots of a ring. Non-null pointers come from `Box::into_raw` and are owned by their slot.
/// `AtomicPtr` is `Send` for any `T`, so [`ring`], the only constructor, requires `T: Send`.
struct Slots<T>(Box<[AtomicPtr<T>]>);

impl<T> Sender<T> {
    /// Appends a box to the ring.
    ///
    /// The receiver sees all of the caller's earlier writes. It may be asleep: see
    /// [`doorbell`](super::doorbell).
    ///
    /// # Errors
    /// Returns the box if the ring is full.
    pub fn push(&mut self, item: Box<T>) -> Result<(), Box<T>> {
        let slot = &self.slots.0[self.next];
        // Relaxed suffices: nothing that the receiver did before storing null is relied on, and
        // only this side changes a null slot.
        if !slot.load(Ordering::Relaxed).is_null() {
            return Err(item);
        }
        slot.store(Box::into_raw(item), Ordering::Release);
        self.next = self.slots.after(self.next);
        Ok(())
    }

    /// Whether `push` would fail.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.slots.0[self.next].load(Ordering::Relaxed).is_null()
    }
}

impl<T> Receiver<T> {
    /// Takes the oldest item from the ring buffer.
    pub fn pop(&mut self) -> Option<Box<T>> {
        let slot = &self.slots.0[self.next];
        let item = slot.load(Ordering::Acquire);
        if item.is_null() {
            return None;
        }
        slot.store(ptr::null_mut(), Ordering::Relaxed);
        self.next = self.slots.after(self.next);
        // SAFETY: a non-null slot holds a pointer from Box::into_raw. The acquire load makes its
        // contents visible, and only this side takes from slots.
        Some(unsafe { Box::from_raw(item) })
    }

    /// Whether `pop` would return `None`. One load, which hits this core's cache until the sender
    /// pushes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.0[self.next].load(Ordering::Relaxed).is_null()
    }
}

impl<T> Slots<T> {
    fn after(&self, place: usize) -> usize {
        if place + 1 == self.0.len() { 0 } else { place + 1 }
    }
}

impl<T> Drop for Slots<T> {
    fn drop(&mut self) {
        for slot in &self.0 {
            let item = slot.load(Ordering::Relaxed);
            if !item.is_null() {
                // SAFETY: came from Box::into_raw, and both ends are gone.
                drop(unsafe { Box::from_raw(item) });
            }
        }
    }
}

#[cfg(test)]
#[cfg(loom)]
mod models;

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::VecDeque;

    #[test]
    fn a_full_ring_returns_the_item() {
        let (mut sender, mut receiver) = ring(2);
        assert!(receiver.is_empty());
        sender.push(Box::new(1)).unwrap();
        sender.push(Box::new(2)).unwrap();
        assert_eq!(sender.push(Box::new(3)), Err(Box::new(3)));
        assert_eq!(receiver.pop(), Some(Box::new(1)));
        sender.push(Box::new(3)).unwrap();
        assert_eq!(receiver.pop(), Some(Box::new(2)));
        assert!(!receiver.is_empty());
        assert_eq!(receiver.pop(), Some(Box::new(3)));
        assert_eq!(receiver.pop(), None);
    }

    #[test]
    fn queued_items_are_dropped_with_the_last_end() {
        for sender_first in [true, false] {
            let held = std::sync::Arc::new(());
            let (mut sender, mut receiver) = ring(3);
            for _ in 0..4 {
                let _ = sender.push(Box::new(held.clone()));
            }
            drop(receiver.pop());
            assert_eq!(std::sync::Arc::strong_count(&held), 3);
            if sender_first {
                drop(sender);
                assert_eq!(receiver.pop().map(|_| ()), Some(()), "what was sent can be had");
                drop(receiver);
            } else {
                drop(receiver);
                drop(sender);
            }
            assert_eq!(std::sync::Arc::strong_count(&held), 1);
        }
    }

    #[test]
    #[should_panic(expected = "at least one box")]
    fn zero_capacity_panics() {
        let _ = ring::<u8>(0);
    }

    proptest! {
        /// The ring matches a `VecDeque` model for any order of calls.
        #[test]
        fn behaves_as_a_bounded_queue(
            capacity in 1..5usize,
            pushes in prop::collection::vec(prop::bool::ANY, 0..60),
        ) {
            let (mut sender, mut receiver) = ring(capacity);
            let mut queue = VecDeque::new();
            for (n, push) in pushes.into_iter().enumerate() {
                if push {
                    let taken = sender.push(Box::new(n)).is_ok();
                    prop_assert_eq!(taken, queue.len() < capacity);
                    if taken {
                        queue.push_back(n);
                    }
                } else {
                    prop_assert_eq!(receiver.pop().map(|item| *item), queue.pop_front());
                }
                prop_assert_eq!(receiver.is_empty(), queue.is_empty());
            }
        }
    }

    #[test]
    fn two_threads_keep_the_order() {
        const ITEMS: u64 = 20_000;
        let (mut sender, mut receiver) = ring(3);
        let sending = std::thread::spawn(move || {
            for n in 0..ITEMS {
                let mut item = Box::new([n, !n]);
                while let Err(back) = sender.push(item) {
                    item = back;
                    std::thread::yield_now();
                }
            }
        });
        for n in 0..ITEMS {
            let item = loop {
                match receiver.pop() {
                    Some(item) => break item,
                    None => std::thread::yield_now(),
                }
            };
            assert_eq!(*item, [n, !n]);
        }
        assert!(receiver.is_empty());
        sending.join().unwrap();
    }
}
