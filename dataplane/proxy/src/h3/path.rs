//! What is known about a client's address. `quinn_proto` validates addresses, but does not report it.

use std::net::SocketAddr;

use quinn_proto::{Connection, ConnectionId, FrameStats, Transmit};

/// The factor by which our bytes to an unvalidated address may exceed its own (RFC 9000 section 8).
const MAX_AMPLIFICATION: u64 = 3;
/// Maximum bytes that a connection can save up for unvalidated addresses.
const MAX_CREDIT_BYTES: usize = 16 << 10;

/// The limit on what is sent before the first address is validated. The library's own check lets one
/// more datagram through while any byte of the allowance is left.
pub(super) struct AmplificationLimit {
    /// The connection ID that the client has made up.
    original_id: ConnectionId,
    /// The length of the first datagram, which the library's statistics leave out.
    first_bytes: u64,
}

impl AmplificationLimit {
    pub(super) fn new(original_id: ConnectionId, first_bytes: usize) -> Self {
        Self { original_id, first_bytes: first_bytes as u64 }
    }

    /// Whether a datagram of this connection uses an ID that we have chosen. Those have 64 random
    /// bits, so the client must have received one (RFC 9000 section 8.1).
    pub(super) fn is_lifted_by(&self, datagram: &[u8]) -> bool {
        match datagram {
            [0x80..=0xff, _, _, _, _, len, rest @ ..] => {
                rest.get(..usize::from(*len)).is_some_and(|id| id != &self.original_id[..])
            }
            // Another client's short header reaches the connection only by guessing an ID.
            _ => true,
        }
    }

    pub(super) fn allows_datagram(&self, quic: &Connection) -> bool {
        let stats = quic.stats();
        let allowance = MAX_AMPLIFICATION * (self.first_bytes + stats.udp_rx.bytes);

        stats.udp_tx.bytes + u64::from(quic.current_mtu()) <= allowance
    }
}

/// The client's last validated address, and the limit on what is sent to any other.
///
/// The library answers even the shortest packet from a new address with a full datagram, and does
/// so for each address. So all of them together get three times what the connection has received.
pub(super) struct ClientAddress {
    /// During the handshake, the address that the handshake validates.
    pub(super) validated: SocketAddr,
    credit: usize,
}

impl ClientAddress {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { validated: address, credit: 0 }
    }

    #[inline]
    pub(super) fn count_received(&mut self, len: usize) {
        self.credit = (self.credit + MAX_AMPLIFICATION as usize * len).min(MAX_CREDIT_BYTES);
    }

    /// Whether a transmit may be sent. If so, it is charged.
    #[inline]
    pub(super) fn admits(&mut self, transmit: &Transmit) -> bool {
        if transmit.destination == self.validated {
            return true;
        }

        let Some(left) = self.credit.checked_sub(transmit.size) else { return false };
        self.credit = left;
        true
    }
}

/// Whether the packets that were written between two readings of the statistics show that the current
/// path is validated. Until it is, the library adds PATH_CHALLENGE to each one with ACK or STREAM.
pub(super) fn proves_validation(before: &FrameStats, after: &FrameStats) -> bool {
    (after.acks > before.acks || after.stream > before.stream)
        && after.path_challenge == before.path_challenge
}
