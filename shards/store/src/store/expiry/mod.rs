//! Removes keys without a command: expiry by time, and eviction when memory is short.

pub(super) mod active_expiry;
pub(super) mod evict;
pub(super) mod expiry_index;
pub(super) mod hints;
pub(super) mod pins;
mod removal;
#[cfg(test)]
mod tests;
pub(super) mod use_count;
