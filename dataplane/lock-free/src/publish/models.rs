//! Loom models of publishing, including crossbeam's epochs: `RUSTFLAGS="--cfg loom --cfg
//! crossbeam_loom" cargo test -p lock-free --release models`.
//!
//! Each pin adds about fifty branches, so all models but the list's allow only one or two
//! preemptions. They detect a read before the write, a use after drop, a double drop and a leak.
//!
//! Unsafe because loom's cell is not `Sync`, and the list model builds nodes by hand.
#![allow(unsafe_code)]

mod quarantine;

use super::retired::{Node, Retired, Unlinked};
use super::*;
use loom::cell::UnsafeCell;
use loom::thread::{Builder, JoinHandle};
use std::ptr::NonNull;

/// Stack size in words. Crossbeam moves 2 KiB bags by value, which overflows loom's default of 32
/// KiB.
const STACK: usize = 1 << 15;

struct Value {
    number: u64,
    /// A cell that is written when the test value is created and dropped, so that loom reports a
    /// racing reader.
    content: UnsafeCell<()>,
    /// Leak detector: loom reports this `Arc` if the value is never dropped.
    _held: Arc<()>,
}

// SAFETY: the cell is never followed, and loom checks the accesses to it.
unsafe impl Sync for Value {}

impl Value {
    fn new(number: u64) -> Self {
        let value = Self { number, content: UnsafeCell::new(()), _held: Arc::new(()) };
        value.content.with_mut(|_| ());
        value
    }

    fn next(&self) -> Result<Self, ()> {
        self.content.with(|_| ());
        Ok(Self::new(self.number + 1))
    }
}

impl Drop for Value {
    fn drop(&mut self) {
        self.content.with_mut(|_| ());
    }
}

fn spawn<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Builder::new().stack_size(STACK).spawn(run).unwrap()
}

fn check(switches: Option<usize>, run: fn()) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = switches;
    model.max_branches = 20_000;
    model.check(move || spawn(run).join().unwrap());
}

/// Reads the held value, as a shard would.
fn read(subscriber: &Subscriber<Value>) {
    assert_eq!(subscriber.get().number, subscriber.generation().0);
    subscriber.get().content.with(|_| ());
}

/// Publishes a new value like `Publisher::update`, but without first freeing old versions.
fn publish(current: &Current<Value>) {
    loop {
        let old = current.acquire();
        let generation = Generation(old.generation.0 + 1);
        if current.replace(&old, old.value.next().unwrap(), generation) {
            return;
        }
    }
}

#[test]
fn a_shard_moves_on_while_a_publisher_updates_and_collects() {
    check(Some(1), || {
        let publisher = publication(Value::new(1));
        let mut subscriber = publisher.subscribe();
        let shard = spawn(move || {
            read(&subscriber);
            subscriber.refresh();
            read(&subscriber);
        });
        assert_eq!(publisher.update(Value::next), Ok(Generation(2)));
        publisher.collect();
        shard.join().unwrap();
    });
}

/// Until a subscriber has incremented a node's `users` count, only its crossbeam epoch pin keeps
/// the node from being freed.
#[test]
fn a_pinned_node_is_not_freed() {
    check(Some(2), || {
        let publisher = publication(Value::new(1));
        let other = publisher.clone();
        let shard = spawn(move || read(&other.subscribe()));
        publish(publisher.current());
        publisher.collect();
        shard.join().unwrap();
    });
}

#[test]
fn no_change_is_lost() {
    check(Some(1), || {
        let publisher = publication(Value::new(1));
        let other = publisher.clone();
        let other = spawn(move || publish(other.current()));
        publish(publisher.current());
        other.join().unwrap();
        assert_eq!(publisher.subscribe().get().number, 3);
    });
}

#[test]
fn the_list_frees_each_node_once() {
    fn node(number: u64) -> Unlinked<Value> {
        let node = Box::into_raw(Node::new(Value::new(number), Generation(number)));
        // SAFETY: from a box, and not shared.
        unsafe { Unlinked::new(NonNull::new(node).unwrap()) }
    }
    check(None, || {
        let list = Arc::new(Retired::new());
        let other = list.clone();
        let other = spawn(move || {
            other.push(node(1));
            other.free_unused()
        });
        list.push(node(2));
        let freed = list.free_unused() + other.join().unwrap();
        assert_eq!(freed + list.free_unused(), 2);
    });
}
