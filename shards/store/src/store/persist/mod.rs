//! Encodes the contents of a store for the journal, snapshots, replicas and RDB files.

pub(super) mod catalog;
pub(super) mod dump;
pub(super) mod export;
pub(super) mod rdb;
pub(super) mod recording;
