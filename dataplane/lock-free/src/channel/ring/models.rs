//! Loom models of the ring: ordering, visibility of the contents, and deallocation.

#![forbid(unsafe_code)]

use super::*;
use loom::cell::UnsafeCell;
use loom::thread;

/// A test item. Loom reports a read of `content` that races with its write, and a leak of `held`.
struct Item {
    number: usize,
    content: UnsafeCell<()>,
    held: Arc<()>,
}

impl Item {
    fn new(number: usize) -> Box<Self> {
        let item = Self { number, content: UnsafeCell::new(()), held: Arc::new(()) };
        item.content.with_mut(|_| ());
        Box::new(item)
    }

    fn check(&self, number: usize) {
        assert_eq!(self.number, number, "order is kept and nothing is lost");
        self.content.with(|_| ());
        assert_eq!(Arc::strong_count(&self.held), 1);
    }
}

/// Sends `items` through a ring of `capacity`; the receiver takes `taken` of them and leaves.
fn check(capacity: usize, items: usize, taken: usize) {
    loom::model(move || {
        let (mut sender, mut receiver) = ring(capacity);
        let sending = thread::spawn(move || {
            for number in 0..items {
                let mut item = Item::new(number);
                while let Err(back) = sender.push(item) {
                    item = back;
                    thread::yield_now();
                }
            }
        });
        for number in 0..taken {
            let item = loop {
                match receiver.pop() {
                    Some(item) => break item,
                    None => thread::yield_now(),
                }
            };
            item.check(number);
        }
        if taken == items {
            assert!(receiver.is_empty(), "nothing comes twice");
        }
        drop(receiver);
        sending.join().unwrap();
    });
}

#[test]
fn four_boxes_through_two_slots() {
    check(2, 4, 4);
}

#[test]
fn three_boxes_through_one_slot() {
    check(1, 3, 3);
}

#[test]
fn unreceived_items_are_freed() {
    check(2, 3, 1);
}
