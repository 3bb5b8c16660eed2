//! The length of the longest element in the node's collections, as far as the journal has seen it.
//!
//! A record cannot divide an element. A snapshot, a start and a resync therefore hold copies of it,
//! for which the node must keep room. A snapshot visits every element, so it forgets removed ones.
//! The long name of a key counts as an element while the key exists.

#![forbid(unsafe_code)]

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use base::room::{self, Need};

use super::name_lengths;

/// The copies of a key's name that one change makes, for the journal, replicas and notifications.
pub const NAME_COPIES: usize = 6;
/// Copies in one place take at most the node's room divided by this, since they pass several queues.
const ROOM_DIVISOR: usize = 4;

/// The lengths of this process, whose shards share one limit of memory.
pub static LONGEST_ELEMENT: LongestElement = LongestElement::new();

/// The type of [`LONGEST_ELEMENT`].
#[derive(Debug)]
pub struct LongestElement {
    /// The longest element since the latest snapshot began.
    recent: AtomicUsize,
    /// The longest element before that, until a snapshot is complete.
    earlier: AtomicUsize,
}

impl LongestElement {
    const fn new() -> Self {
        Self { recent: AtomicUsize::new(0), earlier: AtomicUsize::new(0) }
    }

    /// The length in bytes. Elements that are shorter than 255 bytes do not count.
    pub fn bytes(&self) -> usize {
        self.element_bytes().max(self.name_bytes())
    }

    /// The length of the longest name of an existing key, or 0 if all names are short.
    #[inline]
    pub fn name_bytes(&self) -> usize {
        name_lengths::longest()
    }

    fn element_bytes(&self) -> usize {
        self.recent.load(SeqCst).max(self.earlier.load(SeqCst))
    }

    /// How many records with such an element a queue may hold now, from 1 to `max`.
    pub fn affordable(&self, max: usize) -> usize {
        affordable_copies(self.bytes(), max)
    }

    /// How many elements one record may hold now, from 1 to `max`. They share the key's name.
    pub(crate) fn affordable_items(&self, max: usize) -> usize {
        // A step needs no room. With one short element in each, a scan would take minutes.
        let within_step = self.items_within(room::STEP_BYTES).min(max);

        affordable_copies(self.element_bytes(), max).max(within_step)
    }

    /// How many elements certainly fit into `bytes` or into a sliver of the room, but at least one.
    pub(super) fn items_within(&self, bytes: usize) -> usize {
        const SLIVER_DIVISOR: usize = 64;
        let bytes = bytes.max(room::left(Need::Spare) / SLIVER_DIVISOR);

        (bytes / self.element_bytes().max(1)).max(1)
    }

    /// Forgets elements that must have been removed, since all keys together take only `key_bytes`.
    pub fn limit_to(&self, key_bytes: usize) {
        self.recent.fetch_min(key_bytes, Relaxed);
        self.earlier.fetch_min(key_bytes, Relaxed);
    }

    #[inline]
    pub(super) fn note(&self, len: usize) {
        // The shards share this cache line, so it is rarely written.
        if len > self.recent.load(Relaxed) {
            self.recent.fetch_max(len, Relaxed);
        }
    }

    /// Notes the length of a stream's entry, which is one element with all its fields.
    #[inline]
    pub(crate) fn note_entry(&self, len: usize) {
        if len >= usize::from(u8::MAX) {
            self.note(len);
        }
    }

    pub(crate) fn begin_snapshot(&self) {
        // Other threads must find the length in one of the two at any time.
        self.recent.update(SeqCst, SeqCst, |recent| {
            self.earlier.fetch_max(recent, SeqCst);
            0
        });
    }

    pub(crate) fn complete_snapshot(&self) {
        self.earlier.store(0, Relaxed);
    }
}

fn affordable_copies(bytes: usize, max: usize) -> usize {
    (room::left(Need::Work) / ROOM_DIVISOR / bytes.max(1)).clamp(1, max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_snapshot_forgets_a_removed_element() {
        let longest = LongestElement::new();
        longest.note(9_000);

        for _ in ["fails", "succeeds"] {
            longest.begin_snapshot();
            longest.note(500);
            assert_eq!(longest.element_bytes(), 9_000);
        }

        longest.complete_snapshot();
        assert_eq!(longest.element_bytes(), 500);
    }

    #[test]
    fn a_record_holds_a_step_of_elements_without_any_room() {
        let source = || {
            Some(room::Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
        };
        let items = |element_bytes| {
            let longest = LongestElement::new();
            longest.note(element_bytes);
            room::with_source(source, || longest.affordable_items(512))
        };

        assert_eq!([0, 1 << 10, 1 << 20].map(items), [512, 64, 1]);
    }

    #[test]
    fn a_long_name_limits_the_records_of_a_queue_but_not_the_items_of_a_record() {
        let longest = LongestElement::new();
        let _name = name_lengths::TrackedName::new(10_000);

        let source = || {
            Some(room::Room { free: 10_000, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
        };
        let counts =
            room::with_source(source, || [longest.affordable(8), longest.affordable_items(8)]);

        assert_eq!(counts, [1, 8]);
    }
}
