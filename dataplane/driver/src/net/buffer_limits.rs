//! Bounds the kernel's buffers of new sockets, where those count as the node's memory.
//!
//! A limit frees nothing once a buffer is full, so it is set when the socket is opened.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use rustix::net::sockopt;

use crate::driver::unsent_limit::set_unsent_limit;

/// Bytes in flight do not count, so this slows no connection down.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// This allows about 12 MB/s at a round trip of 20 ms.
const SMALL_RECEIVE_BUFFER_BYTES: usize = 256 << 10;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
/// How many more sockets may keep the kernel's automatic receive buffer.
static LARGE_BUFFERS_LEFT: AtomicU64 = AtomicU64::new(0);

/// The size to which the kernel lets a receive buffer grow.
static LARGE_BUFFER_BYTES: LazyLock<u64> = LazyLock::new(|| {
    let sizes = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_rmem").unwrap_or_default();
    sizes.split_whitespace().last().and_then(|max| max.parse().ok()).unwrap_or(32 << 20)
});

/// Sets the `bytes` that the buffers of the `open_sockets` and of new ones may take. `None` ends the
/// limits.
pub fn set_room(bytes: Option<u64>, open_sockets: u64) {
    let large_buffers = bytes.map_or(0, |bytes| bytes / *LARGE_BUFFER_BYTES);

    LARGE_BUFFERS_LEFT.store(large_buffers.saturating_sub(open_sockets), Relaxed);
    IS_ENABLED.store(bytes.is_some(), Relaxed);
}

/// Limits only the unsent bytes of a new socket, whose input is read as it arrives.
#[inline]
pub(crate) fn limit_unsent(socket: BorrowedFd<'_>) {
    if IS_ENABLED.load(Relaxed) {
        let _ = set_unsent_limit(socket, MAX_UNSENT_BYTES);
    }
}

/// Limits a new socket of a proxy's client or backend. One that lacks an option stays as it is.
#[inline]
pub(crate) fn apply(socket: BorrowedFd<'_>) {
    if !IS_ENABLED.load(Relaxed) {
        return;
    }

    let _ = set_unsent_limit(socket, MAX_UNSENT_BYTES);
    if LARGE_BUFFERS_LEFT.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err() {
        let _ = sockopt::set_socket_recv_buffer_size(socket, SMALL_RECEIVE_BUFFER_BYTES);
    }
}
