//! The list of replaced versions of a published value that may still have users.
//!
//! Nodes are freed only in [`Retired::free_unused`], so its caller determines the thread on which
//! values are dropped.
//!
//! It is an intrusive Treiber stack. Pushing is lock-free and does not allocate. All nodes are
//! popped at once, which avoids the ABA problem.
//!
//! Unsafe because nodes are boxes held as raw pointers, owned by the list or by the `free_unused`
//! call that took them.
#![allow(unsafe_code)]

use std::ptr::{self, NonNull};

use super::Generation;
use crate::channel::sync::{AtomicPtr, AtomicUsize, Ordering};

/// One version of the published value, with its reference count.
pub(super) struct Node<T> {
    pub(super) value: T,
    pub(super) generation: Generation,
    /// Reference count of subscribers and reading publishers. It changes rarely, so it shares a
    /// cache line with the value.
    pub(super) users: AtomicUsize,
    /// The next node in the retired list.
    next: AtomicPtr<Node<T>>,
}

/// A replaced version of the published value. It is no longer reachable, so its reference count
/// cannot increase.
pub(super) struct Unlinked<T>(NonNull<Node<T>>);

// SAFETY: it owns the node, which may be dropped on another thread (`Send`) and is read by other
// threads until then (`Sync`).
unsafe impl<T: Send + Sync> Send for Unlinked<T> {}

pub(super) struct Retired<T> {
    top: AtomicPtr<Node<T>>,
}

impl<T> Node<T> {
    pub(super) fn new(value: T, generation: Generation) -> Box<Self> {
        let users = AtomicUsize::new(0);
        Box::new(Self { value, generation, users, next: AtomicPtr::new(ptr::null_mut()) })
    }
}

impl<T> Unlinked<T> {
    /// # Safety
    /// `node` must come from `Box::into_raw` and be passed only once. When the result is pushed, no
    /// thread may still be able to acquire the node.
    pub(super) unsafe fn new(node: NonNull<Node<T>>) -> Self {
        Self(node)
    }
}

impl<T> Retired<T> {
    pub(super) fn new() -> Self {
        Self { top: AtomicPtr::new(ptr::null_mut()) }
    }

    /// Adds a node to the list. May run on any thread, including a shard's.
    pub(super) fn push(&self, node: Unlinked<T>) {
        // SAFETY: `Unlinked` owns the node, and nobody frees it before it is in the list.
        let next = unsafe { &node.0.as_ref().next };
        let mut top = self.top.load(Ordering::Relaxed);
        loop {
            next.store(top, Ordering::Relaxed);
            match self.top.compare_exchange_weak(
                top,
                node.0.as_ptr(),
                Ordering::Release,
                Ordering::Relaxed,
            ) {
                Ok(_) => return,
                Err(other) => top = other,
            }
        }
    }

    /// Frees the replaced versions of the value that are no longer referenced, and returns their
    /// number. Runs their destructors, so it must not run on a shard thread.
    pub(super) fn free_unused(&self) -> usize {
        let mut freed = 0;
        let mut top = self.top.swap(ptr::null_mut(), Ordering::Acquire);
        while let Some(node) = NonNull::new(top) {
            // SAFETY: the swap gave the whole list to us; its nodes are alive until freed here.
            let users = unsafe { &node.as_ref().users };
            // SAFETY: as above.
            top = unsafe { &node.as_ref().next }.load(Ordering::Relaxed);
            // Acquire: the last user's reads happen before the drop.
            if users.load(Ordering::Acquire) == 0 {
                // SAFETY: the node comes from Box::into_raw, we own it, and it has no users and can
                // gain none.
                drop(unsafe { Box::from_raw(node.as_ptr()) });
                freed += 1;
            } else {
                self.push(Unlinked(node));
            }
        }
        freed
    }
}
