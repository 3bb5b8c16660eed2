//! Received bytes that outlast their poll without a lease.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::time::Nanos;

use crate::driver::conn_slots::MAX_HEAP_TABLE_BYTES;
use crate::driver::{
    BufferLease, Driver, DriverKind, MMAP_THRESHOLD_BYTES, RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS,
    RecvBuffer, Remainder, RetainedBuffer, Wait, make_room,
};

/// Capacity for copies that is always kept for reuse.
const KEPT_CAPACITY: usize = 64 << 10;
/// Time for which the memory of a burst is kept for the next one. A copy into fresh pages takes
/// several times as long.
const BURST_MEMORY_TIME: Nanos = Nanos::SECOND;

/// Received bytes that no longer depend on a poll. Their IDs follow those of leased buffers.
#[derive(Default)]
pub(super) struct OwnedBuffers {
    buffers: Vec<OwnedBuffer>,
    retained_count: usize,
    copies: Vec<u8>,
    /// When the memory of `copies` is freed, if it exceeds [`KEPT_CAPACITY`].
    memory_deadline: Nanos,
}

enum OwnedBuffer {
    Copied(Range<usize>),
    Retained(RetainedBuffer),
}

impl OwnedBuffers {
    /// Keeps a buffer for any time. Only a full buffer of io_uring's ring is retained: a short one
    /// is cheap to copy, and the replacement of any other would be a new allocation.
    pub(super) fn keep(&mut self, driver: &mut impl Driver, buffer: RecvBuffer) -> RecvBuffer {
        let is_of_ring = driver.kind() == DriverKind::Uring && BufferLease::includes(buffer);

        if is_of_ring && buffer.len() == RECEIVE_BUFFER_BYTES {
            self.retain_or_copy(driver, buffer)
        } else {
            self.copy(driver.bytes(buffer))
        }
    }

    #[inline(never)]
    pub(super) fn retain_or_copy(
        &mut self,
        driver: &mut impl Driver,
        buffer: RecvBuffer,
    ) -> RecvBuffer {
        let Some(retained) = driver.retain(buffer) else { return self.copy(driver.bytes(buffer)) };

        self.retained_count += 1;
        self.add(OwnedBuffer::Retained(retained), buffer.len())
    }

    fn copy(&mut self, bytes: &[u8]) -> RecvBuffer {
        let start = self.copies.len();
        if start + bytes.len() > MAX_HEAP_TABLE_BYTES {
            // The copies of a burst must not stay resident on the heap.
            base::audit::exempt(|| make_room(&mut self.copies, start + bytes.len()));
        }

        self.copies.extend_from_slice(bytes);
        self.add(OwnedBuffer::Copied(start..self.copies.len()), bytes.len())
    }

    fn add(&mut self, buffer: OwnedBuffer, len: usize) -> RecvBuffer {
        let id = usize::from(RECEIVE_BUFFERS) + self.buffers.len();
        let id = u16::try_from(id).expect("a full backlog is not polled");
        self.buffers.push(buffer);

        RecvBuffer { id, len: len as u32, remainder: Remainder::Unknown }
    }

    #[inline(never)]
    pub(super) fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        match &self.buffers[usize::from(buffer.id - RECEIVE_BUFFERS)] {
            OwnedBuffer::Copied(range) => &self.copies[range.clone()],
            OwnedBuffer::Retained(retained) => retained.bytes(),
        }
    }

    /// The number of the driver's buffers that are retained.
    #[inline]
    pub(super) fn retained_count(&self) -> usize {
        self.retained_count
    }

    /// The memory of the copies and of the retained buffers.
    pub(super) fn held_bytes(&self) -> usize {
        self.copies.len() + self.retained_count * RECEIVE_BUFFER_BYTES
    }

    /// Drops the buffers. Returns `wait`, limited to the time at which the memory of a burst is due
    /// to be freed by another call.
    #[inline]
    pub(super) fn clear(&mut self, driver: &impl Driver, mut wait: Wait) -> Wait {
        if self.copies.capacity() > KEPT_CAPACITY {
            wait = self.expire_memory(driver.monotonic(), wait);
        }

        if !self.buffers.is_empty() {
            self.buffers.clear();
            self.retained_count = 0;
            self.copies.clear();
        }
        wait
    }

    /// Drops the copies, and frees their memory if no burst has used it for [`BURST_MEMORY_TIME`].
    #[cold]
    fn expire_memory(&mut self, now: Nanos, wait: Wait) -> Wait {
        // Only copies that could have grown the vector beyond `KEPT_CAPACITY` count as a burst.
        if self.copies.len() > KEPT_CAPACITY / 2 {
            self.memory_deadline = now.after(BURST_MEMORY_TIME);
        }
        if now >= self.memory_deadline {
            self.copies = Vec::new();
            return wait;
        }

        self.copies.clear();
        self.copies.shrink_to(MMAP_THRESHOLD_BYTES);
        wait.at_most(self.memory_deadline.since(now).0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_a_burst_is_kept_until_bursts_end() {
        let mut buffers = OwnedBuffers::default();
        let half = Nanos(BURST_MEMORY_TIME.0 / 2);

        buffers.copy(&vec![0; 2 * MMAP_THRESHOLD_BYTES]);
        buffers.expire_memory(Nanos(0), Wait::Forever);
        assert_eq!(buffers.copies.capacity(), MMAP_THRESHOLD_BYTES);

        buffers.copy(&vec![0; 2 * KEPT_CAPACITY]);
        buffers.expire_memory(half, Wait::Forever);

        buffers.copy(b"no burst");
        assert_eq!(buffers.expire_memory(BURST_MEMORY_TIME, Wait::Forever), Wait::AtMost(half.0));
        assert_eq!(buffers.copies.capacity(), MMAP_THRESHOLD_BYTES);

        let deadline = half.after(BURST_MEMORY_TIME);
        assert_eq!(buffers.expire_memory(deadline, Wait::Forever), Wait::Forever);
        assert_eq!(buffers.copies.capacity(), 0);
    }
}
