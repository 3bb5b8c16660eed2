//! Receives the bytes of Redis clients, and parses them into requests.

pub(super) mod backlog;
pub(super) mod copies;
pub(super) mod input_buffer;
pub(super) mod large_value;
mod memcached;
pub(super) mod parse;
pub(super) mod receive;
