//! Buffers of the proxies' connections.
//!
//! Owns two sorts: small ones, which is what a buffer begins with, and large ones, for which it is
//! exchanged when it outgrows that. Growing by doubling instead would leave pieces of all sizes
//! behind of each of many stalled connections, and every buffer would be large in the end.

#![forbid(unsafe_code)]

use crate::conn::{MAX_KEPT, NEW_BUFFER_BYTES, Pool};
use crate::driver::{Payload, RECEIVE_BUFFER_BYTES, RetainedBuffer};

/// Bytes of small ones that stay after a burst.
const STAY_BYTES: usize = 256 << 10;
/// Large ones kept.
const KEPT_LARGE: usize = 16;
/// Room for what one receive brings, and its frame: beyond it a buffer is a large one.
const SMALL_BUFFER_BYTES: usize = 2 * RECEIVE_BUFFER_BYTES;
/// Longer ones are given back to the allocator: a connection's credit, and what comes before it
/// is stopped.
pub(crate) const LARGE_BUFFER_BYTES: usize = super::SEND_CREDIT_BYTES + 2 * RECEIVE_BUFFER_BYTES;

#[derive(Debug)]
pub(crate) struct Buffers {
    small: Pool,
    large: Vec<Vec<u8>>,
    /// Bytes of those that were given back to the allocator.
    dropped: usize,
    lists: Vec<Vec<(usize, RetainedBuffer)>>,
}

impl Default for Buffers {
    fn default() -> Self {
        let small = Pool::new(SMALL_BUFFER_BYTES);
        Self { small, large: Vec::new(), dropped: 0, lists: Vec::new() }
    }
}

impl Buffers {
    /// An empty buffer with some room.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.small.take()
    }

    /// Makes sure that a buffer has memory.
    #[inline]
    pub(crate) fn fill(&mut self, buffer: &mut Vec<u8>) {
        if buffer.capacity() == 0 {
            *buffer = self.take();
        }
    }

    /// Makes room for so many more bytes; a large buffer has `most`, if that is more.
    #[inline]
    pub(crate) fn make_room(&mut self, buffer: &mut Vec<u8>, more: usize, most: usize) {
        let len = buffer.len() + more;
        if buffer.capacity() < len && len > 2 * NEW_BUFFER_BYTES {
            self.grow(buffer, len, most);
        }
    }

    fn grow(&mut self, buffer: &mut Vec<u8>, len: usize, most: usize) {
        if len <= SMALL_BUFFER_BYTES {
            return buffer.reserve_exact(SMALL_BUFFER_BYTES - buffer.len());
        }
        let fits = self.large.iter().rposition(|large| large.capacity() >= len);
        let mut large = match fits {
            Some(at) => self.large.swap_remove(at),
            None => Vec::with_capacity(len.max(most)),
        };
        large.extend_from_slice(buffer);
        self.put(&mut std::mem::replace(buffer, large));
    }

    /// Takes the memory of what has been sent back.
    pub(crate) fn put_payload(&mut self, payload: Payload) {
        let (mut bytes, list) = payload.into_buffers();
        self.put(&mut bytes);
        if list.capacity() > 0 && self.lists.len() < MAX_KEPT {
            self.lists.push(list);
        }
    }

    /// Whether so many bytes have been given back to the allocator; from a yes on they are
    /// counted anew.
    pub(crate) fn take_dropped(&mut self, many: usize) -> bool {
        let enough = self.dropped >= many;
        if enough {
            self.dropped = 0;
        }
        enough
    }

    /// A burst ebbs: what it has left here is given back to the allocator, but for what some
    /// connections need.
    pub(crate) fn let_go(&mut self) {
        self.large = Vec::new();
        self.small.shrink(STAY_BYTES);
        self.lists.truncate(self.small.len());
    }

    /// A list for received bytes that are spliced in.
    pub(crate) fn fill_list(&mut self, list: &mut Vec<(usize, RetainedBuffer)>) {
        if list.capacity() == 0 {
            *list = self.lists.pop().unwrap_or_default();
        }
    }

    /// Takes a buffer's memory back.
    #[inline]
    pub(crate) fn put(&mut self, buffer: &mut Vec<u8>) {
        // Most have none: what is rare in a request has buffers of its own.
        if buffer.capacity() > 0 {
            self.keep(std::mem::take(buffer));
        }
    }

    fn keep(&mut self, mut buffer: Vec<u8>) {
        let bytes = buffer.capacity();
        match bytes {
            0..NEW_BUFFER_BYTES => {}
            NEW_BUFFER_BYTES..=SMALL_BUFFER_BYTES => {
                if !self.small.put(buffer) {
                    self.dropped += bytes;
                }
            }
            _ if bytes <= LARGE_BUFFER_BYTES && self.large.len() < KEPT_LARGE => {
                buffer.clear();
                self.large.push(buffer);
            }
            _ => self.dropped += bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_that_outgrows_its_room_is_exchanged_for_a_large_one_and_back() {
        let mut buffers = Buffers::default();
        let mut buffer = buffers.take();
        buffer.extend_from_slice(b"head");
        buffers.make_room(&mut buffer, 16 << 10, LARGE_BUFFER_BYTES);
        assert_eq!(buffer.capacity(), SMALL_BUFFER_BYTES);
        buffers.make_room(&mut buffer, 100 << 10, LARGE_BUFFER_BYTES);
        assert_eq!((buffer.capacity(), &buffer[..]), (LARGE_BUFFER_BYTES, &b"head"[..]));
        let place = buffer.as_ptr();
        buffers.put(&mut buffer);
        let mut other = buffers.take();
        assert_eq!(other.capacity(), SMALL_BUFFER_BYTES, "the small one has come back");
        buffers.make_room(&mut other, 50 << 10, LARGE_BUFFER_BYTES);
        assert_eq!(other.as_ptr(), place, "and the large one serves again");
        assert!(!buffers.take_dropped(1));
        (0..=KEPT_LARGE).for_each(|_| buffers.put(&mut Vec::with_capacity(LARGE_BUFFER_BYTES)));
        assert!(buffers.take_dropped(LARGE_BUFFER_BYTES), "only so many are kept");
        (0..MAX_KEPT).for_each(|_| buffers.put(&mut Vec::with_capacity(NEW_BUFFER_BYTES)));
        buffers.let_go();
        assert!(buffers.large.is_empty(), "a burst leaves no large ones");
        assert!((1..MAX_KEPT / 2).contains(&buffers.small.len()), "and few small ones");
    }
}
