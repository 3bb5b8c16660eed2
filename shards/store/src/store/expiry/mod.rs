//! Removes keys without a command: expiry by time, and eviction when memory is short.

pub(super) mod active_expiry;
mod adaptive;
pub(super) mod evict;
mod evicted_keys;
pub(super) mod expiry_index;
pub(super) mod hints;
#[cfg(test)]
mod hit_ratio_tests;
mod packed_fields;
pub(super) mod pins;
mod removal;
#[cfg(test)]
mod tests;
pub(super) mod usage;
pub(super) mod use_count;
