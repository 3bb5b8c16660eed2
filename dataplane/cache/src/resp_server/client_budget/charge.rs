//! The memory that one client counts for.

#![forbid(unsafe_code)]

use store::Blob;

use super::MIN_EVICTED_BYTES;
use crate::resp_server::conn::{Conn, Gate};

/// The memory with which a reply refers to a large value.
pub(super) const REFERENCE_BYTES: usize = size_of::<(usize, Blob)>();

/// The memory of one client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Charge {
    pub(super) bytes: usize,
    /// The part of `bytes` in large values that replies only refer to.
    pub(super) referenced: usize,
    pub(super) is_evictable: bool,
    pub(super) is_subscriber: bool,
    /// Whether the client awaits a pop, and mostly holds replies. A subscriber never does.
    pub(super) has_popped_data: bool,
}

impl Charge {
    pub(super) fn of(conn: &Conn) -> Self {
        // The next shard charges the connection.
        if matches!(conn.gate, Gate::Moving) {
            return Self::default();
        }

        let received = conn.input.held() + conn.input.backlog.len();
        let input = received - conn.read_ahead() + conn.blocked_memory();
        let output = conn.pending_output() + conn.reply.blobs.len() * REFERENCE_BYTES;
        let bytes = input + conn.session.memory() + output;

        let charge = Self::new(conn, bytes, conn.pending_large_values());
        let has_popped_data =
            conn.session.awaits_pop && output >= bytes / 2 && !charge.is_subscriber;
        Self { has_popped_data, ..charge }
    }

    pub(super) fn new(conn: &Conn, bytes: usize, referenced: usize) -> Self {
        // An export limits its own output, and may be the save of the RDB file.
        let is_exempt = conn.session.no_evict || conn.export.is_some();

        let is_evictable = !is_exempt && bytes >= MIN_EVICTED_BYTES;
        let is_subscriber = conn.session.is_subscriber();
        Self { bytes, referenced, is_evictable, is_subscriber, has_popped_data: false }
    }

    pub(super) fn popped_bytes(self) -> usize {
        if self.has_popped_data { self.bytes } else { 0 }
    }

    pub(super) fn subscriber_bytes(self) -> usize {
        if self.is_subscriber { self.bytes } else { 0 }
    }
}
