//! Bounds the kernel's buffers of sockets, where those count as the node's memory.
//!
//! The kernel enlarges a receive buffer only while the node reads from it. So the buffers are free to
//! grow until the sockets hold much of the room. Then new sockets and those that are read get a limit.

use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use rustix::net::sockopt;

use crate::driver::unsent_limit::set_unsent_limit;

/// Bytes in flight do not count, so this slows no connection down.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// This allows about 12 MB/s at a round trip of 20 ms.
const SMALL_RECEIVE_BUFFER_BYTES: usize = 256 << 10;
/// Receive buffers are limited once the sockets hold the free memory divided by this.
const FREE_DIVISOR: u64 = 8;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static IS_CROWDED: AtomicBool = AtomicBool::new(false);

/// Sets the bytes that all sockets hold, or `None` if they do not count, and the `free` memory.
pub fn set_usage(socket_bytes: Option<u64>, free: u64) {
    IS_ENABLED.store(socket_bytes.is_some(), Relaxed);
    IS_CROWDED.store(socket_bytes.is_some_and(|bytes| bytes > free / FREE_DIVISOR), Relaxed);
}

/// Limits only the unsent bytes of a new socket, whose input is read as it arrives.
#[inline]
pub(crate) fn limit_unsent(socket: BorrowedFd<'_>) {
    if IS_ENABLED.load(Relaxed) {
        let _ = set_unsent_limit(socket, MAX_UNSENT_BYTES);
    }
}

/// Ends the growth of a socket's receive buffer, if the sockets hold much of the room.
#[inline]
pub(crate) fn limit_received(socket: BorrowedFd<'_>) {
    if IS_CROWDED.load(Relaxed) {
        let _ = sockopt::set_socket_recv_buffer_size(socket, SMALL_RECEIVE_BUFFER_BYTES);
    }
}

/// Limits a new socket of a proxy's client or backend. One that lacks an option stays as it is.
#[inline]
pub(crate) fn apply(socket: BorrowedFd<'_>) {
    limit_unsent(socket);
    limit_received(socket);
}
