//! The entries of a stream, packed into blocks in the order of their IDs.
//!
//! ```text
//! block = field names of its first entry | entry ...
//! entry = varint ms - base | varint seq | varint 2 * length + shares names | strings
//! ```
//!
//! An entry with the block's field names stores only its values.

use std::collections::VecDeque;

use crate::journal::{Bytes, put_string, string_bytes, take_string};
use crate::pace;
use crate::store::Packing;

use super::StreamId;

/// Maximum size in bytes of a block of stream entries, even if `stream-node-max-bytes` allows more,
/// because a change copies the whole block.
const MAX_BLOCK_BYTES: u64 = 1 << 20;
/// The allocator's header and padding for the data of one block.
const BLOCK_COST: usize = 16;

/// One entry of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamEntry<'a> {
    /// The entry's ID.
    pub id: StreamId,
    /// The entry's encoded field names; empty if they are stored in `body` with the values.
    pub(super) names: &'a [u8],
    pub(super) body: &'a [u8],
}

impl<'a> StreamEntry<'a> {
    /// The length of the encoded fields and values.
    pub fn bytes(self) -> usize {
        self.names.len() + self.body.len()
    }

    /// Field names and values, alternating.
    pub fn strings(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        let (mut parts, mut is_name) = ([self.body, self.names], false);
        std::iter::from_fn(move || {
            is_name = !is_name;
            pace::item();
            let part = &mut parts[usize::from(is_name && !self.names.is_empty())];
            let mut rest = Bytes(part);
            let string = take_string(&mut rest)?;
            *part = rest.0;
            Some(string)
        })
    }
}

#[derive(Debug, PartialEq)]
struct Block {
    base_ms: u64,
    /// ID of the last entry that the block still has.
    last: StreamId,
    len: usize,
    /// Number of stream entries ever appended to the block. As in Valkey, deleted entries still
    /// count towards `stream-node-max-entries`.
    appended: u64,
    names_end: usize,
    data: Vec<u8>,
}

/// A copy keeps the capacity, which [`Entries`] has counted.
impl Clone for Block {
    fn clone(&self) -> Self {
        let mut data = Vec::with_capacity(self.data.capacity());
        pace::extend(&mut data, &self.data);

        Self { data, ..*self }
    }
}

impl Block {
    /// The entry at an offset, and the offset of the next one.
    fn entry_at(&self, mut at: usize) -> Option<(StreamEntry<'_>, usize)> {
        pace::item();

        let ms = self.base_ms + take_varint(&self.data, &mut at)?;
        let seq = take_varint(&self.data, &mut at)?;
        let head = take_varint(&self.data, &mut at)? as usize;
        let names = if head & 1 == 1 { &self.data[..self.names_end] } else { &[] };
        let end = at + (head >> 1);
        Some((StreamEntry { id: StreamId { ms, seq }, names, body: &self.data[at..end] }, end))
    }

    fn iter(&self) -> impl Iterator<Item = StreamEntry<'_>> + Clone {
        let mut at = self.names_end;
        std::iter::from_fn(move || {
            let (entry, next) = self.entry_at(at)?;
            at = next;
            Some(entry)
        })
    }

    fn push<'a>(&mut self, id: StreamId, strings: impl Iterator<Item = &'a [u8]> + Clone) {
        let mut names = Bytes(&self.data[..self.names_end]);
        let shares = strings.clone().step_by(2).all(|name| take_string(&mut names) == Some(name))
            && names.0.is_empty();
        let stored = strings.skip(shares.into()).step_by(1 + usize::from(shares));
        let len: usize = stored.clone().map(string_bytes).sum();
        for number in [id.ms - self.base_ms, id.seq, (len as u64) << 1 | u64::from(shares)] {
            put_varint(&mut self.data, number);
        }
        self.data.reserve(len);
        stored.for_each(|string| put_string(&mut self.data, string));
        (self.last, self.len, self.appended) = (id, self.len + 1, self.appended + 1);
    }

    /// Removes the entries from `first` to `last` and returns their number.
    fn remove(&mut self, first: StreamId, last: StreamId) -> usize {
        let (mut start, mut end, mut removed) = (self.names_end, self.names_end, 0);
        let mut kept = StreamId::MIN;
        while let Some((entry, next)) = self.entry_at(end).filter(|(entry, _)| entry.id <= last) {
            if entry.id < first {
                (start, kept) = (next, entry.id);
            } else {
                removed += 1;
            }
            end = next;
        }
        if end == self.data.len() {
            self.last = kept;
        }
        self.data.drain(start..end);
        self.len -= removed;
        removed
    }
}

/// All entries of a stream, stored in non-empty blocks of consecutive entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Entries {
    blocks: VecDeque<Block>,
    len: usize,
    data_bytes: usize,
}

