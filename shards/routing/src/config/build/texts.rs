//! String interning for the compiled configuration.

#![forbid(unsafe_code)]

use crate::config::hash_table::hash_exact;
use crate::config::tables::Range;

/// A hash table slot. An empty range marks it as free.
#[derive(Clone, Copy, Default)]
struct Slot {
    hash: u64,
    range: Range,
}

/// Stores each distinct string once, in a single buffer.
#[derive(Default)]
pub(super) struct Texts {
    all: String,
    /// An open-addressing hash table, at most half full.
    slots: Vec<Slot>,
    used: usize,
}

impl Texts {
    /// Creates an empty string interner with capacity for the names and hostnames of `routes`
    /// routes.
    pub(super) fn for_routes(routes: usize) -> Self {
        const BYTES: usize = 48;
        let slots = vec![Slot::default(); (4 * routes + 64).next_power_of_two()];
        Self { all: String::with_capacity(BYTES * routes), slots, used: 0 }
    }

    /// Interns `text`. Equal strings get the same range.
    pub(super) fn add(&mut self, text: &str) -> Range {
        if text.is_empty() {
            return Range::default();
        }
        if self.used * 2 >= self.slots.len() {
            self.grow();
        }
        let hash = hash_exact(0, text.as_bytes());
        let at = self.place(hash, |range| self.get(range) == text);
        if self.slots[at].range.len > 0 {
            return self.slots[at].range;
        }
        let range = Range { start: self.all.len() as u32, len: text.len() as u32 };
        self.all.push_str(text);
        self.slots[at] = Slot { hash, range };
        self.used += 1;
        range
    }

    /// The string at `range`.
    pub(super) fn get(&self, range: Range) -> &str {
        &self.all[range.start as usize..][..range.len as usize]
    }

    /// The buffer with all strings.
    pub(super) fn into_text(self) -> String {
        self.all
    }

    /// Returns the slot whose string satisfies the predicate `is`, or the free slot to insert it
    /// into.
    fn place(&self, hash: u64, is: impl Fn(Range) -> bool) -> usize {
        let mask = self.slots.len() - 1;
        let mut at = hash as usize & mask;
        loop {
            let slot = &self.slots[at];
            if slot.range.len == 0 || slot.hash == hash && is(slot.range) {
                return at;
            }
            at = (at + 1) & mask;
        }
    }

    fn grow(&mut self) {
        let slots = vec![Slot::default(); (self.slots.len() * 4).max(64)];
        for slot in std::mem::replace(&mut self.slots, slots) {
            if slot.range.len > 0 {
                let at = self.place(slot.hash, |_| false);
                self.slots[at] = slot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_strings_are_stored_once() {
        let mut texts = Texts::default();
        let all: Vec<String> = (0..1_000).map(|n| format!("text {}", n % 500)).collect();
        let ranges: Vec<Range> = all.iter().map(|text| texts.add(text)).collect();
        assert!(all.iter().zip(&ranges).all(|(text, range)| texts.get(*range) == text));
        assert_eq!(ranges[..500], ranges[500..]);
        assert_eq!(texts.add(""), Range::default());
        assert_eq!(texts.into_text().len(), all[..500].concat().len());
    }
}
