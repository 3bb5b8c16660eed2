//! Compares the keys of copies that serve meanwhile, for `corelane cluster verify`.
//!
//! The primary writes a [`Marker`] into the replication stream. Each copy begins a point-in-time
//! dump where it applies the marker, so all dumps show the same position. [`SlotDigests`] reduces a
//! dump to one number for each slot.

mod digest;
mod marker;
#[cfg(test)]
mod tests;

pub use digest::SlotDigests;
pub use marker::Marker;
