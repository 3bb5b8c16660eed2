//! The value types other than strings, and the data structures that they are built from.

pub(super) mod collections;
pub(super) mod document;
pub(super) mod element;
mod extended_hash;
pub(super) mod field_names;
pub(super) mod fields;
pub(super) mod hash;
mod integer_set;
pub(super) mod list;
mod list_frame;
pub(super) mod members;
pub(super) mod object;
pub(super) mod packed;
pub(super) mod ranking;
pub(super) mod sequence;
pub(super) mod set;
pub(super) mod sketch;
pub(super) mod sorted_set;
pub mod stream;
