//! Pooled buffers for the proxies' connections.
//!
//! There are two sizes. A buffer starts small and is swapped for a large one when it outgrows that.
//! Growing by doubling would fragment the heap when many connections stall, and leave every buffer
//! large.

#![forbid(unsafe_code)]

use driver::conn::{MAX_KEPT, NEW_BUFFER_BYTES, Pool};
use driver::{Payload, RECEIVE_BUFFER_BYTES, RetainedBuffer};

/// Total size of the small buffers that the pool keeps when it frees memory after a traffic burst.
const RETAINED_SMALL_BYTES: usize = 256 << 10;
/// Maximum number of pooled large buffers.
const MAX_POOLED_LARGE: usize = 16;
/// Maximum size of a small pooled buffer: enough for the data of one socket read plus HTTP framing.
const SMALL_BUFFER_BYTES: usize = 2 * RECEIVE_BUFFER_BYTES;
/// Maximum size of a pooled large buffer: a connection's limit of unsent bytes, plus the bytes that
/// arrive before pausing the sender takes effect.
pub(crate) const LARGE_BUFFER_BYTES: usize = super::SEND_CREDIT_BYTES + 2 * RECEIVE_BUFFER_BYTES;

#[derive(Debug)]
pub(crate) struct Buffers {
    small: Pool,
    large: Vec<Vec<u8>>,
    /// Bytes of buffers that were freed instead of pooled, since `take_dropped` last reset this
    /// count.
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
    /// An empty small buffer.
    #[inline]
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.small.take()
    }

    /// Gives `buffer` pooled memory if it has none.
    #[inline]
    pub(crate) fn fill(&mut self, buffer: &mut Vec<u8>) {
        if buffer.capacity() == 0 {
            *buffer = self.take();
        }
    }

    /// Swaps `buffer` for a larger one if `more` bytes would not fit; small buffers are left to
    /// grow by themselves. A newly allocated large buffer gets a capacity of at least `max`.
    #[inline]
    pub(crate) fn make_room(&mut self, buffer: &mut Vec<u8>, more: usize, max: usize) {
        let len = buffer.len() + more;
        if buffer.capacity() < len && len > 2 * NEW_BUFFER_BYTES {
            self.grow(buffer, len, max);
        }
    }

    fn grow(&mut self, buffer: &mut Vec<u8>, len: usize, max: usize) {
        if len <= SMALL_BUFFER_BYTES {
            return buffer.reserve_exact(SMALL_BUFFER_BYTES - buffer.len());
        }
        let fits = self.large.iter().rposition(|large| large.capacity() >= len);
        let mut large = match fits {
            Some(at) => self.large.swap_remove(at),
            None => Vec::with_capacity(len.max(max)),
        };
        large.extend_from_slice(buffer);
        self.put(&mut std::mem::replace(buffer, large));
    }

    /// Recycles the buffers of a payload that has been sent.
    #[inline]
    pub(crate) fn put_payload(&mut self, payload: Payload) {
        let (mut bytes, list) = payload.into_buffers();
        self.put(&mut bytes);
        if list.capacity() > 0 && self.lists.len() < MAX_KEPT {
            self.lists.push(list);
        }
    }

    /// Returns whether the pool has freed at least `many` bytes of buffers since the count was last
    /// reset, and if so resets it.
    pub(crate) fn take_dropped(&mut self, many: usize) -> bool {
        let enough = self.dropped >= many;
        if enough {
            self.dropped = 0;
        }
        enough
    }

    /// Frees most pooled buffers after a burst.
    pub(crate) fn release(&mut self) {
        self.large = Vec::new();
        self.small.shrink(RETAINED_SMALL_BYTES);
        self.lists.truncate(self.small.len());
    }

    /// Gives `list` pooled memory for references to receive buffers that are sent without copying.
    pub(crate) fn fill_list(&mut self, list: &mut Vec<(usize, RetainedBuffer)>) {
        if list.capacity() == 0 {
            *list = self.lists.pop().unwrap_or_default();
        }
    }

    /// Returns a buffer's memory to the pool.
    #[inline]
    pub(crate) fn put(&mut self, buffer: &mut Vec<u8>) {
        // Most buffers are unallocated, because they serve rare request features.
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
            _ if bytes <= LARGE_BUFFER_BYTES && self.large.len() < MAX_POOLED_LARGE => {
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
    fn small_and_large_buffers_are_swapped_and_reused() {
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
        (0..=MAX_POOLED_LARGE)
            .for_each(|_| buffers.put(&mut Vec::with_capacity(LARGE_BUFFER_BYTES)));
        assert!(buffers.take_dropped(LARGE_BUFFER_BYTES), "only so many are kept");
        (0..MAX_KEPT).for_each(|_| buffers.put(&mut Vec::with_capacity(NEW_BUFFER_BYTES)));
        buffers.release();
        assert!(buffers.large.is_empty(), "a burst leaves no large ones");
        assert!((1..MAX_KEPT / 2).contains(&buffers.small.len()), "and few small ones");
    }
}
