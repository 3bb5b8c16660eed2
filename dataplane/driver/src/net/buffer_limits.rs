//! Bounds the kernel's buffers of sockets, where those count as the node's memory.
//!
//! The kernel enlarges a receive buffer only while the node reads from it. So the buffers are free to
//! grow until the sockets hold much of the room. Then new sockets and those that are read get a limit,
//! which shrinks with the room.

use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};

use rustix::net::sockopt;

use crate::driver::unsent_limit::set_unsent_limit;

/// Bytes in flight do not count, so this slows no connection down.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// This allows about 12 MB/s at a round trip of 20 ms. The kernel doubles it.
const MAX_RECEIVE_BYTES: u64 = 256 << 10;
/// Doubled, this is the buffer with which a socket begins.
const MIN_RECEIVE_BYTES: u64 = 64 << 10;
/// The number of receive limits that fit into the free memory.
const RECEIVE_LIMITS_IN_FREE: u64 = 256;
/// Receive buffers are limited once the sockets hold the free memory divided by this.
const FREE_DIVISOR: u64 = 8;

// The fields of the current `Limits`.
static UNSENT_BYTES: AtomicU32 = AtomicU32::new(0);
static RECEIVE_BYTES: AtomicU32 = AtomicU32::new(0);
static HEADROOM_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The limits of a socket's buffers and the [`headroom`], in bytes. Zero turns each off.
#[derive(Debug, Default, PartialEq, Eq)]
struct Limits {
    unsent: u32,
    receive: u32,
    headroom: usize,
}

impl Limits {
    fn new(socket_bytes: u64, free: u64) -> Self {
        if socket_bytes <= free / FREE_DIVISOR {
            return Self { unsent: MAX_UNSENT_BYTES, ..Self::default() };
        }

        let receive = (free / RECEIVE_LIMITS_IN_FREE).clamp(MIN_RECEIVE_BYTES, MAX_RECEIVE_BYTES);
        let receive = receive as u32;

        Self { unsent: receive / 2, receive, headroom: (socket_bytes / 2) as usize }
    }
}

/// Sets the bytes that all sockets hold, or `None` if they do not count, and the `free` memory.
pub fn set_usage(socket_bytes: Option<u64>, free: u64) {
    let limits = socket_bytes.map(|bytes| Limits::new(bytes, free)).unwrap_or_default();

    UNSENT_BYTES.store(limits.unsent, Relaxed);
    RECEIVE_BYTES.store(limits.receive, Relaxed);
    HEADROOM_BYTES.store(limits.headroom, Relaxed);
}

/// The memory that a new connection must leave free, because the kernel fills the buffers of open
/// ones without asking.
#[inline]
pub fn headroom() -> usize {
    HEADROOM_BYTES.load(Relaxed)
}

/// Limits only the unsent bytes of a new socket, whose input is read as it arrives.
#[inline]
pub(crate) fn limit_unsent(socket: BorrowedFd<'_>) {
    let bytes = UNSENT_BYTES.load(Relaxed);
    if bytes > 0 {
        let _ = set_unsent_limit(socket, bytes);
    }
}

/// Ends the growth of a socket's receive buffer, if the sockets hold much of the room.
#[inline]
pub(crate) fn limit_received(socket: BorrowedFd<'_>) {
    let bytes = RECEIVE_BYTES.load(Relaxed);
    if bytes > 0 {
        let _ = sockopt::set_socket_recv_buffer_size(socket, bytes as usize);
    }
}

/// Limits a new socket of a proxy's client or backend. One that lacks an option stays as it is.
#[inline]
pub(crate) fn apply(socket: BorrowedFd<'_>) {
    limit_unsent(socket);
    limit_received(socket);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_begin_when_sockets_hold_much_and_shrink_with_the_room() {
        let with_free = |mebibytes: u64| Limits::new(24 << 20, mebibytes << 20);
        let headroom = 12 << 20;

        assert_eq!(with_free(500), Limits { unsent: 128 << 10, receive: 0, headroom: 0 });
        assert_eq!(with_free(100), Limits { unsent: 128 << 10, receive: 256 << 10, headroom });
        assert_eq!(with_free(32), Limits { unsent: 64 << 10, receive: 128 << 10, headroom });
        assert_eq!(with_free(8), Limits { unsent: 32 << 10, receive: 64 << 10, headroom });
    }
}
