//! Converts the keys and commands in Redis' files and replication stream into commands that an
//! ordinary client may send.

pub(crate) mod encode;
pub(crate) mod rewrite;
pub(crate) mod words;
