//! The length of a socket's send queue. Uses `unsafe` because rustix has no wrapper for SIOCOUTQ.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};

/// Bytes that the kernel has accepted and the peer has not acknowledged; 0 after a reset.
pub(super) fn unacknowledged(fd: BorrowedFd<'_>) -> usize {
    if rustix::net::getpeername(fd).is_err() {
        return 0; // the kernel keeps reporting the queue of a connection that is gone
    }
    let mut bytes: libc::c_int = 0;
    // SAFETY: `fd` is open while it is borrowed, and TIOCOUTQ writes one `c_int` to the pointer.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { bytes as usize } else { 0 }
}
