//! The endpoint that a request or a connection goes to.

use std::io::Write;

use driver::net::endpoint::EndpointAddress;
use routing::config::{BackendId, ConnectionReuse, RuleId};

/// The endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: EndpointAddress,
    /// Whether the endpoint uses TLS.
    pub(crate) uses_tls: bool,
    /// Whether the endpoint is reached with the mesh's mutual TLS.
    pub(crate) is_mesh: bool,
    pub(crate) is_http2: bool,
    /// Whether the request is sent as FastCGI. Set when the connection is acquired.
    pub(crate) is_fastcgi: bool,
    /// Whether the endpoint is a sidecar's own program. Set when the connection is acquired.
    pub(crate) is_program: bool,
    /// The backend's policy for reusing connections.
    pub(crate) reuse: ConnectionReuse,
    /// The endpoint's number on this node, stable across configuration changes.
    pub(crate) slot: u32,
    /// The endpoint's index in the active configuration's endpoint list. Valid only while that list
    /// still has the version stored in the field `list`.
    pub(crate) index: u32,
    pub(crate) list: u32,
    /// The version of the configuration that `rule` and `backend` refer to.
    pub(crate) generation: u64,
    pub(crate) rule: RuleId,
    pub(crate) backend: BackendId,
    /// The request's hash key, for consistent hashing.
    pub(crate) key: u64,
    /// Whether the backend balances by response time (peak EWMA).
    pub(crate) is_timed: bool,
    /// Endpoints at which this request has already failed.
    pub(crate) failed: FailedEndpoints,
}

impl Target {
    /// Whether the endpoint stands for the address that each client has dialled. Its port is 0, so
    /// dialling the placeholder itself reaches nothing.
    pub(crate) fn is_placeholder(&self) -> bool {
        matches!(self.address, EndpointAddress::Ip(address) if address.port() == 0)
    }
}

/// The endpoints at which a request has failed, as a bitset of their node-wide numbers. Numbers
/// that are equal modulo 128 share a bit, which at worst deprioritizes an untried endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FailedEndpoints {
    pub(crate) latest: Option<u32>,
    bits: [u32; 4],
}

impl FailedEndpoints {
    pub(crate) fn with(mut self, slot: u32) -> Self {
        self.bits[slot as usize / 32 % 4] |= 1 << (slot % 32);
        Self { latest: Some(slot), ..self }
    }

    #[inline]
    pub(crate) fn contains(&self, slot: u32) -> bool {
        self.bits[slot as usize / 32 % 4] & 1 << (slot % 32) != 0
    }
}

/// A socket address formatted as text, stored inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddressText {
    text: [u8; Self::MAX_LEN],
    len: u8,
}

impl AddressText {
    const MAX_LEN: usize = 55;

    pub(crate) fn of(address: EndpointAddress) -> Self {
        let mut text = [0; Self::MAX_LEN];
        let mut left = &mut text[..];
        // Only an IPv6 scope ID or a path can overflow the buffer, and is then truncated.
        let _ = write!(left, "{address}");
        let len = Self::MAX_LEN - left.len();
        let len =
            std::str::from_utf8(&text[..len]).map_or_else(|cut| cut.valid_up_to(), str::len) as u8;
        Self { text, len }
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.text[..usize::from(self.len)]
    }
}
