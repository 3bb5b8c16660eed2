//! The pointer to the current version of a published value, and how its nodes are acquired and
//! replaced.
//!
//! Crossbeam epochs are pinned for a few instructions, never while user code runs. Values are freed
//! only in `collect` and `clear`, not on drop, since a subscriber may hold the last reference.
//!
//! Unsafe because nodes are reached through raw pointers. A pin keeps a node alive during the
//! lookup, and its `users` count afterwards.
#![allow(unsafe_code)]

use std::mem;
use std::ops::Deref;
use std::ptr::{self, NonNull};

use crossbeam_epoch::{self as epoch, Atomic, Collector, Owned, Shared};

use super::retired::{Node, Retired, Unlinked};
use super::{GENERATIONS, Generation};
use crate::channel::sync::{Arc, AtomicUsize, Ordering};

/// Number of times that one collection of old values pins and flushes crossbeam-epoch. Several
/// rounds are needed: a batch of deferred work runs only two epochs after it was queued, a flush
/// runs at most eight batches, and each subscriber that switches to a new value leaves one batch.
const ROUNDS: usize = if cfg!(crossbeam_loom) { 2 } else { 16 };

/// The state shared by publishers and subscribers. It is written only when a version of the value
/// is created or freed, so it needs no cache-line padding.
pub(super) struct Current<T> {
    /// The current version of the value. It comes from a `Box`, and is non-null until `clear`.
    node: Atomic<Node<T>>,
    /// Number of versions of the value that are not freed yet, plus those reserved by updates in
    /// progress.
    live: AtomicUsize,
    retired: Arc<Retired<T>>,
    collector: Collector,
}

/// A counted reference to one version of the published value. It does not outlive the publisher or
/// subscriber that took it.
pub(super) struct Guard<T>(NonNull<Node<T>>);

/// A reservation for one more version within the limit on live versions, released on drop unless it
/// is used.
pub(super) struct Reservation<'a>(&'a AtomicUsize);

impl<T: Send + Sync + 'static> Current<T> {
    pub(super) fn new(first: T) -> Self {
        Self {
            node: Atomic::from(Node::new(first, Generation(1))),
            live: AtomicUsize::new(1),
            retired: Arc::new(Retired::new()),
            collector: Collector::new(),
        }
    }

    pub(super) fn live(&self) -> usize {
        self.live.load(Ordering::Relaxed)
    }

    /// Whether `held` is still the latest version of the value. Costs one atomic load.
    pub(super) fn is_current(&self, held: &Guard<T>) -> bool {
        // SAFETY: the pointer is compared and not followed.
        let current = self.node.load(Ordering::Relaxed, unsafe { epoch::unprotected() });
        // Equal pointers mean the same generation: a held node is not freed, so its address cannot
        // be reused.
        ptr::eq(current.as_raw(), held.0.as_ptr())
    }

    /// Returns a counted reference to the current version of the value.
    pub(super) fn acquire(&self) -> Guard<T> {
        let participant = self.collector.register();
        let guard = participant.pin();
        let node = self.node.load(Ordering::Acquire, &guard);
        // SAFETY: non-null, since `clear` needs exclusive access. A node that was current while we
        // are pinned is retired only after we unpin.
        let node = unsafe { node.deref() };
        // Relaxed suffices: the unpin happens before the node is retired, and `users` is read only
        // after that.
        node.users.fetch_add(1, Ordering::Relaxed);
        Guard(NonNull::from(node))
    }

    pub(super) fn reserve(&self) -> Option<Reservation<'_>> {
        let one_more = |live| (live < GENERATIONS).then_some(live + 1);
        self.live.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        Some(Reservation(&self.live))
    }

    /// Publishes `value` if `old` is still the current version. Returns whether it did.
    pub(super) fn replace(&self, old: &Guard<T>, value: T, generation: Generation) -> bool {
        let new = Owned::from(Node::new(value, generation));
        let participant = self.collector.register();
        let guard = participant.pin();
        // `old` is held, so its address cannot be reused (no ABA).
        let expected = Shared::from(old.0.as_ptr().cast_const());
        let (done, lost) = (Ordering::Release, Ordering::Relaxed);
        if self.node.compare_exchange(expected, new, done, lost, &guard).is_err() {
            return false;
        }
        // SAFETY: the node is from a box, and only this thread unlinked it. The deferred push runs
        // after all threads that could have found it have unpinned.
        let node = unsafe { Unlinked::new(old.0) };
        let retired = Arc::clone(&self.retired);
        guard.defer(move || retired.push(node));
        true
    }

    /// Runs crossbeam's deferred work whose epoch has passed, and frees unused versions of the
    /// value. Must not run on a shard thread.
    pub(super) fn collect(&self) {
        let participant = self.collector.register();
        for _ in 0..ROUNDS {
            participant.pin().flush();
        }
        let freed = self.retired.free_unused();
        self.live.fetch_sub(freed, Ordering::Relaxed);
    }

    /// Frees all versions of the value, once no subscriber is left. Must not run on a shard thread.
    pub(super) fn clear(&mut self) {
        // Dropping the collector runs all deferred work.
        drop(mem::take(&mut self.collector));
        self.retired.free_unused();
        let current = mem::replace(&mut self.node, Atomic::null());
        // SAFETY: from a box. Only `acquire` gives this node to others, and they are gone.
        drop(unsafe { current.try_into_owned() });
    }
}

impl<T> Deref for Guard<T> {
    type Target = Node<T>;

    fn deref(&self) -> &Node<T> {
        // SAFETY: our count in `users` keeps it from being freed.
        unsafe { self.0.as_ref() }
    }
}

// SAFETY: it is a shared reference to the node (`Sync`).
unsafe impl<T: Send + Sync> Send for Guard<T> {}

impl<T> Drop for Guard<T> {
    fn drop(&mut self) {
        // Release: reads through this guard happen before the node is freed.
        self.users.fetch_sub(1, Ordering::Release);
    }
}

impl Reservation<'_> {
    pub(super) fn take(self) {
        mem::forget(self);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
