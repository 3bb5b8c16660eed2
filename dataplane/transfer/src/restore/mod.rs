//! Converts the keys and commands in Redis' files and replication stream into commands that an
//! ordinary client may send.

pub mod encode;
pub mod rewrite;
pub mod words;
