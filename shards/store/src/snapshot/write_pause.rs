//! Holds the node's writers back while a scan cannot finish a large key otherwise.
//!
//! A key that changes faster than a scan writes it is normally copied in one step. A node without
//! room for that copy lets its writers wait instead, as it does for a slow disk.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The number of [`WritePause`]s in this process, whose shards share one limit of memory.
static PAUSES: AtomicUsize = AtomicUsize::new(0);

/// Whether a snapshot or a resync needs clients that write, and a replica's primary, to wait.
#[inline]
pub fn pauses_writes() -> bool {
    PAUSES.load(Relaxed) > 0
}

/// Makes [`pauses_writes`] true until it is dropped.
#[derive(Debug)]
pub(super) struct WritePause(());

impl WritePause {
    pub(super) fn new() -> Self {
        PAUSES.fetch_add(1, Relaxed);
        Self(())
    }
}

impl Clone for WritePause {
    fn clone(&self) -> Self {
        Self::new()
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        PAUSES.fetch_sub(1, Relaxed);
    }
}
