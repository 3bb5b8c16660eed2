//! Turns the keys and commands of Redis' files and replication stream into commands of clients.

pub(crate) mod encode;
pub(crate) mod rewrite;
pub(crate) mod words;