impl Entries {
    pub(super) const fn new() -> Self {
        Self { blocks: VecDeque::new(), len: 0, data_bytes: 0 }
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn bytes(&self) -> usize {
        let blocks = crate::heap::allocation(self.blocks.capacity() * size_of::<Block>());
        self.data_bytes + self.blocks.len() * BLOCK_COST + blocks
    }

    /// The number of entries and the last ID of each block.
    pub fn blocks(&self) -> impl ExactSizeIterator<Item = (usize, StreamId)> {
        self.blocks.iter().map(|block| (block.len, block.last))
    }

    /// The entry with the lowest ID.
    pub fn first(&self) -> Option<StreamEntry<'_>> {
        self.blocks.front()?.iter().next()
    }

    /// The highest ID of a stored entry.
    pub fn last_id(&self) -> Option<StreamId> {
        self.blocks.back().map(|block| block.last)
    }

    /// The entry with this ID.
    pub fn get(&self, id: StreamId) -> Option<StreamEntry<'_>> {
        self.range(id, id).next()
    }

    /// Index of the first block that ends at or after `id`.
    fn block_of(&self, id: StreamId) -> usize {
        self.blocks.partition_point(|block| block.last < id)
    }

    /// The entries from `first` to `last`, both included.
    pub fn range(
        &self,
        first: StreamId,
        last: StreamId,
    ) -> impl Iterator<Item = StreamEntry<'_>> + Clone {
        let entries = self.blocks.range(self.block_of(first)..).flat_map(Block::iter);
        entries.skip_while(move |entry| entry.id < first).take_while(move |entry| entry.id <= last)
    }

    /// The entries from `last` down to `first`, both included.
    pub fn range_reversed(
        &self,
        first: StreamId,
        last: StreamId,
    ) -> impl Iterator<Item = StreamEntry<'_>> + Clone {
        let blocks = self.blocks.range(..self.blocks.len().min(self.block_of(last) + 1)).rev();
        let entries = blocks.flat_map(|block| block.iter().collect::<Vec<_>>().into_iter().rev());
        entries.skip_while(move |entry| entry.id > last).take_while(move |entry| entry.id >= first)
    }

    /// Appends an entry whose ID is greater than all others.
    pub(super) fn push<'a>(
        &mut self,
        id: StreamId,
        strings: impl Iterator<Item = &'a [u8]> + Clone,
        packing: &Packing,
    ) {
        let or_unlimited = |limit: u64| if limit == 0 { u64::MAX } else { limit };
        let size: usize = strings.clone().map(<[u8]>::len).sum();
        let has_room = self.blocks.back().is_some_and(|block| {
            let max_bytes = or_unlimited(packing.stream_node_bytes).min(MAX_BLOCK_BYTES);
            block.appended < or_unlimited(packing.stream_node_entries)
                && ((block.data.len() + size) as u64) < max_bytes
        });
        if !has_room {
            self.change_block(self.blocks.len().wrapping_sub(1), |full| full.data.shrink_to_fit());
            let mut data = Vec::new();
            strings.clone().step_by(2).for_each(|name| put_string(&mut data, name));
            self.data_bytes += data.capacity();
            let (base_ms, names_end) = (id.ms, data.len());
            self.blocks.push_back(Block {
                base_ms,
                last: id,
                len: 0,
                appended: 0,
                names_end,
                data,
            });
        }
        self.change_block(self.blocks.len() - 1, |block| block.push(id, strings));
    }

    /// Removes one entry; `false` if there is none with this ID.
    pub(super) fn remove(&mut self, id: StreamId) -> bool {
        self.change_block(self.block_of(id), |block| block.remove(id, id)) == Some(1)
    }

    /// Removes all entries up to and including `last`.
    pub(super) fn trim(&mut self, last: StreamId) {
        while self.blocks.front().is_some_and(|block| block.last <= last) {
            self.change_block(0, |block| block.len = 0);
        }
        self.change_block(0, |block| block.remove(StreamId::MIN, last));
        if self.blocks.len() < self.blocks.capacity() / 4 {
            self.blocks.shrink_to(2 * self.blocks.len());
        }
    }

    /// Frees some blocks of a deleted stream; `false` if there were none.
    pub(super) fn free_step(&mut self) -> bool {
        (0..16).filter_map(|_| self.change_block(0, |block| block.len = 0)).count() > 0
    }

    /// Changes a block of stream entries, if it exists. Updates the totals, and drops the block if
    /// it becomes empty.
    fn change_block<R>(&mut self, index: usize, change: impl FnOnce(&mut Block) -> R) -> Option<R> {
        pace::lookup();

        let block = self.blocks.get_mut(index)?;
        self.len -= block.len;
        self.data_bytes -= block.data.capacity();
        let result = change(block);
        if block.len == 0 {
            self.blocks.remove(index);
        } else {
            self.len += block.len;
            self.data_bytes += block.data.capacity();
        }
        Some(result)
    }
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_varint(data: &[u8], at: &mut usize) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = *data.get(*at)?;
        *at += 1;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}
