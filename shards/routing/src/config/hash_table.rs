//! Immutable hash tables in the compiled configuration: open addressing, at most half full.
//!
//! The hash is unseeded. That is safe because only the operator inserts keys, and a lookup of an
//! attacker's key costs only a few probes.

#![forbid(unsafe_code)]

use super::tables::{ArchivedHashEntry, HashEntry, NONE};

const A: u64 = 0x9e37_79b9_7f4a_7c15;
const B: u64 = 0xd6e8_feb8_6659_fd93;
/// Sets the ASCII case bit in every byte of a word.
const SMALL: u64 = 0x2020_2020_2020_2020;

fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

fn hash(seed: u64, bytes: &[u8], case: u64) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let mut state = fold(seed ^ A, bytes.len() as u64 ^ B);
    for word in words {
        state = fold(state ^ (u64::from_le_bytes(*word) | case), B);
    }
    let mut last = 0;
    for &byte in rest {
        last = last << 8 | u64::from(byte);
    }
    fold(state ^ (last | case), A)
}

/// Case-sensitive hash. The result can seed the hash of following bytes.
pub(crate) fn hash_exact(seed: u64, bytes: &[u8]) -> u64 {
    hash(seed, bytes, 0)
}

/// Case-insensitive hash.
pub(crate) fn hash_any_case(seed: u64, bytes: &[u8]) -> u64 {
    hash(seed, bytes, SMALL)
}

/// Builds a table that maps each hash to its index in `hashes`.
pub(crate) fn build(hashes: &[u64]) -> Vec<HashEntry> {
    let empty = HashEntry { tag: 0, row: NONE };
    let mut table = vec![empty; (hashes.len() * 2).next_power_of_two()];
    let mask = table.len() - 1;
    for (row, &hash) in hashes.iter().enumerate() {
        let mut at = hash as usize & mask;
        while table[at].row != NONE {
            at = (at + 1) & mask;
        }
        table[at] = HashEntry { tag: (hash >> 32) as u32, row: row as u32 };
    }
    table
}

/// Looks up `hash` in the table, and returns the index of the entry that satisfies the predicate
/// `is`.
pub(crate) fn find(
    table: &[ArchivedHashEntry],
    hash: u64,
    is: impl Fn(u32) -> bool,
) -> Option<u32> {
    let mask = table.len().wrapping_sub(1);
    let tag = (hash >> 32) as u32;
    // Bounded by the table size, so that the probe also ends in a full table.
    for step in 0..table.len() {
        let slot = &table[(hash as usize).wrapping_add(step) & mask];
        let row = slot.row.to_native();
        if row == NONE {
            return None;
        }
        if slot.tag.to_native() == tag && is(row) {
            return Some(row);
        }
    }
    None
}
