//! What QUIC needs from a node: sockets, the steering of packets to shards, and time.
//!
//! The protocol itself is `quinn_proto`. Nothing here knows HTTP/3.

#![forbid(unsafe_code)]

mod port;
mod steering;
mod succession;

use std::time::{Duration, Instant};

use base::time::Nanos;
use quinn_proto::Transmit;

pub use port::{PortError, QuicPort, bind_client};
pub use succession::Succession;

use crate::driver::{DatagramPath, Datagrams};

/// Maximum datagrams in one send. Those of the largest MTU still fit into 64 KB.
pub const MAX_SEGMENTS: usize = 40;

/// Converts between a driver's clock, which may be simulated, and the instants of `quinn_proto`.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The instant that stands for 0. Its value has no effect.
    origin: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self { origin: Instant::now() }
    }
}

impl Clock {
    /// The instant for a time of the driver.
    #[inline]
    pub fn instant(self, at: Nanos) -> Instant {
        self.origin + Duration::from_nanos(at.0)
    }

    /// The driver's time for an instant.
    #[inline]
    pub fn nanos(self, at: Instant) -> Nanos {
        Nanos(at.saturating_duration_since(self.origin).as_nanos() as u64)
    }
}

/// The datagrams that `quinn_proto` has written into `buffer`.
#[inline]
pub fn datagrams<'a>(transmit: &Transmit, buffer: &'a [u8]) -> Datagrams<'a> {
    Datagrams {
        path: DatagramPath { remote: transmit.destination, local: transmit.src_ip },
        bytes: &buffer[..transmit.size],
        segment_bytes: transmit.segment_size.unwrap_or(transmit.size).max(1),
    }
}
