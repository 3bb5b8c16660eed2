//! The types of datagram I/O, which all drivers share.
//!
//! A driver only reports that a socket is readable. Its owner then takes one batch, so a flood
//! waits in the kernel's bounded buffer and cannot use up the receive buffers of connections.

#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Messages in one batch. With GRO, each may hold several datagrams of one sender.
pub(super) const BATCH_MESSAGES: usize = 16;
/// The size of the largest message, with or without GRO.
pub(super) const MESSAGE_BYTES: usize = 64 << 10;

/// A bound UDP socket.
#[derive(Clone, Debug)]
pub enum DatagramSocket {
    /// A real socket, which other processes may share.
    Kernel(Arc<OwnedFd>),
    /// The socket with this number on the simulated network.
    Simulated(u16),
}

/// Identifies a socket that was passed to [`super::Driver::open_datagrams`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramId(pub u16);

/// The two ends between which a datagram travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramPath {
    /// The peer's address.
    pub remote: SocketAddr,
    /// Our own address, if the socket is bound to a wildcard. Replies must come from it.
    pub local: Option<IpAddr>,
}

/// Outgoing datagrams for one peer.
#[derive(Clone, Copy, Debug)]
pub struct Datagrams<'a> {
    /// Where they go.
    pub path: DatagramPath,
    /// Their payloads, one after the other: at most 64 of them, and less than 64 KB in all.
    pub bytes: &'a [u8],
    /// The length of each payload, which is not 0. The last one may be shorter.
    pub segment_bytes: usize,
}

/// Reusable memory for received datagrams. It is allocated at its first use.
#[derive(Debug, Default)]
pub struct DatagramBatch {
    memory: Vec<u8>,
    messages: Vec<Message>,
}

/// The description of one received message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    /// Which part of the batch's memory holds it.
    pub(super) slot: usize,
    pub(super) path: DatagramPath,
    pub(super) len: usize,
    pub(super) segment_bytes: usize,
}

impl DatagramBatch {
    /// Each datagram, with its path.
    pub fn iter(&self) -> impl Iterator<Item = (DatagramPath, &[u8])> {
        self.messages.iter().flat_map(|message| {
            let path = message.path;
            let bytes = &self.memory[message.slot * MESSAGE_BYTES..][..message.len];
            bytes.chunks(message.segment_bytes.max(1)).map(move |datagram| (path, datagram))
        })
    }

    /// Forgets the datagrams.
    pub fn clear(&mut self) {
        self.messages.clear();
    }

    /// The memory of all slots.
    pub(super) fn memory(&mut self) -> &mut [u8] {
        if self.memory.is_empty() {
            self.memory = vec![0; BATCH_MESSAGES * MESSAGE_BYTES];
        }
        &mut self.memory
    }

    pub(super) fn push(&mut self, message: Message) {
        self.messages.push(message);
    }
}
