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

use std::marker::PhantomData;
use std::ptr;

use super::sync::{Arc, AtomicPtr, Ordering};

/// An owning pointer, which a ring can hold in one atomic word.
///
/// # Safety
/// `into_raw` must not return null, and `from_raw` must restore its argument.
pub unsafe trait Item {
    /// Gives up the ownership.
    fn into_raw(self) -> *mut ();

    /// Takes the ownership back.
    ///
    /// # Safety
    /// `raw` must come from [`Self::into_raw`], and be used only once.
    unsafe fn from_raw(raw: *mut ()) -> Self;
}

// SAFETY: the pointer of a box is never null.
unsafe impl<T> Item for Box<T> {
    #[inline]
    fn into_raw(self) -> *mut () {
        Box::into_raw(self).cast()
    }

    #[inline]
    unsafe fn from_raw(raw: *mut ()) -> Self {
        // SAFETY: the caller passes the result of `Box::into_raw`.
        unsafe { Box::from_raw(raw.cast()) }
    }
}

/// A box of one of two types, for a ring that keeps both in one order.
#[derive(Debug, PartialEq, Eq)]
pub enum Either<A, B> {
    /// A box of the first type.
    First(Box<A>),
    /// A box of the second type.
    Second(Box<B>),
}

/// The bit of an address that marks [`Either::Second`].
const SECOND: usize = 1;

// SAFETY: the pointer of a box is never null, and the alignment leaves its lowest bit free.
unsafe impl<A, B> Item for Either<A, B> {
    #[inline]
    fn into_raw(self) -> *mut () {
        const { assert!(align_of::<A>() > SECOND && align_of::<B>() > SECOND) };

        match self {
            Self::First(item) => Box::into_raw(item).cast(),
            Self::Second(item) => Box::into_raw(item).map_addr(|address| address | SECOND).cast(),
        }
    }

    #[inline]
    unsafe fn from_raw(raw: *mut ()) -> Self {
        let item = raw.map_addr(|address| address & !SECOND);

        if raw.addr() & SECOND == 0 {
            // SAFETY: `into_raw` leaves only the pointer of a `Box<A>` unmarked.
            Self::First(unsafe { Box::from_raw(item.cast()) })
        } else {
            // SAFETY: `into_raw` marks only the pointer of a `Box<B>`.
            Self::Second(unsafe { Box::from_raw(item.cast()) })
        }
    }
}

/// Creates a ring with room for `capacity` boxes.
///
/// # Panics
/// If `capacity` is zero.
pub fn ring<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    item_ring(capacity)
}

/// Like [`ring`], for any [`Item`].
///
/// # Panics
/// If `capacity` is zero.
pub fn item_ring<I: Item + Send>(capacity: usize) -> (ItemSender<I>, ItemReceiver<I>) {
    assert!(capacity > 0, "a ring holds at least one box");
    let slots = (0..capacity).map(|_| AtomicPtr::new(ptr::null_mut())).collect();
    let slots = Arc::new(Slots(slots, PhantomData));

    (ItemSender { slots: Arc::clone(&slots), next: 0 }, ItemReceiver { slots, next: 0 })
}

/// The producing end of a ring of boxes.
pub type Sender<T> = ItemSender<Box<T>>;

/// The consuming end of a ring of boxes.
pub type Receiver<T> = ItemReceiver<Box<T>>;

/// The producing end of a single-producer, single-consumer ring buffer.
pub struct ItemSender<I: Item> {
    slots: Arc<Slots<I>>,
    /// Index of the next slot to fill.
    next: usize,
}

/// The consuming end of a single-producer, single-consumer ring buffer.
pub struct ItemReceiver<I: Item> {
    slots: Arc<Slots<I>>,
    /// Index of the next slot to read.
    next: usize,
}

