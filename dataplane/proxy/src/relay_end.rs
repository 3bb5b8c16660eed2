//! The rules by which TCP relays and upgraded HTTP connections end.
//!
//! Data counts as delivered only once its receiver has acknowledged it. Until then a reset would
//! discard it, although its sender may have seen a successful close long ago.

#![forbid(unsafe_code)]

use std::io;

use base::time::Nanos;
use driver::conn::Delivery;
use driver::{ConnKey, Driver};

use crate::timers::{DRAIN_POLL_INTERVAL, HALF_CLOSED_TUNNEL_TIMEOUT, OUTPUT_CHECK_INTERVAL};

/// Bytes that any receiver's window takes at once, even if its program does not read.
pub(crate) const MIN_WINDOW_BYTES: u64 = 16 << 10;

/// How long a relay may go without progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdleTimeouts {
    /// Applies while data waits for its receiver.
    undelivered: Nanos,
    /// Applies once all data has been delivered.
    pub(crate) delivered: Nanos,
}

impl IdleTimeouts {
    /// The timeouts of a relay in the mesh, or of one in which neither side has ended.
    ///
    /// A sidecar must wait after a half-close, because the next sidecar may have acknowledged data
    /// that its program is still reading.
    pub(crate) fn uniform(tunnel_timeout: Nanos) -> Self {
        Self { undelivered: tunnel_timeout, delivered: tunnel_timeout }
    }

    /// The timeouts of a gateway's relay in which one side has ended.
    pub(crate) fn half_closed(tunnel_timeout: Nanos) -> Self {
        let delivered = tunnel_timeout.min(HALF_CLOSED_TUNNEL_TIMEOUT);
        Self { undelivered: tunnel_timeout, delivered }
    }

    /// When a relay whose output is in the state `delivery` times out.
    pub(crate) fn deadline(self, delivery: Delivery) -> Nanos {
        let timeout = if delivery.is_complete() { self.delivered } else { self.undelivered };
        delivery.last_progress.after(timeout)
    }
}

/// When to check again whether a reset can be forwarded. The interval grows while the receiver
/// reads nothing.
pub(crate) fn next_drain_check(delivery: Delivery, now: Nanos) -> Nanos {
    let stalled_for = now.since(delivery.last_progress);
    now.after(stalled_for.clamp(DRAIN_POLL_INTERVAL, OUTPUT_CHECK_INTERVAL))
}

/// Whether the driver will still report data or EOF of a connection that has failed with `error`.
pub(crate) fn has_unread_input(
    driver: &impl Driver,
    key: ConnKey,
    is_paused: bool,
    error: &io::Error,
) -> bool {
    // TLS delivers nothing after an invalid record or a missing close_notify.
    if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) {
        return false;
    }

    is_paused || follows_eof(error) || driver.recv_pending(key) > 0
}

/// Whether the peer had sent EOF before the reset that `error` reports, so that its data is
/// complete. A closed socket resets the next keep-alive probe, however long its data still waits
/// here.
pub(crate) fn follows_eof(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}
