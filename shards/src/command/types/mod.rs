//! Commands on keys and their values, one module for each data type.

pub(super) mod bitfield;
pub(super) mod bitmaps;
pub(super) mod blocking;
pub(super) mod bloom;
pub(super) mod collections;
pub(super) mod count_min;
pub(super) mod counters;
pub(super) mod dump;
pub(super) mod expiry;
pub(super) mod fetch;
pub(super) mod field_expiry;
pub(super) mod geo;
pub(super) mod hashes;
pub(super) mod hyperloglog;
pub(super) mod keys;
pub(super) mod lists;
mod multi_key;
pub(super) mod options;
pub(super) mod score_ranges;
pub(super) mod sets;
pub(crate) mod sort;
pub(super) mod sorted_combine;
pub(super) mod sorted_sets;
pub(super) mod streams;
pub(super) mod strings;
pub(super) mod subsequence;
