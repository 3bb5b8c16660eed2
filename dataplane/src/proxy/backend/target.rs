//! The endpoint that a request or a connection goes to.

use std::io::Write;
use std::net::SocketAddr;

use routing::config::{BackendId, RuleId};

/// The endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    /// Whether it is spoken to over TLS.
    pub(crate) secured: bool,
    pub(crate) is_http2: bool,
    /// The endpoint's number on this node, the same in every generation.
    pub(crate) slot: u32,
    /// Its place in the list of all, as long as that is the same.
    pub(crate) index: u32,
    pub(crate) list: u32,
    /// The generation of the configuration, and what led there.
    pub(crate) generation: u64,
    pub(crate) rule: RuleId,
    pub(crate) backend: BackendId,
    /// What it was chosen by, where that is a key of the request.
    pub(crate) key: u64,
    /// Whether endpoints of its backend are chosen by how long they take.
    pub(crate) is_timed: bool,
    /// Other endpoints that have failed this request, the latest first.
    pub(crate) failed: [Option<u32>; 2],
}

/// An address with its port as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddressText {
    text: [u8; Self::LONGEST],
    len: u8,
}

impl AddressText {
    const LONGEST: usize = 55;

    pub(crate) fn of(address: SocketAddr) -> Self {
        let mut text = [0; Self::LONGEST];
        let mut left = &mut text[..];
        // What does not fit, which only a scope can cause, is cut.
        let _ = write!(left, "{address}");
        let len = (Self::LONGEST - left.len()) as u8;
        Self { text, len }
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.text[..usize::from(self.len)]
    }
}
