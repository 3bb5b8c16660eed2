//! The HPACK decoder and its dynamic table (RFC 7541 sections 4 to 6).

use std::collections::VecDeque;

use super::static_table::STATIC_TABLE;
use super::{DEFAULT_TABLE_SIZE, FIELD_OVERHEAD, HpackError, huffman};

/// Decodes the header blocks of one connection, in their order.
#[derive(Debug, Default)]
pub struct Decoder {
    table: DynamicTable,
}

#[derive(Debug)]
struct DynamicTable {
    /// The names and values of the table's entries, oldest first. Evicted entries stay until their
    /// space is needed.
    bytes: Vec<u8>,
    /// The entries of the dynamic table, newest first.
    entries: VecDeque<Entry>,
    size: usize,
    max_size: usize,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    start: u16,
    name_len: u16,
    value_len: u16,
}

impl Decoder {
    /// Calls `field` with the name and value of each field in `block`.
    ///
    /// # Errors
    /// If the block is invalid, or its list is larger than `max_list_size` (RFC 9113 section
    /// 6.5.2). The decoder is unusable afterwards.
    pub fn decode(
        &mut self,
        mut block: &[u8],
        max_list_size: usize,
        scratch: &mut Vec<u8>,
        mut field: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), HpackError> {
        let mut list_size = 0;
        while let [first, ..] = *block {
            let field_len = match first {
                0x80.. => {
                    let (name, value) = self.table.get(integer(&mut block, 7)?)?;
                    field(name, value);
                    name.len() + value.len()
                }
                0x20..0x40 => {
                    let size = integer(&mut block, 5)?;
                    if list_size > 0 || size > DEFAULT_TABLE_SIZE {
                        return Err(HpackError::TableSize);
                    }
                    self.table.max_size = size;
                    self.table.evict(0);
                    continue;
                }
                _ => {
                    let is_indexed = first >= 0x40;
                    scratch.clear();
                    match integer(&mut block, if is_indexed { 6 } else { 4 })? {
                        0 => string(&mut block, 7, scratch)?,
                        index => scratch.extend_from_slice(self.table.get(index)?.0),
                    }
                    let name_len = scratch.len();
                    string(&mut block, 7, scratch)?;
                    field(&scratch[..name_len], &scratch[name_len..]);
                    if is_indexed {
                        self.table.insert(scratch, name_len);
                    }
                    scratch.len()
                }
            };
            list_size += field_len + FIELD_OVERHEAD;
            if list_size > max_list_size {
                return Err(HpackError::ListTooLarge);
            }
        }
        Ok(())
    }
}

impl Default for DynamicTable {
    fn default() -> Self {
        Self { bytes: Vec::new(), entries: VecDeque::new(), size: 0, max_size: DEFAULT_TABLE_SIZE }
    }
}

impl DynamicTable {
    /// Returns the name and value at `index` in the static or the dynamic table.
    #[inline]
    fn get(&self, index: usize) -> Result<(&[u8], &[u8]), HpackError> {
        let index = index.checked_sub(1).ok_or(HpackError::Index)?;
        if let Some((name, value)) = STATIC_TABLE.get(index) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let entry = self.entries.get(index - STATIC_TABLE.len()).ok_or(HpackError::Index)?;
        let field = &self.bytes[entry.start.into()..][..(entry.name_len + entry.value_len).into()];
        Ok(field.split_at(entry.name_len.into()))
    }

    /// Evicts the oldest entries until `room` is free or the table is empty.
    fn evict(&mut self, room: usize) {
        while self.size + room > self.max_size
            && let Some(entry) = self.entries.pop_back()
        {
            self.size -= usize::from(entry.name_len + entry.value_len) + FIELD_OVERHEAD;
        }
    }

    /// Adds an entry to the dynamic table. `field` is the name followed by the value.
    fn insert(&mut self, field: &[u8], name_len: usize) {
        let size = field.len() + FIELD_OVERHEAD;
        self.evict(size);
        if size > self.max_size {
            return;
        }
        if self.bytes.len() + field.len() > DEFAULT_TABLE_SIZE {
            let evicted = self.entries.back().map_or(self.bytes.len() as u16, |entry| entry.start);
            self.bytes.drain(..usize::from(evicted));
            self.entries.iter_mut().for_each(|entry| entry.start -= evicted);
        }
        let start = self.bytes.len();
        self.bytes.reserve_exact((start + field.len()).next_power_of_two() - start);
        self.bytes.extend_from_slice(field);
        self.entries.push_front(Entry {
            start: start as u16,
            name_len: name_len as u16,
            value_len: (field.len() - name_len) as u16,
        });
        self.size += size;
    }
}

/// Reads an integer that begins in the low `prefix_bits` of the first byte (section 5.1).
#[inline]
pub(crate) fn integer(input: &mut &[u8], prefix_bits: u32) -> Result<usize, HpackError> {
    let mut next =
        || input.split_off_first().map(|byte| usize::from(*byte)).ok_or(HpackError::Truncated);
    let mask = (1 << prefix_bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Ok(value);
    }
    for shift in [0, 7, 14, 21, 28] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return if value <= u32::MAX as usize { Ok(value) } else { Err(HpackError::Integer) };
        }
    }
    Err(HpackError::Integer)
}

/// Reads a string and appends it to `out` (section 5.2). The Huffman flag precedes the `prefix_bits`
/// of its length.
#[inline]
pub(crate) fn string(
    input: &mut &[u8],
    prefix_bits: u32,
    out: &mut Vec<u8>,
) -> Result<(), HpackError> {
    let is_huffman = input.first().is_some_and(|byte| byte & (1 << prefix_bits) != 0);
    let len = integer(input, prefix_bits)?;
    let bytes = input.split_off(..len).ok_or(HpackError::Truncated)?;
    if is_huffman {
        return huffman::decode(bytes, out);
    }
    out.extend_from_slice(bytes);
    Ok(())
}