/// The slots of a ring. Non-null pointers come from [`Item::into_raw`] and are owned by their slot.
/// The slots are `Send` for any item, so [`item_ring`], the only constructor, requires `I: Send`.
struct Slots<I: Item>(Box<[AtomicPtr<()>]>, PhantomData<fn(I) -> I>);

impl<I: Item> ItemSender<I> {
    /// Appends a box to the ring.
    ///
    /// The receiver sees all of the caller's earlier writes. It may be asleep: see
    /// [`doorbell`](super::doorbell).
    ///
    /// # Errors
    /// Returns the box if the ring is full.
    pub fn push(&mut self, item: I) -> Result<(), I> {
        let slot = &self.slots.0[self.next];
        // Relaxed suffices: nothing that the receiver did before storing null is relied on, and
        // only this side changes a null slot.
        if !slot.load(Ordering::Relaxed).is_null() {
            return Err(item);
        }
        slot.store(item.into_raw(), Ordering::Release);
        self.next = self.slots.after(self.next);
        Ok(())
    }

    /// Whether `push` would fail.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.slots.0[self.next].load(Ordering::Relaxed).is_null()
    }

    /// Whether `reserve` further pushes succeed after the next one.
    #[must_use]
    pub fn has_room_beside(&self, reserve: usize) -> bool {
        let slots = &self.slots.0;
        let last = self.next + reserve;
        let last = last.checked_sub(slots.len()).unwrap_or(last);

        // The receiver frees the slots in order. Acquire makes the earlier ones visible as free.
        reserve < slots.len() && slots[last].load(Ordering::Acquire).is_null()
    }
}

impl<I: Item> ItemReceiver<I> {
    /// Takes the oldest item from the ring buffer.
    pub fn pop(&mut self) -> Option<I> {
        let slot = &self.slots.0[self.next];
        let item = slot.load(Ordering::Acquire);
        if item.is_null() {
            return None;
        }
        slot.store(ptr::null_mut(), Ordering::Release);
        self.next = self.slots.after(self.next);
        // SAFETY: a non-null slot holds a pointer from Item::into_raw. The acquire load makes its
        // contents visible, and only this side takes from slots.
        Some(unsafe { I::from_raw(item) })
    }

    /// Whether `pop` would return `None`. One load, which hits this core's cache until the sender
    /// pushes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.front_address().is_none()
    }

    /// An address at the start of the oldest item, for prefetching.
    #[must_use]
    pub fn front_address(&self) -> Option<*const u8> {
        let item = self.slots.0[self.next].load(Ordering::Relaxed);
        (!item.is_null()).then_some(item.cast_const().cast())
    }
}

impl<I: Item> Slots<I> {
    fn after(&self, place: usize) -> usize {
        if place + 1 == self.0.len() { 0 } else { place + 1 }
    }
}

impl<I: Item> Drop for Slots<I> {
    fn drop(&mut self) {
        for slot in &self.0 {
            let item = slot.load(Ordering::Relaxed);
            if !item.is_null() {
                // SAFETY: came from Item::into_raw, and both ends are gone.
                drop(unsafe { I::from_raw(item) });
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
    fn boxes_of_two_types_keep_their_order_and_are_dropped() {
        let held = std::sync::Arc::new(());
        let (mut sender, mut receiver) = item_ring(3);
        sender.push(Either::Second(Box::new(held.clone()))).unwrap();
        sender.push(Either::First(Box::new(7_u16))).unwrap();
        sender.push(Either::Second(Box::new(held.clone()))).unwrap();

        assert_eq!(receiver.pop(), Some(Either::Second(Box::new(held.clone()))));
        assert_eq!(receiver.pop(), Some(Either::First(Box::new(7))));

        drop((sender, receiver));
        assert_eq!(std::sync::Arc::strong_count(&held), 1);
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
                for reserve in 0..=capacity {
                    let has_room = queue.len() + reserve < capacity;
                    prop_assert_eq!(sender.has_room_beside(reserve), has_room);
                }
            }
        }
    }

    #[test]
    #[ignore = "ci: slow"]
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
