//! Encodes the contents of a store for the journal, snapshots, replicas and RDB files.

pub(super) mod catalog;
pub(super) mod dump;
mod dump_output;
#[cfg(test)]
mod dump_tests;
pub(super) mod export;
pub(super) mod rdb;
pub(super) mod recording;
