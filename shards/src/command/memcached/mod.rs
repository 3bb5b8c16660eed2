//! The memcached protocols: text, meta and binary commands on the strings of database 0.
//!
//! [`Framer`] splits a client's bytes into calls of commands that Redis clients cannot name. They are
//! routed, locked, journaled and checked against ACL rules like any other command, and their handlers
//! encode memcached responses. A handler reports its own errors, in the form that its request needs.
//!
//! ```text
//! arguments of a command with a key:  request line or binary header | key | value, or empty
//! ```
#![forbid(unsafe_code)]

pub(super) mod binary;
mod frame;
mod frame_binary;
pub(super) mod items;
pub(super) mod meta;
mod meta_flags;
pub(super) mod server;
#[cfg(test)]
mod tests;
pub(super) mod text;

pub use frame::{Frame, Framer};

use super::{Args, Flow};
use crate::reply::Protocol;
use crate::reply::Reply;

/// The memcached version that is reported to clients, which use it to detect features.
const VERSION: &str = "1.6.21";
const MAX_KEY_BYTES: usize = 250;
const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format";

/// The words of a request line.
fn tokens(line: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> + Clone {
    line.split(|byte| *byte == b' ').filter(|token| !token.is_empty())
}

fn parse<T: std::str::FromStr>(token: &[u8]) -> Option<T> {
    str::from_utf8(token).ok()?.parse().ok()
}

fn has_noreply(line: &[u8]) -> bool {
    // As the only argument of `delete`, the word is a key.
    tokens(line).next_back() == Some(b"noreply") && !tokens(line).eq([&b"delete"[..], b"noreply"])
}

/// Decides whether a memcached connection stays open after a command was rejected before it ran. It
/// is closed if the client could mistake the error for the response to another request.
pub(super) fn flow_after_rejection(protocol: Protocol, args: &Args<'_>) -> Flow {
    // Only the last key of a retrieval has a third argument.
    match protocol {
        Protocol::MemcachedBinary => Flow::Close,
        Protocol::Memcached if args.len() == 2 || has_noreply(args.at(0)) => Flow::Close,
        _ => Flow::Done,
    }
}

impl Reply {
    fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    fn line(&mut self, text: &str) {
        self.raw(text.as_bytes());
        self.raw(b"\r\n");
    }

    #[inline]
    fn decimal(&mut self, number: u64) {
        self.raw(number.format_into(&mut core::fmt::NumBuffer::new()).as_bytes());
    }
}
